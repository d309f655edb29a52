package dispatch

import (
	"context"

	"forebay/wal/message"
)

// Stops is this node's copy of the journal of stops (package raftstate/stop). The rules for the
// methods of Policy apply to all but BeforeAttempt.
type Stops interface {
	// BeforeAttempt returns r's state, as canceled or suppressed if a stop forbids sending r. It
	// may read the store. After an error, r must wait.
	BeforeAttempt(ctx context.Context, r *message.Record) (message.State, error)
	// LastStopOf returns a number that changes when a new stop concerns r.
	LastStopOf(r *message.Record) uint64
	// IsBeingCanceled reports whether r is left to the request that is canceling its campaign.
	IsBeingCanceled(r *message.Record) bool
}

type noStops struct{}

func (noStops) LastStopOf(*message.Record) uint64    { return 0 }
func (noStops) IsBeingCanceled(*message.Record) bool { return false }
func (noStops) BeforeAttempt(_ context.Context, r *message.Record) (message.State, error) {
	return r.State, nil
}

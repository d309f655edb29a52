package dispatch

import (
	"context"
	"fmt"
	"log/slog"
	"testing"

	"forebay/sink"
	"forebay/wal/message"
)

// NoStops is an empty journal.
type NoStops struct{}

func (NoStops) LastStopOf(*message.Record) uint64    { return 0 }
func (NoStops) IsBeingCanceled(*message.Record) bool { return false }
func (NoStops) BeforeAttempt(_ context.Context, r *message.Record) (message.State, error) {
	return r.State, nil
}

type ownedQueue struct{ sink.Queue }

func (ownedQueue) Ownership() *sink.QueueOwnership { return &sink.QueueOwnership{} }

func (weightPolicy) ResolveBreakerService(r sink.Route) (string, bool) { return r.Service, true }

// The picked attempts never run, as if there were no CPU for them.
func TestAttemptsArePickedOnlyAsFastAsTheyRun(t *testing.T) {
	settings := Settings{Slots: 4096, CacheBytes: 64 << 20,
		Channels: map[string]ChannelSettings{"webhook": {Channel: struct{ sink.Channel }{}}}}
	d := New(Config{Queue: ownedQueue{}, Settings: settings, Policy: weightPolicy{}, Stops: NoStops{},
		Logger: slog.New(slog.DiscardHandler), NodeCount: func() int { return 1 }})
	d.attempts = &attemptGroup{}
	for i := range 2 * maxStartingAttempts {
		r := message.Record{
			ID: message.NewID(1, uint16(i), 1, message.Normal, 0), Destination: fmt.Sprint("webhook:", i),
		}
		r.Priority = message.Normal
		d.channelsByName["webhook"].cache.addDelivery(&sink.Delivery{Record: r}, false)
	}
	if picked := len(d.pickDeliveries()); picked != maxStartingAttempts {
		t.Errorf("%d attempts were picked, want %d", picked, maxStartingAttempts)
	}
}

// A store ignores a former owner's change unless it adds an attempt. The message would stay "sending".
func TestMoveToFallbackAddsItsAttempt(t *testing.T) {
	stored := &sink.Delivery{Record: message.Record{Destination: "main"}}
	refused := newQueuedStatusChange(stored)
	refused.State.Attempts = []message.Attempt{{Number: 1, Outcome: sink.OutcomeTemporaryFailure.String()}}

	moved := moveRetryToFallback(refused, &sink.DeliveryError{}, "spare")

	if before, after := len(moved.Record.Attempts), len(moved.State.Attempts); before != 0 || after != 1 {
		t.Errorf("the change goes from %d to %d attempts, want from 0 to 1", before, after)
	}
}

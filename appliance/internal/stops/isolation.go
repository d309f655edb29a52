package stops

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"forebay/sink"
)

// A cancellation is acknowledged without a node that reaches neither the others nor the store, because
// that node cannot send. When the network heals, it has the store back a moment before the journal.

const (
	isolationCheckInterval = 250 * time.Millisecond
	isolationProbeTimeout  = time.Second
	// rejoinTime is how long attempts wait for the journal after an isolation. The quorum may be lost
	// for good, so it leaves time to send within failover.Target.
	rejoinTime = 5 * time.Second
)

var errRejoining = errors.New("this node's journal may lack the stops that were made while it was isolated")

// isolation tracks whether this node has been without both a leader and the store.
type isolation struct {
	hadLeader bool                      // a starting node catches up before it sends
	seenAt    atomic.Pointer[time.Time] // nil once the node has caught up
}

func (i *isolation) isRecent() bool {
	seenAt := i.seenAt.Load()
	return seenAt != nil && time.Since(*seenAt) < rejoinTime
}

// watchIsolation probes the store itself, because its health check takes longer to fail than other
// nodes take to give up on this one.
func (s *Service) watchIsolation(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, isolationProbeTimeout)
	defer cancel()

	switch i := &s.isolation; {
	case s.hasLeader():
		i.hadLeader = true
		if i.isRecent() && s.cfg.Cluster.Stops.CatchUp(ctx) == nil {
			i.seenAt.Store(nil)
		}
	case i.hadLeader:
		if _, err := s.cfg.Store.StopPositions(sink.WithReservedConnections(ctx)); err != nil {
			i.seenAt.Store(new(time.Now()))
		}
	}
}

package appliance

import (
	"context"
	"errors"
	"time"

	"github.com/coreos/go-systemd/v22/daemon"

	"forebay/httpapi/wire"
	"forebay/sink/postgres"
)

var errStopping = errors.New("the appliance is stopping")

const closingShare = 5 // a fifth of the shutdown time is kept for what comes after the drain

// stop ends what Run has started. The order matters: each step says why it comes there.
func (a *Appliance) stop(public *wire.Server) error {
	p := a.lifecycle
	began, patience := time.Now(), a.current().HTTP.ShutdownTimeout
	limit, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	notify(daemon.SdNotifyStopping)
	notify(extendTimeout(patience + failureGrace)) // the unit allows for the usual one
	a.logger.Info("stopping", "in_flight_connections", a.api.Server().OpenConns(), "waiting", a.log.QueuedCount())

	// 1. /readyz says that the node is not ready, but it goes on accepting until load balancers
	// have noticed. Then the clients are moved to other nodes, or to the next process, and each
	// gets a last answer first.
	a.lifecycle.draining.Store(true)
	a.listeners.awaitBalancers(limit, a.current().HTTP)
	a.listeners.handOver(limit, a.current().HTTP, public)
	a.api.Drain(min(2*time.Second, patience/4))

	// 2. Requests in flight finish: the log may already hold what they are about to acknowledge.
	half, cancelHalf := context.WithTimeout(limit, patience/2)
	defer cancelHalf()
	if err := public.Shutdown(half); err != nil {
		a.logger.Warn("requests were cut off", "err", err)
		within(failureGrace, func() { public.Close() }) // a request may wait for a disk that hangs
	}

	// 3. The log is emptied into the store, so that somebody who then deletes the data directory
	// loses nothing. What the store does not take stays on disk for the next start. Meanwhile the
	// attempts under way end, and are recorded.
	last, _ := limit.Deadline()
	tuning := a.drain.Settings()
	emptied := last.Add(-patience / closingShare)
	tuning.ShutdownGrace = max(0, time.Until(emptied))
	a.drain.Configure(tuning)
	p.drain.end(limit, errStopping)
	left := a.findLeft(limit, emptied)

	// 4. No request needs the accounts' limits any more: the other nodes get this node's share
	// back.
	p.limits.end(limit, nil)

	// 5. Operators could watch until here.
	p.watch.end(limit, nil)

	// 6. Nobody uses the store and the replicated state any more.
	within(failureGrace, a.guard.RecordPositions) // a disk may hang
	p.base.end(limit, errStopping)

	// 7. The log is closed last: everything above may still have written to it.
	err := a.close(time.Until(last))
	a.logger.Info("stopped", "duration", time.Since(began).Round(time.Millisecond).String(), "left_in_wal", left.Log)
	select {
	case failed := <-a.lifecycle.fatal:
		return errors.Join(failed, err)
	default:
		return err
	}
}

// Left says what a stop has left on this machine, and nowhere else. It is the answer to POST
// /drain?wait=true.
type Left struct {
	Log      int  `json:"wal"`                 // accepted messages that are not in the store
	Outcomes int  `json:"unrecorded_outcomes"` // sent, and not recorded: they are sent again
	Embedded bool `json:"embedded"`            // the store is on this machine, too
	Unsent   int  `json:"unsent"`              // messages there that still have to be sent
	// CopiesOf is a silent node of whose messages only copies on this machine are left.
	CopiesOf uint16 `json:"replicas_of,omitzero"`
}

// Left waits until a stop has handed over what it can, and returns what it could not.
func (l *lifecycle) Left(ctx context.Context) (Left, error) {
	select {
	case <-l.handedOver:
		return l.left, nil
	case <-ctx.Done():
		return Left{}, context.Cause(ctx)
	}
}

// findLeft finds out what is only on this machine, after the drain and delivery have ended. Until
// emptied, the store still gets messages of other nodes that this one has copies of.
func (a *Appliance) findLeft(ctx context.Context, emptied time.Time) Left {
	left := Left{Outcomes: a.delivery.UnrecordedCount(), Embedded: a.cfg.UsesEmbeddedStore()}
	for _, n := range a.log.Stats().Backlog {
		left.Log += n
	}
	if a.holder != nil {
		left.CopiesOf = a.holder.DrainBeforeStop(ctx, emptied)
	}
	if left.Embedded {
		counts, err := a.store.Backlog(ctx)
		if err != nil {
			a.logger.Warn("It is not known whether the embedded store still has messages to send.", "err", err)
		}
		for _, n := range counts {
			left.Unsent += n.Ready + n.Deferred
		}
	}
	if left.Log > 0 {
		a.logger.Warn("The store did not take all messages. Keep the data directory: nobody else has them, "+
			"and the next start with it hands them over.", "messages", left.Log, "data_dir", a.cfg.DataDir)
	}
	if database, ok := a.store.(*postgres.Store); ok && database.Health().Up && left == (Left{}) {
		if err := database.ReleaseQueues(ctx); err != nil {
			a.logger.Warn("The database was not told that this appliance has stopped. "+
				"Others wait longer before they send what it still had to send.", "err", err)
		}
	}
	a.lifecycle.left = left
	close(a.lifecycle.handedOver)
	return left
}

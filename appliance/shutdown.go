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

const closeBudgetDivisor = 5 // a fifth of the shutdown time is kept for what comes after the drain

// shutdown ends what Run has started. The order matters: each step says why it comes there.
func (a *Appliance) shutdown(server *wire.Server) error {
	lc := a.lifecycle
	start, timeout := time.Now(), a.currentConfig().HTTP.ShutdownTimeout
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	sdNotify(daemon.SdNotifyStopping)
	sdNotify(extendTimeoutState(timeout + failureGracePeriod)) // the unit allows for the usual one
	a.logger.Info("stopping", "in_flight_connections", a.api.Server().OpenConns(), "waiting", a.wal.QueuedCount())

	// 1. /readyz says that the node is not ready, but it goes on accepting until load balancers
	// have noticed. Then the clients are moved to other nodes, or to the next process, and each
	// gets a last answer first.
	a.lifecycle.draining.Store(true)
	a.listeners.waitForLoadBalancers(ctx, a.currentConfig().HTTP)
	a.listeners.drainConnections(ctx, a.currentConfig().HTTP, server)
	a.api.Drain(min(2*time.Second, timeout/4))

	// 2. Requests in flight finish: the log may already hold what they are about to acknowledge.
	requestsCtx, cancelRequests := context.WithTimeout(ctx, timeout/2)
	defer cancelRequests()
	if err := server.Shutdown(requestsCtx); err != nil {
		a.logger.Warn("requests were cut off", "err", err)
		runWithTimeout(failureGracePeriod, func() { server.Close() }) // a request may wait for a disk that hangs
	}

	// 3. The log is emptied into the store, so that somebody who then deletes the data directory
	// loses nothing. What the store does not take stays on disk for the next start. Meanwhile the
	// attempts under way end, and are recorded.
	deadline, _ := ctx.Deadline()
	settings := a.drain.Settings()
	drainDeadline := deadline.Add(-timeout / closeBudgetDivisor)
	settings.ShutdownGrace = max(0, time.Until(drainDeadline))
	a.drain.Configure(settings)
	lc.drain.stop(ctx, errStopping)
	report := a.finishDrain(ctx, drainDeadline)

	// 4. No request needs the accounts' limits any more: the other nodes get this node's share
	// back.
	lc.limits.stop(ctx, nil)

	// 5. Operators could watch until here.
	lc.monitoring.stop(ctx, nil)

	// 6. Nobody uses the store and the replicated state any more.
	runWithTimeout(failureGracePeriod, a.dataDir.RecordPositions) // a disk may hang
	lc.base.stop(ctx, errStopping)

	// 7. The log is closed last: everything above may still have written to it.
	err := a.close(time.Until(deadline))
	a.logger.Info("stopped", "duration", time.Since(start).Round(time.Millisecond).String(), "left_in_wal", report.InWAL)
	select {
	case fatalErr := <-a.lifecycle.fatal:
		return errors.Join(fatalErr, err)
	default:
		return err
	}
}

// DrainReport says what a stop has left on this machine, and nowhere else. It is the answer to POST
// /drain?wait=true.
type DrainReport struct {
	InWAL              int  `json:"wal"`                 // accepted messages that are not in the store
	UnrecordedOutcomes int  `json:"unrecorded_outcomes"` // sent, and not recorded: they are sent again
	EmbeddedStore      bool `json:"embedded"`            // the store is on this machine, too
	Unsent             int  `json:"unsent"`              // messages there that still have to be sent
	// ReplicasOfNode is a silent node of whose messages only copies on this machine are left.
	ReplicasOfNode uint16 `json:"replicas_of,omitzero"`
}

// waitForDrainReport waits until a stop has handed over what it can, and returns what it could not.
func (l *lifecycle) waitForDrainReport(ctx context.Context) (DrainReport, error) {
	select {
	case <-l.drainDone:
		return l.drainReport, nil
	case <-ctx.Done():
		return DrainReport{}, context.Cause(ctx)
	}
}

// finishDrain finds out what is only on this machine, after the drain and delivery have ended. Until
// emptied, the store still gets messages of other nodes that this one has copies of.
func (a *Appliance) finishDrain(ctx context.Context, drainDeadline time.Time) DrainReport {
	report := DrainReport{UnrecordedOutcomes: a.delivery.UnrecordedCount(), EmbeddedStore: a.cfg.UsesEmbeddedStore()}
	for _, n := range a.wal.Stats().Backlog {
		report.InWAL += n
	}
	if a.walFollower != nil {
		report.ReplicasOfNode = a.walFollower.DrainBeforeStop(ctx, drainDeadline)
	}
	if report.EmbeddedStore {
		counts, err := a.store.Backlog(ctx)
		if err != nil {
			a.logger.Warn("It is not known whether the embedded store still has messages to send.", "err", err)
		}
		for _, n := range counts {
			report.Unsent += n.Ready + n.Deferred
		}
	}
	if report.InWAL > 0 {
		a.logger.Warn("The store did not take all messages. Keep the data directory: nobody else has them, "+
			"and the next start with it hands them over.", "messages", report.InWAL, "data_dir", a.cfg.DataDir)
	}
	if database, ok := a.store.(*postgres.Store); ok && database.Health().Up && report == (DrainReport{}) {
		if err := database.ReleaseQueues(ctx); err != nil {
			a.logger.Warn("The database was not told that this appliance has stopped. "+
				"Others wait longer before they send what it still had to send.", "err", err)
		}
	}
	a.lifecycle.drainReport = report
	close(a.lifecycle.drainDone)
	return report
}

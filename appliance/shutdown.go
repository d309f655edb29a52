package appliance

import (
	"context"
	"errors"
	"time"

	"github.com/coreos/go-systemd/v22/daemon"

	"forebay/httpapi/wire"
	"forebay/sink/postgres"
)

var errStopping = errors.New("the node is shutting down")

// A fifth of the shutdown timeout is reserved for the steps after the drain.
const closeBudgetDivisor = 5

// shutdown gracefully stops everything that Run started. The order matters; each step explains its
// position.
func (a *Appliance) shutdown(server *wire.Server) error {
	lc := a.lifecycle
	start, timeout := time.Now(), a.currentConfig().HTTP.ShutdownTimeout
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	sdNotify(daemon.SdNotifyStopping)
	// The systemd unit only allows for the default timeout.
	sdNotify(extendTimeoutState(timeout + failureGracePeriod))
	a.logger.Info("stopping", "in_flight_connections", a.api.Server().OpenConns(), "waiting", a.wal.QueuedCount())

	// Step 1: Fail /readyz, but keep accepting messages until load balancers have noticed. Then let
	// each connection finish one last request, so that clients move to other nodes or to the next
	// process.
	a.lifecycle.draining.Store(true)
	a.listeners.waitForLoadBalancers(ctx, a.currentConfig().HTTP)
	a.listeners.drainConnections(ctx, a.currentConfig().HTTP, server)
	a.api.Drain(min(2*time.Second, timeout/4))

	// Step 2: Wait for in-flight requests, whose messages may already be in the WAL but are not yet
	// acknowledged.
	requestsCtx, cancelRequests := context.WithTimeout(ctx, timeout/2)
	defer cancelRequests()
	if err := server.Shutdown(requestsCtx); err != nil {
		a.logger.Warn("in-flight requests were aborted", "err", err)
		// A request may be blocked on a hung disk.
		runWithTimeout(failureGracePeriod, func() { server.Close() })
	}

	// Step 3: Drain the WAL into the store, so that the data directory can be deleted afterward
	// without losing messages. Messages that the store does not accept stay on disk for the next
	// start. Meanwhile, in-flight delivery attempts finish and their outcomes are recorded.
	deadline, _ := ctx.Deadline()
	settings := a.drain.Settings()
	drainDeadline := deadline.Add(-timeout / closeBudgetDivisor)
	settings.ShutdownGrace = max(0, time.Until(drainDeadline))
	a.drain.Configure(settings)
	lc.drain.stop(ctx, errStopping)
	report := a.finishDrain(ctx, drainDeadline)

	// Step 4: No request needs the limiter anymore, so return this node's leases for the other
	// nodes to use.
	lc.limits.stop(ctx, nil)

	// Step 5: Stop the status and the admin API, which let operators watch the steps above.
	lc.monitoring.stop(ctx, nil)

	// Step 6: Stop the store and Raft, which now have no users.
	runWithTimeout(failureGracePeriod, a.dataDir.RecordPositions) // the disk may be hung
	lc.base.stop(ctx, errStopping)

	// Step 7: Close the WAL last, because all of the above may have written to it.
	err := a.close(time.Until(deadline))
	a.logger.Info("stopped", "duration", time.Since(start).Round(time.Millisecond).String(), "left_in_wal", report.InWAL)
	select {
	case fatalErr := <-a.lifecycle.fatal:
		return errors.Join(fatalErr, err)
	default:
		return err
	}
}

// DrainReport describes the data that exists only on this machine after a shutdown. It is the
// response body of POST /drain?wait=true.
type DrainReport struct {
	// Accepted messages that are not in the store.
	InWAL int `json:"wal"`
	// Delivery attempts whose outcome was not recorded; they will be repeated.
	UnrecordedOutcomes int  `json:"unrecorded_outcomes"`
	EmbeddedStore      bool `json:"embedded"` // the store itself is on this machine
	// Messages in the embedded store that have not been sent yet.
	Unsent int `json:"unsent"`
	// ReplicasOfNode is the ID of an unreachable node whose messages may exist only in replicas on
	// this machine, or 0 if there is none.
	ReplicasOfNode uint16 `json:"replicas_of,omitzero"`
}

// waitForDrainReport waits until the shutdown has drained all it can, and returns what is left.
func (l *lifecycle) waitForDrainReport(ctx context.Context) (DrainReport, error) {
	select {
	case <-l.drainDone:
		return l.drainReport, nil
	case <-ctx.Done():
		return DrainReport{}, context.Cause(ctx)
	}
}

// finishDrain determines which data exists only on this machine, after the drain and delivery have
// stopped. Until drainDeadline, it first stores the messages of other nodes that this node holds
// replicas of.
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
			a.logger.Warn("cannot check whether the embedded store has unsent messages", "err", err)
		}
		for _, n := range counts {
			report.Unsent += n.Ready + n.Deferred
		}
	}
	if report.InWAL > 0 {
		a.logger.Warn("some messages could not be stored. Keep the data directory: it holds the "+
			"only copy, and the next start will store them",
			"messages", report.InWAL, "data_dir", a.cfg.DataDir)
	}
	if database, ok := a.store.(*postgres.Store); ok && database.Health().Up && report == (DrainReport{}) {
		if err := database.ReleaseQueues(ctx); err != nil {
			a.logger.Warn("cannot release this node's delivery queues in the database; other "+
				"nodes will take them over after a delay", "err", err)
		}
	}
	a.lifecycle.drainReport = report
	close(a.lifecycle.drainDone)
	return report
}

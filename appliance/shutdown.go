package appliance

import (
	"context"
	"errors"
	"time"

	"github.com/coreos/go-systemd/v22/daemon"

	"forebay/httpapi/wire"
	"forebay/sink/store/embedded"
	"forebay/sink/store/postgres"
)

var errStopping = errors.New("the node is shutting down")

// postDrainTimeoutDivisor reserves a fifth of the shutdown timeout for the shutdown steps that
// run after the WAL has been drained.
const postDrainTimeoutDivisor = 5

// shutdown gracefully stops everything that Run started. The order of the steps matters, and the
// comments below give the reasons.
func (a *Appliance) shutdown(server *wire.Server) error {
	lc := a.lifecycle
	start, timeout := time.Now(), a.currentConfig().HTTP.ShutdownTimeout
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	sdNotify(daemon.SdNotifyStopping)
	// Ask systemd to extend its stop timeout. The value in the unit file is only long enough for
	// Forebay's default shutdown timeout, and the configured shutdown timeout may be longer.
	sdNotify(systemdExtendTimeoutMessage(timeout + stopTimeoutAfterFailure))
	a.logger.Info("stopping", "in_flight_connections", a.api.Server().OpenConns(), "waiting", a.wal.QueuedCount())

	// Step 1: Make /readyz fail, but keep accepting messages until load balancers have noticed.
	// Then let each connection finish one last request, so that clients move to other nodes or to
	// the process that replaces this one. Idle connections are closed before the API starts to
	// reject requests, because a proxy retries after a close but passes a 503 on.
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
		// Limit the wait for server.Close. Close might never return if a request is blocked on a
		// hung disk.
		runWithTimeout(stopTimeoutAfterFailure, func() { server.Close() })
	}

	// Step 3: Drain the WAL into the store, so that the data directory can be deleted afterward
	// without losing messages. Messages that the store does not accept stay on disk for the next
	// start. Meanwhile, in-flight delivery attempts finish and their outcomes are recorded. Only
	// critical messages are still sent.
	deadline, _ := ctx.Deadline()
	settings := a.drain.Settings()
	drainDeadline := deadline.Add(-timeout / postDrainTimeoutDivisor)
	settings.ShutdownGrace = max(0, time.Until(drainDeadline))
	a.drain.Configure(settings)
	lc.drainComponents.stop(ctx, errStopping)
	report := a.finishDrain(ctx, drainDeadline)

	// Step 4: No request needs the rate limiter anymore, so stop it. Stopping returns this node's
	// share of each account's rate and concurrency limits to the cluster, so that the other nodes
	// can use that share.
	lc.rateLimiterComponents.stop(ctx, nil)

	// Step 5: Stop the status monitor and the admin API. They have kept running until now so that
	// operators can watch the steps above.
	lc.monitoringComponents.stop(ctx, nil)

	// Step 6: Stop the store and Raft, which now have no users. Before that,
	// SaveWALAndRaftPositions saves the WAL's last sequence number and the applied Raft index. It
	// runs with a timeout, because the disk may be hung.
	runWithTimeout(stopTimeoutAfterFailure, a.dataDir.SaveWALAndRaftPositions)
	lc.storeAndRaftComponents.stop(ctx, errStopping)

	// Step 7: Close the WAL. This step is last because every earlier step may write to the WAL.
	err := a.close(time.Until(deadline))
	a.logger.Info("stopped", "duration", time.Since(start).Round(time.Millisecond).String(), "left_in_wal",
		report.MessagesInWAL)
	select {
	case fatalErr := <-a.lifecycle.fatalErr:
		return errors.Join(fatalErr, err)
	default:
		return err
	}
}

// DrainReport describes the data that exists only on this machine after a shutdown. It is the
// response body of POST /drain?wait=true.
type DrainReport struct {
	// MessagesInWAL is the number of accepted messages that are not in the store yet.
	MessagesInWAL int `json:"wal"`
	// UnrecordedOutcomes counts the delivery attempts whose outcome was not written to the store.
	// Those attempts will be repeated.
	UnrecordedOutcomes int  `json:"unrecorded_outcomes"`
	UsesEmbeddedStore  bool `json:"embedded"` // the node uses the embedded store, not PostgreSQL
	// UnsentMessages counts the messages in the embedded store that have not been sent yet.
	UnsentMessages int `json:"unsent"`
	// UnreachableWALOwnerNode is the ID of an unreachable node for which this node holds WAL
	// replicas, or 0 if there is no such node. The replicas may be the only remaining copy of the
	// unreachable node's messages.
	UnreachableWALOwnerNode uint16 `json:"replicas_of,omitzero"`
	// MovingStore means that the move of the embedded store to PostgreSQL is unfinished.
	MovingStore bool `json:"moving_store,omitzero"`
}

// waitForDrainReport waits until shutdown has finished moving messages from the WAL to the store,
// as far as that is possible. It returns a report of the data that remains on this node.
func (l *lifecycle) waitForDrainReport(ctx context.Context) (DrainReport, error) {
	select {
	case <-l.drainDone:
		return l.drainReport, nil
	case <-ctx.Done():
		return DrainReport{}, context.Cause(ctx)
	}
}

// finishDrain returns a report of the data that exists only on this machine. It is called after
// both the WAL drain and message delivery have stopped. If this node holds replicas of other nodes'
// messages, finishDrain first tries until drainDeadline to write those messages to the store.
func (a *Appliance) finishDrain(ctx context.Context, drainDeadline time.Time) DrainReport {
	report := DrainReport{
		UnrecordedOutcomes: a.delivery.Dispatcher.UnrecordedOutcomeCount(),
		UsesEmbeddedStore:  a.cfg.UsesEmbeddedStore(),
	}
	for _, n := range a.wal.Stats().Backlog {
		report.MessagesInWAL += n
	}

	if a.walFollower != nil {
		report.UnreachableWALOwnerNode = a.walFollower.DrainReplicasBeforeStop(ctx, drainDeadline)
	}

	if report.UsesEmbeddedStore {
		backlogs, _, err := a.store.Backlog(ctx)
		if err != nil {
			a.logger.Warn("cannot check whether the embedded store has unsent messages", "err", err)
		}
		for _, n := range backlogs {
			report.UnsentMessages += n.ReadyCount + n.DeferredCount
		}
	}

	if report.MessagesInWAL > 0 {
		a.logger.Warn("some messages could not be stored. Keep the data directory: it holds the "+
			"only copy, and the next start will store them",
			"messages", report.MessagesInWAL, "data_dir", a.cfg.DataDir)
	}

	if database, ok := a.store.(*postgres.Store); ok && database.Health().Up && report == (DrainReport{}) {
		if err := database.ReleaseQueues(ctx); err != nil {
			a.logger.Warn("cannot release this node's delivery queues in the database; other "+
				"nodes will take them over after a delay", "err", err)
		}
	}
	if store, ok := a.store.(*embedded.Store); ok && report.UnrecordedOutcomes == 0 {
		if err := store.ReleaseQueues(ctx); err != nil {
			a.logger.Warn("cannot record the clean shutdown in the embedded store; pending "+
				"messages that are canceled or expire later will be marked as maybe sent", "err", err)
		}
	}

	if database, ok := a.store.(*postgres.Store); ok {
		report.MovingStore = database.HasImportSource()
	}
	a.lifecycle.drainReport = report
	close(a.lifecycle.drainDone)
	return report
}

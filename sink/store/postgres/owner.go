package postgres

import (
	"context"
	"encoding/binary"
	"fmt"
	"os"
	"slices"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"forebay/raftstate/failover"
	"forebay/sink"
	"forebay/wal/message"
)

// reconnectGracePeriod, plus the node's attempt timeout, is how long the queue of a running node
// waits for that node to find the database again. See takeoverDelay.
const reconnectGracePeriod = 15 * time.Second

// ownershipManager manages which delivery queues this process owns, and whether this node's cluster
// owns the database. See "Queue ownership" in the package comment.
type ownershipManager struct {
	*database
	queueOwnership atomic.Pointer[sink.QueueOwnership]
	// maxAttemptTimeoutMillis is the highest Settings.AttemptTimeout since startup. Other nodes
	// read it in takeoverDelay. The value never decreases, because an attempt in flight may have
	// started under a higher setting.
	maxAttemptTimeoutMillis atomic.Int64
	// forceDatabaseTakeover is set if an operator has told this cluster to adopt the database even
	// if another cluster owns it.
	forceDatabaseTakeover atomic.Bool
	// lastTakeoverAt is when this process last took over the queue of a silent process, or nil.
	lastTakeoverAt atomic.Pointer[time.Time]
	// confirmedAt is when the last check found that the cluster holds its lease on the connected
	// database. It is nil if the check could not tell.
	confirmedAt atomic.Pointer[time.Time]
	// confirmedWhileSlowAt is the last such confirmation if commits were slow then, and otherwise
	// nil. It outlasts the checks that could not tell.
	confirmedWhileSlowAt atomic.Pointer[time.Time]

	heartbeatMu     chanLock  // held while a heartbeat's SQL runs; guards the fields below
	lastHeartbeatAt time.Time // when the last successful heartbeat was sent
	lastQueueLossAt time.Time // when this process last found its own queue taken over
	queuesReleased  bool      // set by ReleaseQueues; stops the periodic heartbeats
	peerQueues      map[sink.QueueID]peerOwnedQueue
	// pendingTakeovers are the takeovers that this process has begun, but that no heartbeat has found
	// committed yet.
	pendingTakeovers map[sink.QueueID]peerOwnedQueue
}

// chanLock is a mutex made of a channel with capacity 1. Use it for locks that are held across
// database calls. A sync.Mutex would not work in tests that run on virtual time. The virtual clock
// stops while any goroutine waits for a sync.Mutex, so the lock holder's timeouts could never fire.
// Waiting for a channel does not stop the virtual clock.
type chanLock chan struct{}

func (l chanLock) Lock()   { l <- struct{}{} }
func (l chanLock) Unlock() { <-l }

// peerOwnedQueue is the last observed state of a delivery queue that another process owns.
type peerOwnedQueue struct {
	Queue          sink.QueueID
	Owner          [16]byte
	HeartbeatCount int64
	TimeoutMillis  int32 // the owner's timeout for one delivery attempt; 0 after ReleaseQueues
	Node           int32
	// HasReachedServer is false if the node's last heartbeat predates a restart or failover of the
	// database. The heartbeats of a machine that has replaced the node count too.
	HasReachedServer bool

	observedAt   time.Time     // when this process last read the queue's database row
	heartbeatAge time.Duration // how long the queue's heartbeat has been unchanged
}

func newQueueOwner(db *database) *ownershipManager {
	o := &ownershipManager{database: db, heartbeatMu: make(chanLock, 1)}
	o.pendingTakeovers = map[sink.QueueID]peerOwnedQueue{}
	o.queueOwnership.Store(&sink.QueueOwnership{})
	return o
}

// Ownership implements sink.Queue.
func (o *ownershipManager) Ownership() *sink.QueueOwnership { return o.queueOwnership.Load() }

// ownedQueueCondition returns an SQL condition on the deliveries table, which must have the alias
// d. The condition is true if the row is in a queue that a given process owns. ownerParam is the
// placeholder for that process's ID, such as "$1".
//
// Evaluating the condition also locks the process's queues against a takeover. The "+ 0" makes the
// planner look deliveries up by ID instead of scanning whole queues.
func ownedQueueCondition(ownerParam string) string {
	return "d.queue + 0 = ANY(ARRAY(SELECT queue FROM queues WHERE owner = " + ownerParam + " FOR KEY SHARE))"
}

// These conditions are always true. Evaluating one decides how its transaction commits. See "A slow
// database" in the package comment.
const (
	// asyncCommitSQL waits for neither the server's disk nor its standbys.
	asyncCommitSQL = "set_config('synchronous_commit', 'off', true) <> ''"
	// durableCommitSQL has the same effect as beginTx.
	durableCommitSQL = `set_config('synchronous_commit',
		replace(current_setting('synchronous_commit'), 'off', 'local'), true) <> ''`
)

// lastConfirmation returns confirmedAt, and whether that is recent enough to rely on.
func (o *ownershipManager) lastConfirmation() (at time.Time, isRecent bool) {
	if at := o.confirmedAt.Load(); at != nil {
		return *at, time.Since(*at) < failover.DatabaseTimeout
	}
	return time.Time{}, false
}

// maintainQueues does the following whenever a heartbeat is due, and nothing otherwise:
//
//   - It sends the heartbeat.
//   - It takes over the delivery queues of processes that have stopped sending heartbeats.
//   - It deletes the queues that this process took over earlier and that are now empty.
//
// sockets are those of conn, or nil for a pooled connection. The error may be errCommitPending.
func (o *ownershipManager) maintainQueues(
	ctx context.Context, conn *pgx.Conn, sockets *socketGroup,
) error {
	o.heartbeatMu.Lock()
	defer o.heartbeatMu.Unlock()

	// The caller runs once per interval, give or take its jitter, and more often after errors.
	if o.queuesReleased || time.Since(o.lastHeartbeatAt) < failover.HeartbeatInterval/2 {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, failover.QueueLease)
	defer cancel()
	if err := o.sendHeartbeatLocked(ctx, conn); err != nil {
		return err
	}
	if err := o.takeOverStaleQueuesLocked(ctx, conn, sockets); err != nil {
		return err
	}

	queues := o.queueOwnership.Load().Queues
	if len(queues) < 2 {
		return nil
	}
	// This process adds new deliveries only to queues[0]. It took over queues[1:] from other
	// processes, and can safely delete those queues once they are empty. A deletion that is
	// skipped, or lost in a crash, is repeated.
	return o.runInTransaction(ctx, conn, pgx.ReadCommitted, txTimeout, func(ctx context.Context, conn *pgx.Conn) error {
		_, err := conn.Exec(ctx, `/* drop_empty_queues */ DELETE FROM queues q WHERE queue IN (
				SELECT queue FROM queues WHERE queue = ANY($1) AND owner = $2 FOR UPDATE SKIP LOCKED)
			AND `+asyncCommitSQL+`
			AND NOT EXISTS (SELECT FROM deliveries d WHERE d.queue = q.queue AND due_at = '-infinity'
				UNION ALL SELECT FROM deliveries d WHERE d.queue = q.queue AND due_at > '-infinity')`,
			queues[1:], o.processID)
		return err
	})
}

// takeOverQueuesSQL assigns delivery queues to this process. The SQL text is incomplete: the caller
// appends the condition that selects the queues, followed by a FOR UPDATE clause and ")". That lock
// excludes the transactions that are inserting into the queues.
//
// The takeover is an interruption unless the previous owner has released the queue.
var takeOverQueuesSQL = `/* take_over_queues */ UPDATE queues
	SET node = $1, data_dir_id = $2, owner = $3, timeout_ms = $4, heartbeat = heartbeat + 1,
	` + recordInterruptionSQL("timeout_ms = 0") + `
	WHERE queue IN (SELECT queue FROM queues WHERE `

var createQueueSQL = `/* create_queue */ INSERT INTO queues (created_by, node, data_dir_id, owner, timeout_ms, server_id)
	SELECT $1::int4, $1, $2, $3, $4, ` + serverFingerprintSQL

// reclaimQueues runs at startup. It takes back the delivery queues of the previous process that
// used this data directory. That process must have exited. If another node has taken over the
// queues in the meantime, this process starts with a new queue.
func (o *ownershipManager) reclaimQueues(ctx context.Context, conn *pgx.Conn) error {
	previousOwners, err := queryRows(ctx, o.logger, conn, pgx.RowTo[[16]byte],
		"/* list_previous_owners */ SELECT DISTINCT owner FROM queues WHERE data_dir_id = $1 AND owner <> $2",
		o.cfg.DataDirID, o.processID)
	if err != nil {
		return fmt.Errorf("list previous owners: %w", err)
	}
	for _, owner := range previousOwners {
		o.terminateTransactions(ctx, conn, owner)
	}

	exec := func(sql string, args ...any) (tag pgconn.CommandTag, err error) {
		err = limitSetupStep(ctx, func(ctx context.Context) error {
			tag, err = conn.Exec(ctx, sql, args...)
			return err
		})
		return tag, err
	}

	reclaimSQL := takeOverQueuesSQL + "data_dir_id = $2 ORDER BY queue FOR UPDATE)"
	if _, err := exec(reclaimSQL, o.queueStatementArgs()...); err != nil {
		return fmt.Errorf("reclaim queues: %w", err)
	}

	// Other nodes have accepted this node's share of the messages during the restart. On an ordered
	// endpoint, those go after the reclaimed deliveries only if the new ones are kept apart: see
	// otherQueueHead.mayPrecede.
	_, err = exec(createQueueSQL+" WHERE EXISTS (SELECT FROM queues WHERE node <> $1)", o.queueStatementArgs()...)
	if err != nil {
		return fmt.Errorf("create queue: %w", err)
	}
	err = limitSetupStep(ctx, func(ctx context.Context) error { return o.heartbeat(ctx, conn) })
	if err != nil {
		return err
	}

	// Retry the quarantined deliveries, which are kept in queue 0. A delivery is quarantined if its
	// message's row cannot be read or updated. An operator may have repaired the row in the
	// meantime. The condition on due_at is always true, but lets the planner combine two indexes.
	tag, err := exec(`/* requeue_quarantined */ UPDATE deliveries SET queue = $1
		WHERE queue = 0 AND (due_at = '-infinity' OR due_at > '-infinity')`,
		o.queueOwnership.Load().Queues[0])
	if tag.RowsAffected() > 0 {
		o.requestRescan()
	}
	return err
}

// queueStatementArgs returns the parameters $1 to $4 of the statements on the queues table: node,
// data directory ID, owner and attempt timeout.
func (o *ownershipManager) queueStatementArgs() []any {
	o.maxAttemptTimeoutMillis.Store(max(o.maxAttemptTimeoutMillis.Load(), o.Settings().AttemptTimeout.Milliseconds()))
	return []any{int32(o.cfg.Node), o.cfg.DataDirID, o.processID, int32(o.maxAttemptTimeoutMillis.Load())}
}

// heartbeat renews this process's lease on its delivery queues, and refreshes the list of queues
// that the process owns. This node may add new deliveries only to a queue that it created itself.
// If the process owns no such queue, heartbeat creates one.
func (o *ownershipManager) heartbeat(ctx context.Context, conn *pgx.Conn) error {
	o.heartbeatMu.Lock()
	defer o.heartbeatMu.Unlock()
	return o.sendHeartbeatLocked(ctx, conn)
}

func (o *ownershipManager) sendHeartbeatLocked(ctx context.Context, conn *pgx.Conn) error {
	type queue struct {
		CreatedHere bool // this node created the queue, so new deliveries may be added to the queue
		ID          sink.QueueID
	}

	sentAt := time.Now()
	leaseStart, commitMode := sentAt, durableCommitSQL
	if confirmedAt, isConfirmed := o.lastConfirmation(); isConfirmed {
		leaseStart, commitMode = confirmedAt, asyncCommitSQL
	} else if at := o.confirmedWhileSlowAt.Load(); at != nil && sentAt.Sub(*at) < failover.Target {
		leaseStart, commitMode = *at, asyncCommitSQL // the lease may have expired
	}

	rows, err := queryRows(ctx, o.logger, conn, pgx.RowToStructByPos[queue], `/* heartbeat */ WITH owned AS (
			UPDATE queues SET heartbeat = heartbeat + 1, timeout_ms = $4, `+recordInterruptionSQL("true")+`
			WHERE node = $1 AND data_dir_id = $2 AND owner = $3 AND `+commitMode+`
			RETURNING created_by = node AS created_here, queue)
		SELECT created_here, queue FROM owned ORDER BY created_here DESC, queue DESC`, o.queueStatementArgs()...)
	if err != nil {
		return err
	}

	// The list starts with the newest queue that this node created itself.
	queues := []sink.QueueID{}
	if len(rows) == 0 || !rows[0].CreatedHere {
		var newQueueID sink.QueueID
		err := conn.QueryRow(ctx, createQueueSQL+" WHERE "+commitMode+" RETURNING queue",
			o.queueStatementArgs()...).Scan(&newQueueID)
		if err != nil {
			return fmt.Errorf("create queue: %w", err)
		}
		queues = append(queues, newQueueID)
	}
	if ctx.Err() != nil {
		return ctx.Err() // a canceled commit can appear to succeed; see classifyCommitError
	}
	for _, q := range rows {
		queues = append(queues, q.ID)
		o.finishTakeoverLocked(q.ID)
	}

	o.lastHeartbeatAt = sentAt
	previous := o.queueOwnership.Load()
	o.queueOwnership.Store(&sink.QueueOwnership{
		Queues:         queues,
		LeaseExpiry:    leaseStart.Add(failover.QueueLease),
		DeliveryPaused: previous.DeliveryPaused,
		Pause:          previous.Pause,
	})

	if slices.Equal(previous.Queues, queues) {
		return nil
	}
	if len(previous.Queues) > 0 && !slices.Contains(queues, previous.Queues[0]) {
		o.lastQueueLossAt = time.Now()
		o.logger.Warn("Another node took over this node's queue after missed heartbeats. This "+
			"node continues with a new queue.",
			"queue", previous.Queues[0])
	}
	o.requestRescan()
	return nil
}

// takeOverStaleQueuesLocked takes over the delivery queues of processes that have stopped sending
// heartbeats. It reads the heartbeat counter of each queue that another process owns, and takes
// over the queue if the counter has been unchanged for too long.
//
// A long gap between two reads means that this process or the database was stalled, so the gap is
// no evidence that the queue's owner has failed. It counts as 1.5 heartbeat intervals. After a gap
// that outlasts the leases, the count starts over, so that the owner has the full time to return.
func (o *ownershipManager) takeOverStaleQueuesLocked(
	ctx context.Context, conn *pgx.Conn, sockets *socketGroup,
) error {
	peers, err := queryRows(ctx, o.logger, conn, pgx.RowToStructByPos[peerOwnedQueue],
		`/* list_other_queues */ SELECT queue, owner, heartbeat, timeout_ms, node,
			node IN (SELECT node FROM queues WHERE server_id = `+serverFingerprintSQL+`)
			FROM queues WHERE owner <> $1`, o.processID)
	if err != nil {
		return err
	}

	now, observedPeerQueues, tookOver := time.Now(), make(map[sink.QueueID]peerOwnedQueue), false
	for _, peer := range peers {
		peer.observedAt = now
		previous := o.peerQueues[peer.Queue]
		gap := now.Sub(previous.observedAt)
		if previous.Owner == peer.Owner && previous.HeartbeatCount == peer.HeartbeatCount && gap < failover.QueueLease {
			peer.heartbeatAge = previous.heartbeatAge + min(gap, failover.HeartbeatInterval*3/2)
		}
		observedPeerQueues[peer.Queue] = peer
	}
	o.peerQueues = observedPeerQueues

	// A lost queue must not return while the dispatcher still has copies of its deliveries, which the
	// other process may have sent.
	if now.Sub(o.lastQueueLossAt) < failover.QueueLease {
		return nil
	}

	for _, peer := range peers {
		peer = observedPeerQueues[peer.Queue]
		isReleased, remaining := peer.TimeoutMillis == 0, o.takeoverDelay(peer)-peer.heartbeatAge
		// Begin one check before the takeover, so that the locks are gone by then.
		if !isReleased && remaining <= failover.HeartbeatInterval {
			o.terminateTransactions(ctx, conn, peer.Owner)
		}
		if !isReleased && remaining > 0 {
			continue
		}

		// Waiting for a lock would hold up this process's own heartbeats.
		const condition = "queue = $5 AND owner = $6 AND heartbeat = $7 AND " + durableCommitSQL +
			" FOR UPDATE SKIP LOCKED)"
		var tag pgconn.CommandTag
		err := sockets.awaitCommit(healthCheckInterval, func() (err error) {
			tag, err = conn.Exec(ctx, takeOverQueuesSQL+condition,
				append(o.queueStatementArgs(), peer.Queue, peer.Owner, peer.HeartbeatCount)...)
			return err
		})
		// The update affects no row if another node took over the queue first, or if the queue's
		// owner is still alive.
		if err != nil || tag.RowsAffected() > 0 {
			o.pendingTakeovers[peer.Queue], tookOver = peer, true
		}
		if err != nil {
			return fmt.Errorf("take over queue %d: %w", peer.Queue, err)
		}
	}

	if !tookOver {
		return nil
	}
	return o.sendHeartbeatLocked(ctx, conn)
}

// finishTakeoverLocked is called for each queue that a heartbeat has found, before the dispatcher
// learns of the queue.
func (o *ownershipManager) finishTakeoverLocked(queue sink.QueueID) {
	peer, isPending := o.pendingTakeovers[queue]
	switch {
	case !isPending:
	case peer.TimeoutMillis == 0:
		o.logger.Info("Took over the queue of a node that has shut down.", "queue", queue)
	default:
		o.lastTakeoverAt.Store(new(time.Now()))
		o.logger.Warn("Took over the queue of a node that stopped sending heartbeats.",
			"queue", queue, "heartbeat_age", peer.heartbeatAge)
	}
	delete(o.pendingTakeovers, queue)
}

// forgetPeerHeartbeats starts the count of each queue's silence over. It is called when the database
// may have crashed or failed over, and so lost heartbeats whose leases are still running.
func (o *ownershipManager) forgetPeerHeartbeats() {
	o.heartbeatMu.Lock()
	defer o.heartbeatMu.Unlock()
	o.peerQueues = nil
}

// mayLackEarlierMessages reports whether a queue was taken over so recently that some of the
// previous owner's messages may not be stored yet. See failover.OrderedDelay.
func (o *ownershipManager) mayLackEarlierMessages(queue sink.QueueID) bool {
	takenAt := o.lastTakeoverAt.Load()
	return takenAt != nil && time.Since(*takenAt) < failover.OrderedDelay &&
		slices.Index(o.Ownership().Queues, queue) > 0
}

// takeoverDelay returns how long a queue's heartbeat must be unchanged before the queue may be taken
// over.
//
// A running node that has not found the database again, for example because its DNS lags, gets the
// long delay. Only that node knows the outcomes that a failover has lost, so a takeover could repeat
// even the messages that must not be sent twice.
func (o *ownershipManager) takeoverDelay(peer peerOwnedQueue) time.Duration {
	isReconnecting := !peer.HasReachedServer && o.cfg.IsReachable != nil && o.cfg.IsReachable(uint16(peer.Node))
	if !isReconnecting {
		return failover.QueueTakeover
	}
	return reconnectGracePeriod + time.Duration(peer.TimeoutMillis)*time.Millisecond
}

// processLockKey returns the key of the shared advisory lock that every transaction of a process
// holds. The lock excludes nobody. It identifies the process's sessions, also behind pgbouncer.
func processLockKey(processID [16]byte) int64 {
	return int64(binary.BigEndian.Uint64(processID[:]) >> 1)
}

// terminateTransactions ends the open transactions of a process that is presumed dead. The server
// cannot tell a frozen or lost client from a slow one, and would keep its locks for txTimeout. Those
// locks block the takeover of its queues, and the other nodes' inserts with the same idempotency
// keys. A process that is still alive retries its transactions.
//
// A failure is only logged, because it merely delays the takeover. Terminating a session is
// forbidden if the nodes use different database roles. PostgreSQL compares the current role with
// the one that the other session logged in with, so the statement undoes SET role for itself.
func (o *ownershipManager) terminateTransactions(ctx context.Context, conn *pgx.Conn, processID [16]byte) {
	tag, err := conn.Exec(ctx, `/* terminate_transactions */ SELECT pg_terminate_backend(pid) FROM pg_locks
		WHERE locktype = 'advisory' AND objsubid = 1 AND (classid::int8 << 32 | objid::int8) = $1
			AND set_config('role', 'none', true) <> ''`,
		processLockKey(processID))
	if err != nil {
		o.logger.Warn("Cannot terminate the transactions of an unresponsive node.", "err", describeError(err))
	} else if tag.RowsAffected() > 0 {
		o.logger.Warn("Terminated the transactions of an unresponsive node.", "transactions", tag.RowsAffected())
	}
}

// claimDatabaseOwnership records this cluster as the owner of the database. It succeeds if the
// cluster already is the owner, if the database is new, or if an operator has called Adopt.
//
// That the owner has shut down cleanly is not enough: this node may be that owner, started without
// its data directory.
func (o *ownershipManager) claimDatabaseOwnership(ctx context.Context, conn *pgx.Conn) error {
	if o.clusterID == "" {
		return nil
	}
	host, _ := os.Hostname()
	// No epoch can be written until this statement has committed. If the cluster already is the
	// owner, the commit is therefore asynchronous. That of the node's queue then makes it durable.
	tag, err := conn.Exec(ctx, `/* claim_database */ INSERT INTO cluster_owner AS o (cluster_id, host) VALUES ($1, $2)
		ON CONFLICT (singleton) DO UPDATE SET cluster_id = $1, host = $2, started_at = now(), released = false,
			epoch = CASE o.cluster_id WHEN $1 THEN o.epoch ELSE 0 END
		WHERE CASE o.cluster_id WHEN $1 THEN `+asyncCommitSQL+` ELSE $3 END`,
		o.clusterID, host, o.forceDatabaseTakeover.Load())
	if err != nil {
		return fmt.Errorf("claim database ownership: %w", err)
	}
	if tag.RowsAffected() == 1 {
		o.forceDatabaseTakeover.Store(false)
		return nil
	}
	var ownerStartedAt time.Time
	if err := conn.QueryRow(ctx, "SELECT host, started_at FROM cluster_owner").Scan(&host,
		&ownerStartedAt); err != nil {
		return fmt.Errorf("read database owner: %w", err)
	}
	return fmt.Errorf("%w, last started on %s at %s. This node does not modify the database",
		errOwnedByOtherCluster, host, ownerStartedAt.UTC().Format(time.DateTime+" MST"))
}

// ReleaseQueues gives up the delivery queues of this process, so that other nodes can take them
// over at their next check. The caller must ensure that no delivery attempt is in flight, that all
// outcomes are recorded, and that no attempt starts afterward.
//
// Once all nodes of the cluster have released their queues, the database is marked as released.
// Another cluster can then adopt it without pausing delivery.
func (o *ownershipManager) ReleaseQueues(ctx context.Context) error {
	ctx = sink.WithReservedConnections(ctx)
	return o.runTx(ctx, "release_queues", func(ctx context.Context, conn *pgx.Conn) error {
		o.heartbeatMu.Lock()
		defer o.heartbeatMu.Unlock()
		o.queuesReleased = true
		_, err := conn.Exec(ctx, "/* release_queues */ UPDATE queues SET timeout_ms = 0 WHERE owner = $1", o.processID)
		if err == nil {
			_, err = conn.Exec(ctx, `/* release_database */ UPDATE cluster_owner SET released = true
				WHERE cluster_id = $1 AND NOT EXISTS (SELECT FROM queues WHERE timeout_ms > 0)`, o.clusterID)
		}
		return err
	})
}

// quarantineDeliveries moves deliveries into queue 0, from which no process sends. The deliveries
// stay there until the next time that a node starts (see reclaimQueues). They count as maybe sent
// from then on, because the cause may be an outcome that could not be recorded.
func (o *ownershipManager) quarantineDeliveries(
	ctx context.Context, conn *pgx.Conn, ids []message.ID, reason string,
) error {
	o.logger.Error("Pending messages are quarantined until the next start of a node.",
		"ids", ids, "reason", reason)
	_, err := conn.Exec(ctx,
		"/* quarantine */ UPDATE deliveries SET queue = 0, eligible_at = '-infinity' WHERE id = ANY($1)", ids)
	return err
}

// quarantineRejectedMessage stops all attempts to send a message. It is used when the database
// refuses to update the message's row. See quarantineDeliveries.
func (o *ownershipManager) quarantineRejectedMessage(ctx context.Context, id message.ID, reason error) error {
	return o.runTx(ctx, "quarantine", func(ctx context.Context, conn *pgx.Conn) error {
		return o.quarantineDeliveries(ctx, conn, []message.ID{id}, describeError(reason))
	})
}

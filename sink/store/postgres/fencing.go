package postgres

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"reflect"
	"strconv"
	"strings"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"forebay/raftstate/failover"
	"forebay/raftstate/fence"
	"forebay/sink"
	"forebay/sink/retry"
)

// Fencer keeps nodes from using an outdated copy of the database, such as an old primary after a
// failover. It gives access to the cluster's replicated record of which copy is current. See
// package fence.
type Fencer interface {
	// State returns this node's view of the fencing state. It does not block.
	State() fence.State
	// Claim asks the cluster whether this node may use a copy of the database, such as a promoted
	// standby or a restored backup. On success, Claim returns a fencing epoch, which is a number
	// that only increases. The caller must write the epoch to that database, which marks the
	// database as the current copy. The error is a fence.ClaimRejection if the copy must not be
	// used. After any other error, the outcome of the claim is unknown.
	Claim(ctx context.Context, c fence.OwnershipClaim) (epoch uint64, err error)
}

// addConnectCheck adds a check that every new connection must pass. If the check fails and the URL
// lists several hosts, pgx tries the next host.
func addConnectCheck(c *pgconn.Config, check pgconn.ValidateConnectFunc) {
	previous := c.ValidateConnect // pgx sets this check if the URL has target_session_attrs
	c.ValidateConnect = func(ctx context.Context, conn *pgconn.PgConn) error {
		if previous != nil {
			if err := previous(ctx, conn); err != nil {
				return err
			}
		}
		return check(ctx, conn)
	}
}

// databaseInfo describes the database behind a connection, so that the current database can be told
// apart from clones, restored backups and old primaries.
type databaseInfo struct {
	fence.ConnectedDatabase
	fingerprint       string // see serverFingerprintSQL; empty if the database has no owner yet
	isStandby         bool   // the server is in recovery, and therefore read-only
	ownerClusterID    string // empty if the database has no tables yet
	ownershipReleased bool   // the owning cluster shut down cleanly; see ReleaseQueues
}

// databaseOwnerSQL reads the ID of the cluster that owns the database, and the database's fencing
// epoch (see Fencer.Claim). The third column is false if PostgreSQL has restarted or a dump has
// been restored since the epoch was written.
const databaseOwnerSQL = "/* read_owner */ SELECT cluster_id, epoch, epoch_written_by = " +
	serverFingerprintSQL + ", released, " + serverFingerprintSQL + " FROM cluster_owner"

// serverFingerprintSQL combines the server's start time with the OID of the messages table. The
// value changes when the server restarts or a dump is restored.
const serverFingerprintSQL = `concat(pg_postmaster_start_time(), ' ', to_regclass('messages')::oid)`

// databaseIDSQL identifies a copy of the database by system identifier, timeline and database OID.
// Promoting a standby changes the timeline, and restoring a dump changes the OID. On a standby, the
// query returns no row.
//
// Some managed PostgreSQL services deny access to the functions that the query calls. On those
// services, only the fencing epoch stored in each copy tells the copies apart.
const databaseIDSQL = `/* identify_database */ SELECT concat_ws('/', system_identifier,
		left(pg_walfile_name(pg_current_wal_lsn()), 8),
		(SELECT oid FROM pg_database WHERE datname = current_database()))
	FROM pg_control_system() WHERE NOT pg_is_in_recovery()`

// writeEpochSQL does nothing while an earlier epoch is still being committed. Otherwise abandoned
// statements would pile up behind a slow commit.
const writeEpochSQL = `/* write_epoch */ UPDATE cluster_owner
	SET epoch = $1, epoch_written_by = ` + serverFingerprintSQL + `
	WHERE singleton = (SELECT singleton FROM cluster_owner WHERE epoch < $1 FOR UPDATE SKIP LOCKED)
		AND ` + durableCommitSQL

func (db *database) inspectDatabase(ctx context.Context, conn *pgconn.PgConn) (info databaseInfo, err error) {
	info.Address, info.SafeToDeliver = conn.Conn().RemoteAddr().String(), true
	result := conn.ExecParams(ctx, databaseOwnerSQL, nil, nil, nil, nil).Read()
	switch {
	// The error is undefined_table, so the schema has not been created yet.
	case sqlState(result.Err) == "42P01":
	case result.Err != nil:
		return info, result.Err
	case len(result.Rows) > 0:
		columnIsTrue := func(column int) bool { return string(result.Rows[0][column]) == "t" }
		info.ownerClusterID, info.fingerprint = string(result.Rows[0][0]), string(result.Rows[0][4])
		info.SafeToDeliver, info.ownershipReleased = columnIsTrue(2), columnIsTrue(3)
		if info.ownerClusterID == db.clusterID {
			// Parsing cannot fail, because the column is an integer that is never negative.
			info.Epoch, _ = strconv.ParseUint(string(result.Rows[0][1]), 10, 64)
		}
	}

	result = conn.ExecParams(ctx, databaseIDSQL, nil, nil, nil, nil).Read()
	switch c := sqlState(result.Err); {
	case result.Err != nil && (c == "" || isTransientSQLState(c)):
		return info, result.Err
	case result.Err == nil && len(result.Rows) == 0:
		info.isStandby = true
	case result.Err == nil:
		info.ID = string(result.Rows[0][0])
	}
	return info, nil
}

// isTransientSQLState reports whether a SQLSTATE code means that the server lacks resources (class
// 53) or was interrupted (class 57). In both cases a retry may succeed.
func isTransientSQLState(code string) bool {
	return strings.HasPrefix(code, "53") || strings.HasPrefix(code, "57")
}

// checkDatabaseNotStale returns an error if conn reaches a stale database, such as a clone or a
// former primary. The check uses only this node's view of the fencing state, and does not contact
// other nodes.
func (db *database) checkDatabaseNotStale(ctx context.Context, conn *pgconn.PgConn) error {
	if db.cfg.Fencer == nil {
		return nil
	}
	state := db.cfg.Fencer.State() // must be read first; see checkEpoch
	info, err := db.inspectDatabase(ctx, conn)
	if err != nil || info.isStandby || state.MayBeCurrentDatabase(info.ConnectedDatabase) {
		return err
	}
	// Only the health check can tell a stale copy from a standby that has just been promoted.
	return fence.ErrEpochUnconfirmed
}

// epochTracker ensures that this process uses only the cluster's current database, and never a
// stale copy such as an old primary. The tracker regularly obtains a new epoch (an increasing
// number) from the Fencer and writes the epoch to the database. A stale copy can then be recognized
// by its lower epoch.
type epochTracker struct {
	*ownershipManager
	// The last epoch that the cluster issued to this process, or 0.
	epoch uint64
	// The last check has found that the database is the current one, and that it lacks that epoch.
	isEpochUnwritten bool
	// The fingerprint of the server that passed the last check, or "" after a failure.
	acceptedServer string
	// The epoch that the last check read, and the fingerprint of the server that had it.
	storedEpoch uint64
	storedOn    string
	// How long that epoch has stood still between checks that the cluster confirmed. At other times,
	// no epochs may have been issued. On a healthy database, it is at most about one interval.
	timeWithoutCommit time.Duration
	// When a confirmed check last found the epoch overdue.
	slowCommitSeenAt time.Time
	// The fence.OwnershipClaim.ConnectionID of the connection that was checked last; never 0.
	connectionID uint64
	// The value of fence.State.LastClaimMillis that this process last saw.
	lastSeenClaimTimeMillis uint64
	// When this process first saw that value, or, for a claim of its own, when it sent the claim.
	lastClaimSeenAt time.Time
	databaseID      string // the ID of the cluster's current database
}

const (
	epochPollInterval = 100 * time.Millisecond
	// epochWaitTimeout is how long to wait for another node to write a newly issued epoch.
	epochWaitTimeout = 2 * time.Second
	// minRenewalAge is how old the last claim must be for a health check to renew it. It is less than
	// the interval between checks, or a check that is slightly early would skip the renewal.
	minRenewalAge = failover.HeartbeatInterval / 2
)

// checkNewConn verifies that a new connection reaches the database that the cluster currently uses.
// It returns an error if the connection reaches another copy of the database, such as a clone.
//
// Copies are told apart by the fencing epoch, a number that the cluster issues and writes to the
// database. When several nodes start at once on a new database, one node writes the first epoch,
// and the others wait here until it has done so.
func (t *epochTracker) checkNewConn(ctx context.Context, conn *pgconn.PgConn) error {
	if t.acceptedServer != "" { // the monitor has closed a working connection
		info, err := t.inspectDatabase(ctx, conn)
		if err != nil {
			return err
		}
		if info.fingerprint == t.acceptedServer {
			return t.recheckConn(ctx, conn)
		}
		t.forgetServer()
	}
	// Forget the fencing epoch that the cluster issued to this process. The new connection may lead
	// to a different copy of the database, such as a restored backup, and the epoch must not be
	// written there.
	t.epoch, t.connectionID = 0, rand.Uint64()|1
	for deadline := time.Now().Add(epochWaitTimeout); ; {
		err := t.checkEpoch(ctx, conn, true)
		done := !errors.Is(err, fence.ErrEpochUnconfirmed) || time.Now().After(deadline)
		if done || retry.Sleep(ctx, epochPollInterval) != nil {
			return err
		}
	}
}

// forgetServer discards the results of earlier checks.
func (t *epochTracker) forgetServer() {
	t.acceptedServer = ""
	t.confirmedAt.Store(nil)
	t.confirmedWhileSlowAt.Store(nil)
}

// isEpochOverdue reports whether the cluster is issuing epochs that the database fails to commit in
// time.
func (t *epochTracker) isEpochOverdue() bool {
	return t.confirmedAt.Load() != nil && t.timeWithoutCommit >= healthCheckTimeout
}

// recordProgress records the result of a successful check that began at now.
func (t *epochTracker) recordProgress(info databaseInfo, now time.Time, isConfirmed bool) {
	if previous := t.confirmedAt.Load(); previous != nil && isConfirmed {
		t.timeWithoutCommit += min(now.Sub(*previous), healthCheckTimeout)
	}
	if info.fingerprint != t.storedOn {
		t.slowCommitSeenAt = time.Time{}
	}
	if info.Epoch != t.storedEpoch || info.fingerprint != t.storedOn {
		t.storedEpoch, t.storedOn, t.timeWithoutCommit = info.Epoch, info.fingerprint, 0
	}
	if !isConfirmed {
		t.confirmedAt.Store(nil)
		return
	}
	t.confirmedAt.Store(&now)
	if t.isEpochOverdue() {
		t.slowCommitSeenAt = now
	}
	if now.Sub(t.slowCommitSeenAt) < failover.Target {
		t.confirmedWhileSlowAt.Store(&now)
	} else {
		t.confirmedWhileSlowAt.Store(nil)
	}
}

// isClusterDatabase reports whether the connected database has the same ID and address as the
// cluster's current database. This check is needed just after a failover, when the old and the new
// primary still have the same epoch.
func (info *databaseInfo) isClusterDatabase(state fence.State) bool {
	return info.ID != "" && info.ID == state.DatabaseID && info.Address == state.DatabaseAddress
}

// recheckConn returns an error if the database behind an existing connection is no longer the
// cluster's current database.
func (t *epochTracker) recheckConn(ctx context.Context, conn *pgconn.PgConn) error {
	ctx, cancel := context.WithTimeout(ctx, healthCheckTimeout)
	defer cancel()
	return t.checkEpoch(ctx, conn, false)
}

// checkEpoch verifies that conn reaches the cluster's current database, rather than a clone, a
// restored backup or an old primary. If the cluster has issued a new fencing epoch (the number that
// tells such copies apart), checkEpoch sets isEpochUnwritten. The caller must then call writeEpoch,
// even if it has failed otherwise, because an epoch that is not written blocks all renewals.
//
// checkEpoch asks the cluster to approve the database (Fencer.Claim) in each of these cases:
//
//   - The connection is new.
//   - According to this node's copy of the fencing state, the database is not the current one.
//   - No other node has asked since the previous check. Normally, one node thus does all renewals.
//   - The previous check is too long ago, or got no confirmation. Another node's claim may then be
//     so old that its lease has expired.
//
// If Claim fails because the cluster has no leader, the node keeps using the database that it knows
// to be current. The node also keeps using a database that lacks only the latest epoch, because
// another node may be about to write that epoch.
func (t *epochTracker) checkEpoch(ctx context.Context, conn *pgconn.PgConn, isNewConn bool) error {
	if t.cfg.Fencer == nil {
		return nil
	}
	t.isEpochUnwritten = false

	// Read the state before the database. In the other order, a pause between the two reads would
	// let other nodes confirm a later epoch, and the current database would look stale.
	state := t.cfg.Fencer.State()
	dbInfo, err := t.inspectDatabase(ctx, conn)
	ownedByOtherCluster := dbInfo.ownerClusterID != "" && dbInfo.ownerClusterID != t.clusterID
	forceAdoption := t.forceDatabaseTakeover.Load()
	if err != nil || dbInfo.isStandby || (ownedByOtherCluster && !forceAdoption) {
		return err
	}

	now := time.Now()
	_, wasConfirmed := t.lastConfirmation()
	isConfirmed := true // unless this node has to ask
	mayBeCurrent := state.MayBeCurrentDatabase(dbInfo.ConnectedDatabase)
	switch {
	case mayBeCurrent && dbInfo.ownerClusterID == t.clusterID &&
		state.LastConnectionID == t.connectionID && dbInfo.Epoch < state.Epoch:
		// The last claim was accepted, even if it timed out. No node can renew the lease until
		// the database has that claim's epoch.
		t.epoch = state.Epoch
	case state.LastClaimMillis != t.lastSeenClaimTimeMillis:
		t.lastSeenClaimTimeMillis, t.lastClaimSeenAt = state.LastClaimMillis, now
	}

	if isNewConn || !mayBeCurrent || !wasConfirmed || now.Sub(t.lastClaimSeenAt) >= minRenewalAge {
		dbInfo.SafeToDeliver = dbInfo.SafeToDeliver || (ownedByOtherCluster && dbInfo.ownershipReleased)
		claim := fence.OwnershipClaim{
			ConnectedDatabase:   dbInfo.ConnectedDatabase,
			OwnedByOtherCluster: ownedByOtherCluster,
			ForceTakeover:       forceAdoption,
			DatabaseName:        t.connConfig.Load().Database,
			At:                  now.UTC().Truncate(time.Millisecond),
			LeaseMillis:         uint64(failover.DatabaseLease.Milliseconds()),
			ConnectionID:        t.connectionID,
		}
		if forceAdoption {
			if claim.StopPosition, err = t.readStopPosition(ctx, conn); err != nil {
				return err
			}
		}
		if !mayBeCurrent {
			if err := t.checkCurrentDatabaseIsGone(ctx, state, claim); err != nil {
				return nameEmptySchema(ctx, conn, dbInfo, err)
			}
		}

		epoch, err := t.cfg.Fencer.Claim(ctx, claim)
		// ErrEpochUnconfirmed also means that the lease is held, and not by a later copy.
		isConfirmed = err == nil || errors.Is(err, fence.ErrEpochUnconfirmed)
		switch {
		case err == nil:
			t.epoch, state = epoch, t.cfg.Fencer.State()
			t.lastSeenClaimTimeMillis, t.lastClaimSeenAt = state.LastClaimMillis, now
		case !mayBeCurrent && !isFencingError(err):
			return fmt.Errorf("%w: %w", errWaitingForCluster, err)
		case !mayBeCurrent:
			// Evaluate the claim as if the current database had been unused for long.
			if _, rejection := state.EvaluateOwnershipClaim(math.MaxUint64, claim); rejection == "" &&
				!errors.Is(err, fence.ErrEpochUnconfirmed) && dbInfo.Epoch > 0 {
				return fmt.Errorf("%w on %s", errFailoverPending, state.DatabaseAddress)
			}
			return nameEmptySchema(ctx, conn, dbInfo, err)
		case errors.Is(err, fence.ErrEpochUnconfirmed) && dbInfo.SafeToDeliver && dbInfo.Epoch > 0 &&
			dbInfo.isClusterDatabase(state):
			// The database lacks the latest epoch, and that epoch may never be written. Use the
			// database anyway. It runs on the server that the cluster currently uses, and that
			// server has not restarted since the previous epoch was written. The database therefore
			// cannot be a clone or a restored backup.
		case isNewConn && errors.As(err, new(fence.ClaimRejection)):
			// The cluster rejected the claim. According to this node's copy of the fencing state,
			// however, the connected database may be the current database rather than a stale copy.
			// Return a temporary error instead of the rejection.
			return fence.ErrEpochUnconfirmed
		}
	}

	if forceAdoption && !ownedByOtherCluster {
		t.forceDatabaseTakeover.Store(false)
	}
	t.setDeliveryPaused(state.DeliveryPaused,
		sink.DeliveryPause{Since: state.PausedAt, CoversWALs: state.PauseCoversWALs, Accounts: state.PausedAccounts})
	if pool := t.pool.Load(); pool != nil && state.DatabaseID != t.databaseID {
		// The cluster has switched to another database, but the pool may still hold connections to
		// the previous database.
		pool.Reset()
	}

	t.databaseID = state.DatabaseID
	t.acceptedServer = dbInfo.fingerprint
	t.isEpochUnwritten = dbInfo.ownerClusterID == t.clusterID && dbInfo.Epoch < t.epoch
	t.recordProgress(dbInfo, now, isConfirmed)
	return nil
}

// nameEmptySchema adds to the rejection of an empty database where this node has looked. The
// cluster's tables may be in the same database, because the default schema depends on the role.
func nameEmptySchema(
	ctx context.Context, conn *pgconn.PgConn, info databaseInfo, rejection error,
) error {
	if info.ownerClusterID != "" {
		return rejection
	}

	const sql = "/* read_schema */ SELECT coalesce(current_schema(), '(none)'), current_user"
	result := conn.ExecParams(ctx, sql, nil, nil, nil, nil).Read()
	if result.Err != nil {
		return rejection
	}

	row := result.Rows[0]
	return &emptySchemaError{rejection: rejection, schema: string(row[0]), role: string(row[1])}
}

// checkCurrentDatabaseIsGone rejects a claim on another copy of the database if the current
// database is still running. The cluster knows only that no node uses the current database, which
// is also the case after database.url was changed on every node. Any failure of the probe counts as
// a lost database, so that an inconclusive probe never prevents a failover.
func (t *epochTracker) checkCurrentDatabaseIsGone(
	ctx context.Context, state fence.State, claim fence.OwnershipClaim,
) error {
	// Evaluate the claim as if the current database had just been used.
	_, rejection := state.EvaluateOwnershipClaim(state.LastClaimMillis, claim)
	if rejection == "" {
		return nil
	}
	if running, _ := t.isCurrentDatabaseRunning(ctx, state, failoverProbeTimeout); running {
		return rejection
	}
	return nil
}

// writeEpoch writes to the database the fencing epoch that the cluster issued to this process. It
// does nothing if no epoch has been issued.
func (t *epochTracker) writeEpoch(ctx context.Context, conn *pgconn.PgConn) error {
	if t.epoch == 0 {
		return nil
	}
	t.isEpochUnwritten = false
	epoch := strconv.AppendUint(nil, t.epoch, 10)
	return conn.ExecParams(ctx, writeEpochSQL, [][]byte{epoch}, nil, nil, nil).Read().Err
}

// setDeliveryPaused pauses or resumes delivery from the queues of this process.
func (o *ownershipManager) setDeliveryPaused(paused bool, pause sink.DeliveryPause) {
	o.heartbeatMu.Lock()
	defer o.heartbeatMu.Unlock()
	newOwnership := *o.queueOwnership.Load()
	if newOwnership.DeliveryPaused == paused && (!paused || reflect.DeepEqual(newOwnership.Pause, pause)) {
		return
	}
	newOwnership.DeliveryPaused, newOwnership.Pause = paused, pause
	o.queueOwnership.Store(&newOwnership)
	if !paused {
		o.requestRescan()
	}
}

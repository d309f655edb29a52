package postgres

import (
	"context"
	"errors"
	"strconv"
	"strings"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"forebay/raftstate/fence"
	"forebay/sink/retry"
)

// Fencer is what a group of appliances knows of its database: see package history.
type Fencer interface {
	// State returns what this node knows. It does not block.
	State() fence.State
	// Claim asks the group whether a copy may be used. If it may, the mark must be written there. The
	// error is a fence.Rejection if it may not. After any other error it is not known.
	Claim(ctx context.Context, c fence.Claim) (epoch uint64, err error)
}

// addConnectCheck has a pool keep only connections that pass a check. If the URL names several hosts, the
// next one is tried.
func addConnectCheck(c *pgconn.Config, check pgconn.ValidateConnectFunc) {
	previous := c.ValidateConnect // that of target_session_attrs
	c.ValidateConnect = func(ctx context.Context, conn *pgconn.PgConn) error {
		if previous != nil {
			if err := previous(ctx, conn); err != nil {
				return err
			}
		}
		return check(ctx, conn)
	}
}

// databaseInfo is what a server says of the copy of the database that it has.
type databaseInfo struct {
	fence.Database
	standby        bool   // nobody can write there
	ownerClusterID string // empty if the database has no tables yet
	released       bool   // see owner.hold
}

// ownerInfoSQL reads what the appliance has written there. The server has run since the mark was
// written if that notes its start.
const ownerInfoSQL = "/* read_owner */ SELECT cluster_id, epoch, epoch_written_by = " + incarnationSQL + ", released FROM cluster_owner"

// incarnationSQL is the start of the server, and the table messages: another one if a dump was
// restored meanwhile.
const incarnationSQL = `concat(pg_postmaster_start_time(), ' ', to_regclass('messages')::oid)`

// databaseIDSQL names the copy: a standby that is promoted has another timeline from then on, and a dump
// that is restored makes another database. Some managed servers refuse to say it. Then only the
// marks tell copies apart. A standby has no answer.
const databaseIDSQL = `/* identify_database */ SELECT concat_ws('/', system_identifier,
		left(pg_walfile_name(pg_current_wal_lsn()), 8),
		(SELECT oid FROM pg_database WHERE datname = current_database()))
	FROM pg_control_system() WHERE NOT pg_is_in_recovery()`

const writeEpochSQL = "/* write_epoch */ UPDATE cluster_owner SET epoch = $1, epoch_written_by = " + incarnationSQL +
	" WHERE epoch < $1"

func (db *database) inspectDatabase(ctx context.Context, conn *pgconn.PgConn) (info databaseInfo, err error) {
	info.Address, info.NotFromBackup = conn.Conn().RemoteAddr().String(), true
	result := conn.ExecParams(ctx, ownerInfoSQL, nil, nil, nil, nil).Read()
	switch {
	case sqlState(result.Err) == "42P01": // the tables are not there yet
	case result.Err != nil:
		return info, result.Err
	case len(result.Rows) > 0:
		isTrue := func(column int) bool { return string(result.Rows[0][column]) == "t" }
		info.ownerClusterID, info.NotFromBackup, info.released = string(result.Rows[0][0]), isTrue(2), isTrue(3)
		if info.ownerClusterID == db.clusterID {
			info.Epoch, _ = strconv.ParseUint(string(result.Rows[0][1]), 10, 64) // it is never negative
		}
	}
	result = conn.ExecParams(ctx, databaseIDSQL, nil, nil, nil, nil).Read()
	switch c := sqlState(result.Err); {
	case result.Err != nil && (c == "" || isTemporaryCode(c)):
		return info, result.Err
	case result.Err == nil && len(result.Rows) == 0:
		info.standby = true
	case result.Err == nil:
		info.ID = string(result.Rows[0][0])
	}
	return info, nil
}

// isTemporaryCode reports whether a server is short of something, or was interrupted: it may answer the next
// time.
func isTemporaryCode(code string) bool {
	return strings.HasPrefix(code, "53") || strings.HasPrefix(code, "57")
}

// checkIsCurrent refuses connections to other copies of the database than the one that the group
// follows.
func (db *database) checkIsCurrent(ctx context.Context, conn *pgconn.PgConn) error {
	if db.cfg.Fencer == nil {
		return nil
	}
	info, err := db.inspectDatabase(ctx, conn)
	state := db.cfg.Fencer.State()
	if err != nil || info.standby || state.MayBeCurrent(info.Database) {
		return err
	}
	return fence.Rejection("the cluster follows another copy of the database, on " + state.Address)
}

// epochTracker keeps this process to the copy of the database that its group follows.
type epochTracker struct {
	*queueOwner
	epoch          uint64    // that the group has given this process, to be written
	lastUsedAt     uint64    // fence.State.At, as last seen
	lastUsedSeenAt time.Time // when it was first seen so
	databaseID     string    // of the copy that is followed
}

const (
	epochPollInterval = 100 * time.Millisecond
	epochWaitTimeout  = 2 * time.Second // for a mark that another node has just got, and may still write
)

// checkNewConn returns an error if a new connection leads to a copy that the group does not follow. Nodes
// that start together on a new database wait until the first one has written its mark.
func (t *epochTracker) checkNewConn(ctx context.Context, conn *pgconn.PgConn) error {
	t.epoch = 0 // it belongs where the last connection led
	for deadline := time.Now().Add(epochWaitTimeout); ; {
		err := t.checkEpoch(ctx, conn, true)
		done := !errors.Is(err, fence.ErrEpochUnconfirmed) || time.Now().After(deadline)
		if done || retry.Wait(ctx, epochPollInterval) != nil {
			return err
		}
	}
}

// isSameServer reports whether the copy has the identity and the address of the one that the cluster
// uses. Just after a failover, marks alone do not tell the old primary from the new one.
func (info *databaseInfo) isSameServer(state fence.State) bool {
	return info.ID != "" && info.ID == state.DatabaseID && info.Address == state.Address
}

// recheckConn returns an error if a connection no longer leads to the copy that the group follows.
func (t *epochTracker) recheckConn(ctx context.Context, conn *pgconn.PgConn) error {
	return t.checkEpoch(ctx, conn, false)
}

// checkEpoch asks the group about each new connection, and every few seconds, unless another node has
// just done so. If there is no leader, a node goes on with the copy that it knows. It also does so
// if the last mark is missing there: it may be on its way.
func (t *epochTracker) checkEpoch(ctx context.Context, conn *pgconn.PgConn, isNewConn bool) error {
	if t.cfg.Fencer == nil {
		return nil
	}
	info, err := t.inspectDatabase(ctx, conn)
	otherCluster, forced := info.ownerClusterID != "" && info.ownerClusterID != t.clusterID, t.forceAdopt.Load()
	released := info.released && !t.adoptionRejected // see hold
	if err != nil || info.standby || otherCluster && !forced && !released {
		return err
	}
	state := t.cfg.Fencer.State()
	if state.LastUsedAt != t.lastUsedAt {
		t.lastUsedAt, t.lastUsedSeenAt = state.LastUsedAt, time.Now()
	}
	mayBeCurrent := state.MayBeCurrent(info.Database)
	if isNewConn || !mayBeCurrent || time.Since(t.lastUsedSeenAt) >= fence.RenewInterval {
		info.NotFromBackup = info.NotFromBackup || otherCluster && info.released
		claim := fence.Claim{Database: info.Database, FromOtherCluster: otherCluster, Forced: forced}
		epoch, err := t.cfg.Fencer.Claim(ctx, claim)
		switch {
		case err == nil:
			t.epoch, state = epoch, t.cfg.Fencer.State()
		case !mayBeCurrent:
			return err
		case errors.Is(err, fence.ErrEpochUnconfirmed) && info.NotFromBackup && info.Epoch > 0 && info.isSameServer(state):
			// The last mark may never be written. This is the server that the cluster uses, and it has
			// run since it got the previous mark, so it is no clone or backup.
		case isNewConn && errors.As(err, new(fence.Rejection)):
			return fence.ErrEpochUnconfirmed // as far as this node knows, the cluster follows this copy
		}
	}
	if forced && !otherCluster {
		t.forceAdopt.Store(false)
	}
	t.setPaused(state.Paused)
	if pool := t.pool.Load(); pool != nil && state.DatabaseID != t.databaseID {
		pool.Reset() // its connections may lead to the copy that was followed before
	}
	t.databaseID = state.DatabaseID
	if info.ownerClusterID != t.clusterID || info.Epoch >= t.epoch {
		return nil
	}
	return t.writeEpoch(ctx, conn)
}

// writeEpoch writes the mark that the group has given this process, if it has.
func (t *epochTracker) writeEpoch(ctx context.Context, conn *pgconn.PgConn) error {
	if t.epoch == 0 {
		return nil
	}
	epoch := strconv.AppendUint(nil, t.epoch, 10)
	return conn.ExecParams(ctx, writeEpochSQL, [][]byte{epoch}, nil, nil, nil).Read().Err
}

// setPaused stops or begins to send what is in the queues.
func (o *queueOwner) setPaused(paused bool) {
	o.heartbeatMu.Lock()
	defer o.heartbeatMu.Unlock()
	next := *o.ownership.Load()
	if next.Paused == paused {
		return
	}
	next.Paused = paused
	o.ownership.Store(&next)
	if due := o.cfg.Hooks.OnDue; due != nil && !paused {
		due(0)
	}
}

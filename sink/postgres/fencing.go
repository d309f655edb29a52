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

// History is what a group of appliances knows of its database: see package history.
type History interface {
	// State returns what this node knows. It does not block.
	State() fence.State
	// Claim asks the group whether a copy may be used. If it may, the mark must be written there. The
	// error is a fence.Rejection if it may not. After any other error it is not known.
	Claim(ctx context.Context, c fence.Claim) (mark uint64, err error)
}

// validate has a pool keep only connections that pass a check. If the URL names several hosts, the
// next one is tried.
func validate(c *pgconn.Config, check pgconn.ValidateConnectFunc) {
	before := c.ValidateConnect // that of target_session_attrs
	c.ValidateConnect = func(ctx context.Context, conn *pgconn.PgConn) error {
		if before != nil {
			if err := before(ctx, conn); err != nil {
				return err
			}
		}
		return check(ctx, conn)
	}
}

// found is what a server says of the copy of the database that it has.
type found struct {
	fence.Database
	standby  bool   // nobody can write there
	holder   string // empty if the database has no tables yet
	released bool   // see owner.hold
}

// foundSQL reads what the appliance has written there. The server has run since the mark was
// written if that notes its start.
const foundSQL = "/* read_owner */ SELECT cluster_id, epoch, epoch_written_by = " + bornSQL + ", released FROM cluster_owner"

// bornSQL is the start of the server, and the table messages: another one if a dump was
// restored meanwhile.
const bornSQL = `concat(pg_postmaster_start_time(), ' ', to_regclass('messages')::oid)`

// copySQL names the copy: a standby that is promoted has another timeline from then on, and a dump
// that is restored makes another database. Some managed servers refuse to say it. Then only the
// marks tell copies apart. A standby has no answer.
const copySQL = `/* identify_database */ SELECT concat_ws('/', system_identifier,
		left(pg_walfile_name(pg_current_wal_lsn()), 8),
		(SELECT oid FROM pg_database WHERE datname = current_database()))
	FROM pg_control_system() WHERE NOT pg_is_in_recovery()`

const markSQL = "/* write_epoch */ UPDATE cluster_owner SET epoch = $1, epoch_written_by = " + bornSQL +
	" WHERE epoch < $1"

func (db *database) find(ctx context.Context, conn *pgconn.PgConn) (f found, err error) {
	f.Address, f.NotFromBackup = conn.Conn().RemoteAddr().String(), true
	r := conn.ExecParams(ctx, foundSQL, nil, nil, nil, nil).Read()
	switch {
	case code(r.Err) == "42P01": // the tables are not there yet
	case r.Err != nil:
		return f, r.Err
	case len(r.Rows) > 0:
		is := func(column int) bool { return string(r.Rows[0][column]) == "t" }
		f.holder, f.NotFromBackup, f.released = string(r.Rows[0][0]), is(2), is(3)
		if f.holder == db.holder {
			f.Epoch, _ = strconv.ParseUint(string(r.Rows[0][1]), 10, 64) // it is never negative
		}
	}
	r = conn.ExecParams(ctx, copySQL, nil, nil, nil, nil).Read()
	switch c := code(r.Err); {
	case r.Err != nil && (c == "" || passes(c)):
		return f, r.Err
	case r.Err == nil && len(r.Rows) == 0:
		f.standby = true
	case r.Err == nil:
		f.ID = string(r.Rows[0][0])
	}
	return f, nil
}

// passes reports whether a server is short of something, or was interrupted: it may answer the next
// time.
func passes(code string) bool {
	return strings.HasPrefix(code, "53") || strings.HasPrefix(code, "57")
}

// isFollowed refuses connections to other copies of the database than the one that the group
// follows.
func (db *database) isFollowed(ctx context.Context, conn *pgconn.PgConn) error {
	if db.cfg.History == nil {
		return nil
	}
	f, err := db.find(ctx, conn)
	known := db.cfg.History.State()
	if err != nil || f.standby || known.MayBeCurrent(f.Database) {
		return err
	}
	return fence.Rejection("the cluster follows another copy of the database, on " + known.Address)
}

// follower keeps this process to the copy of the database that its group follows.
type follower struct {
	*owner
	mark   uint64    // that the group has given this process, to be written
	used   uint64    // fence.State.At, as last seen
	since  time.Time // when it was first seen so
	copyID string    // of the copy that is followed
}

const (
	markLook = 100 * time.Millisecond
	markWait = 2 * time.Second // for a mark that another node has just got, and may still write
)

// enter returns an error if a new connection leads to a copy that the group does not follow. Nodes
// that start together on a new database wait until the first one has written its mark.
func (o *follower) enter(ctx context.Context, conn *pgconn.PgConn) error {
	o.mark = 0 // it belongs where the last connection led
	for end := time.Now().Add(markWait); ; {
		err := o.follow(ctx, conn, true)
		late := !errors.Is(err, fence.ErrEpochUnconfirmed) || time.Now().After(end)
		if late || retry.Wait(ctx, markLook) != nil {
			return err
		}
	}
}

// isServerOf reports whether the copy has the identity and the address of the one that the cluster
// uses. Just after a failover, marks alone do not tell the old primary from the new one.
func (f *found) isServerOf(known fence.State) bool {
	return f.ID != "" && f.ID == known.DatabaseID && f.Address == known.Address
}

// stay returns an error if a connection no longer leads to the copy that the group follows.
func (o *follower) stay(ctx context.Context, conn *pgconn.PgConn) error {
	return o.follow(ctx, conn, false)
}

// follow asks the group about each new connection, and every few seconds, unless another node has
// just done so. If there is no leader, a node goes on with the copy that it knows. It also does so
// if the last mark is missing there: it may be on its way.
func (o *follower) follow(ctx context.Context, conn *pgconn.PgConn, entering bool) error {
	if o.cfg.History == nil {
		return nil
	}
	f, err := o.find(ctx, conn)
	foreign, told := f.holder != "" && f.holder != o.holder, o.told.Load()
	left := f.released && !o.refused // see hold
	if err != nil || f.standby || foreign && !told && !left {
		return err
	}
	known := o.cfg.History.State()
	if known.LastUsedAt != o.used {
		o.used, o.since = known.LastUsedAt, time.Now()
	}
	follows := known.MayBeCurrent(f.Database)
	if entering || !follows || time.Since(o.since) >= fence.RenewInterval {
		f.NotFromBackup = f.NotFromBackup || foreign && f.released
		claim := fence.Claim{Database: f.Database, FromOtherCluster: foreign, Forced: told}
		mark, err := o.cfg.History.Claim(ctx, claim)
		switch {
		case err == nil:
			o.mark, known = mark, o.cfg.History.State()
		case !follows:
			return err
		case errors.Is(err, fence.ErrEpochUnconfirmed) && f.NotFromBackup && f.Epoch > 0 && f.isServerOf(known):
			// The last mark may never be written. This is the server that the cluster uses, and it has
			// run since it got the previous mark, so it is no clone or backup.
		case entering && errors.As(err, new(fence.Rejection)):
			return fence.ErrEpochUnconfirmed // as far as this node knows, the cluster follows this copy
		}
	}
	if told && !foreign {
		o.told.Store(false)
	}
	o.noteHeld(known.Paused)
	if pool := o.pool.Load(); pool != nil && known.DatabaseID != o.copyID {
		pool.Reset() // its connections may lead to the copy that was followed before
	}
	o.copyID = known.DatabaseID
	if f.holder != o.holder || f.Epoch >= o.mark {
		return nil
	}
	return o.write(ctx, conn)
}

// write writes the mark that the group has given this process, if it has.
func (o *follower) write(ctx context.Context, conn *pgconn.PgConn) error {
	if o.mark == 0 {
		return nil
	}
	mark := strconv.AppendUint(nil, o.mark, 10)
	return conn.ExecParams(ctx, markSQL, [][]byte{mark}, nil, nil, nil).Read().Err
}

// noteHeld stops or begins to send what is in the queues.
func (o *owner) noteHeld(held bool) {
	o.beating.Lock()
	defer o.beating.Unlock()
	next := *o.owned.Load()
	if next.Paused == held {
		return
	}
	next.Paused = held
	o.owned.Store(&next)
	if due := o.cfg.Hooks.OnDue; due != nil && !held {
		due(0)
	}
}

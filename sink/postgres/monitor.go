package postgres

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"forebay/sink"
	"forebay/sink/retry"
	"forebay/wal/message"
)

const (
	watchEvery  = time.Second      // between two looks at the database
	watchWithin = 2 * time.Second  // for its answer
	watchDials  = 3 * time.Second  // how long a look waits for its connection, so that a server that hangs is found soon
	dialsEnd    = 10 * time.Second // for opening that connection
)

const fullLately = time.Minute // how long an error about a full disk explains what follows

var connectBackoff = retry.Backoff{Base: 100 * time.Millisecond, Max: 5 * time.Second} // between attempts to connect

// watch makes what the database lacks, looks at it every second, and makes the owner's beats.
type watch struct {
	*database
	owner      *owner
	follower   *follower
	own        *pgxpool.Pool // of one connection, so that the watch never waits for a busy pool
	fullBefore bool          // it had no space left when it went down
	against    int           // how many looks in a row have contradicted the health
	waits      string        // what our longest statement waits for, if it takes long
}

// Run connects, makes what the database lacks, and then watches and maintains it.
func (w *watch) run(ctx context.Context) error {
	if w.cfg.AwaitURL != nil {
		w.setHealth(false, "the database's address is not known")
		if w.cfg.URL = w.cfg.AwaitURL(ctx); w.cfg.URL == "" {
			return nil
		}
	}
	if w.cfg.Holder != nil {
		w.holder = w.cfg.Holder(ctx)
	}
	var err error
	w.own, err = w.newPool(sink.Settings{MaxPoolSize: 1, ConnectionTimeout: min(w.Tuning().ConnectionTimeout, dialsEnd)},
		func(p *pgxpool.Config) { validate(&p.ConnConfig.Config, w.follower.enter) })
	if err == nil {
		defer w.own.Close()
		err = w.prepare(ctx)
	}
	if ctx.Err() != nil {
		return nil
	}
	if err == nil {
		err = w.open()
	}
	if err != nil {
		w.setHealth(false, err.Error())
		return fmt.Errorf("run PostgreSQL store: %w", err)
	}
	w.ready.Store(true)
	w.setHealth(true, "")
	w.logger.Info("database is up")
	var wg sync.WaitGroup
	wg.Go(func() { w.maintain(ctx) })
	w.loop(ctx)
	wg.Wait()
	return nil
}

// prepare connects, and makes what the database lacks. It tries again until that works, or never
// can.
func (w *watch) prepare(ctx context.Context) error {
	for n := 1; ; n++ {
		err := w.own.AcquireFunc(ctx, func(conn *pgxpool.Conn) error { return w.setUp(ctx, conn.Conn()) })
		var reason unfit
		if err == nil || errors.As(err, &reason) || ctx.Err() != nil {
			return err
		}
		w.complain(err)
		w.setDown(err)
		w.own.Reset() // the primary may be another host by then
		if retry.Wait(ctx, connectBackoff.Delay(n, rand.Uint64())) != nil {
			return nil
		}
	}
}

// setUp makes what the database lacks: tables, a holder, the partitions of the next days, and a
// queue.
func (w *watch) setUp(ctx context.Context, conn *pgx.Conn) error {
	steps := readMigrations(migrationFiles)
	applied, err := migrate(ctx, conn, steps)
	if applied > 0 {
		w.logger.Info("database migrated", "migrations", applied, "schema", len(steps))
	}
	if err == nil {
		err = w.owner.hold(ctx, conn)
	}
	if err == nil { // a store that is up knows its server
		err = w.ask(ctx, conn)
	}
	if err == nil {
		err = w.follower.write(ctx, conn.PgConn())
	}
	if err == nil {
		err = within(ctx, conn, pgx.ReadCommitted, callTimeout, w.prepareDays)
	}
	if err == nil { // this appliance may have its share in three quarters of the server's connections
		var share int32
		err = conn.QueryRow(ctx, `/* connection_limit */ SELECT ((current_setting('max_connections')::int
			- current_setting('superuser_reserved_connections')::int) * 3 / 4
			/ greatest(count(DISTINCT node), 1))::int FROM queues`).Scan(&share)
		w.connections.Store(max(share-1, 1)) // the watch has one
	}
	if err == nil && w.cfg.Node != 0 {
		err = w.owner.start(ctx, conn)
	}
	return err
}

// setDown notes that the database is down, and why. A server whose disk is full often ends, and
// then only refuses connections.
func (w *watch) setDown(err error) {
	text := explain(err)
	if w.fullBefore && code(err) != codeDiskFull {
		text = diskFull + " (now: " + describe(err) + ")"
	}
	w.setHealth(false, text)
}

// askSQL asks all that the watch wants to know. Its last column is watch.waits.
const askSQL = `SELECT current_setting('transaction_read_only') = 'on', has_table_privilege('messages', 'INSERT'),
	clock_timestamp(), $1 = '' OR EXISTS (SELECT FROM cluster_owner WHERE cluster_id = $1),
	concat_ws(', ', CASE current_setting('fsync') WHEN 'off' THEN 'fsync = off' END,
		CASE current_setting('full_page_writes') WHEN 'off' THEN 'full_page_writes = off' END),
	concat(pg_postmaster_start_time(), ' ', 'messages'::regclass::oid),
	coalesce((SELECT concat_ws(' ', 'A statement waits for', coalesce(wait_event_type || ' ' || wait_event, 'the processor'),
			'of process ' || nullif(array_to_string(pg_blocking_pids(pid), ', '), '')) || '.'
		FROM pg_stat_activity WHERE state = 'active' AND application_name = current_setting('application_name')
			AND datname = current_database() AND query_start < now() - interval '1 s' ORDER BY query_start LIMIT 1), '')`

func (w *watch) loop(ctx context.Context) {
	tick := time.NewTicker(watchEvery)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		case <-w.kick:
		}
		began := time.Now()
		err := w.look(ctx)
		if ctx.Err() != nil {
			return
		}
		unanswered := err != nil && code(err) == "" && !refused(err) || serverFull(err)
		if unanswered && w.succeeded.Load() >= began.UnixNano() {
			continue // another call has got through since: the database is not down
		}
		w.step(err)
	}
}

// step changes the health after a look at the database, if the look before it said the same.
func (w *watch) step(err error) {
	up := w.Health().Up
	w.against++
	if up == (err == nil) {
		w.against = 0
	}
	switch {
	case w.against < 2:
		if !up && err != nil {
			w.setDown(err) // the reason may have changed
		} else if up && err == nil {
			w.setHealth(true, w.waits)
		}
		return
	case err != nil:
		w.fullBefore = time.Since(time.Unix(0, w.full.Load())) < fullLately
		w.setDown(err)
		w.logger.Warn("database is down", "error", describe(err), "remediation", remedy(err))
	default:
		w.pool.Load().Reset() // its connections are from before
		w.connecting.succeeded()
		w.setHealth(true, "")
		w.logger.Info("database is up again")
	}
	w.against = 0
}

var (
	errReadOnly = &pgconn.PgError{Severity: "ERROR", Code: "25006", Message: "the database is read-only"}
	errTaken    = errors.New("the database was taken by another appliance")
	errNoInsert = &pgconn.PgError{Severity: "ERROR", Code: "42501", Message: "permission denied for table messages"}
)

// look asks whether the database takes messages, and makes the owner's beat if that is due. If
// somebody has dropped the database and created it again, it gets its tables.
func (w *watch) look(ctx context.Context) error {
	dialing, connected := context.WithTimeout(ctx, watchDials)
	defer connected()
	acquired, err := w.own.Acquire(dialing)
	if err != nil {
		return err
	}
	defer acquired.Release()
	conn := acquired.Conn()
	err = w.ask(ctx, conn)
	gone := code(err) == "42P01" || errors.Is(err, errTaken)
	if err == nil || gone {
		if err = w.followed(ctx, conn); err == nil && gone {
			err = w.setUp(ctx, conn)
		}
	}
	if refused(err) {
		w.ready.Store(false)
		w.pool.Load().Reset()
	} else if err == nil {
		w.ready.Store(true)
	}
	if err == nil && w.cfg.Node != 0 {
		err = w.owner.step(ctx, conn)
	}
	if err != nil {
		conn.Close(dialing) // the primary may be another host by now
	}
	return err
}

func (w *watch) followed(ctx context.Context, conn *pgx.Conn) error {
	ctx, cancel := context.WithTimeout(ctx, watchWithin)
	defer cancel()
	return w.follower.stay(ctx, conn.PgConn())
}

// ask returns an error if the database can't take messages: it is a standby, has lost the table or
// the right to write there, or belongs to somebody else by now.
func (w *watch) ask(ctx context.Context, conn *pgx.Conn) error {
	ctx, cancel := context.WithTimeout(ctx, watchWithin)
	defer cancel()
	var readOnly, mayInsert, held bool
	var clock time.Time
	h, asked := w.Health(), time.Now()
	before := h.ServerID
	err := conn.QueryRow(ctx, askSQL, w.holder).Scan(&readOnly, &mayInsert, &clock, &held, &h.UnsafeSettings, &h.ServerID, &w.waits)
	switch {
	case err != nil:
		return err
	case readOnly:
		return errReadOnly
	case !mayInsert:
		return errNoInsert
	case !held:
		return errTaken
	}
	h.ClockSkew = message.ClockSkew(clock, asked, time.Now())
	w.health.Store(&h)
	if before != "" && h.ServerID != before {
		w.owner.lookAgain() // a server that lagged behind has deliveries again that were over
	}
	return nil
}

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
	healthCheckInterval       = time.Second      // between two looks at the database
	healthCheckTimeout        = 2 * time.Second  // for its answer
	healthCheckAcquireTimeout = 3 * time.Second  // how long a look waits for its connection, so that a server that hangs is found soon
	healthCheckDialTimeout    = 10 * time.Second // for opening that connection
)

const diskFullWindow = time.Minute // how long an error about a full disk explains what follows

var connectBackoff = retry.Backoff{Base: 100 * time.Millisecond, Max: 5 * time.Second} // between attempts to connect

// healthMonitor makes what the database lacks, looks at it every second, and makes the owner's beats.
type healthMonitor struct {
	*database
	owner          *queueOwner
	epochs         *epochTracker
	monitorPool    *pgxpool.Pool // of one connection, so that the watch never waits for a busy pool
	wasDiskFull    bool          // it had no space left when it went down
	contraryChecks int           // how many looks in a row have contradicted the health
	waitDetail     string        // what our longest statement waits for, if it takes long
}

// Run connects, makes what the database lacks, and then watches and maintains it.
func (m *healthMonitor) run(ctx context.Context) error {
	if m.cfg.WaitForURL != nil {
		m.setHealth(false, "the database's address is not known")
		if m.cfg.URL = m.cfg.WaitForURL(ctx); m.cfg.URL == "" {
			return nil
		}
	}
	if m.cfg.WaitForClusterID != nil {
		m.clusterID = m.cfg.WaitForClusterID(ctx)
	}
	var err error
	m.monitorPool, err = m.newPool(sink.Settings{MaxPoolSize: 1, ConnectionTimeout: min(m.Settings().ConnectionTimeout, healthCheckDialTimeout)},
		func(p *pgxpool.Config) { addConnectCheck(&p.ConnConfig.Config, m.epochs.checkNewConn) })
	if err == nil {
		defer m.monitorPool.Close()
		err = m.setUpWithRetry(ctx)
	}
	if ctx.Err() != nil {
		return nil
	}
	if err == nil {
		err = m.openPool()
	}
	if err != nil {
		m.setHealth(false, err.Error())
		return fmt.Errorf("run PostgreSQL store: %w", err)
	}
	m.ready.Store(true)
	m.setHealth(true, "")
	m.logger.Info("database is up")
	var wg sync.WaitGroup
	wg.Go(func() { m.runMaintenance(ctx) })
	m.runHealthChecks(ctx)
	wg.Wait()
	return nil
}

// setUpWithRetry connects, and makes what the database lacks. It tries again until that works, or never
// can.
func (m *healthMonitor) setUpWithRetry(ctx context.Context) error {
	for n := 1; ; n++ {
		err := m.monitorPool.AcquireFunc(ctx, func(conn *pgxpool.Conn) error { return m.setUpDatabase(ctx, conn.Conn()) })
		var incompatible incompatibleError
		if err == nil || errors.As(err, &incompatible) || ctx.Err() != nil {
			return err
		}
		m.logErrorThrottled(err)
		m.setDown(err)
		m.monitorPool.Reset() // the primary may be another host by then
		if retry.Wait(ctx, connectBackoff.Delay(n, rand.Uint64())) != nil {
			return nil
		}
	}
}

// setUpDatabase makes what the database lacks: tables, a holder, the partitions of the next days, and a
// queue.
func (m *healthMonitor) setUpDatabase(ctx context.Context, conn *pgx.Conn) error {
	steps := readMigrations(migrationFiles)
	applied, err := migrate(ctx, conn, steps)
	if applied > 0 {
		m.logger.Info("database migrated", "migrations", applied, "schema", len(steps))
	}
	if err == nil {
		err = m.owner.claimOwnership(ctx, conn)
	}
	if err == nil { // a store that is up knows its server
		err = m.queryHealth(ctx, conn)
	}
	if err == nil {
		err = m.epochs.writeEpoch(ctx, conn.PgConn())
	}
	if err == nil {
		err = inTransaction(ctx, conn, pgx.ReadCommitted, txTimeout, m.createUpcomingPartitions)
	}
	if err == nil { // this appliance may have its share in three quarters of the server's connections
		var fairShare int32
		err = conn.QueryRow(ctx, `/* connection_limit */ SELECT ((current_setting('max_connections')::int
			- current_setting('superuser_reserved_connections')::int) * 3 / 4
			/ greatest(count(DISTINCT node), 1))::int FROM queues`).Scan(&fairShare)
		m.maxConns.Store(max(fairShare-1, 1)) // the watch has one
	}
	if err == nil && m.cfg.Node != 0 {
		err = m.owner.reclaimQueues(ctx, conn)
	}
	return err
}

// setDown notes that the database is down, and why. A server whose disk is full often ends, and
// then only refuses connections.
func (m *healthMonitor) setDown(err error) {
	text := describeWithRemedy(err)
	if m.wasDiskFull && sqlState(err) != codeDiskFull {
		text = diskFullRemedy + " (now: " + describeError(err) + ")"
	}
	m.setHealth(false, text)
}

// healthCheckSQL asks all that the watch wants to know. Its last column is watch.waits.
const healthCheckSQL = `SELECT current_setting('transaction_read_only') = 'on', has_table_privilege('messages', 'INSERT'),
	clock_timestamp(), $1 = '' OR EXISTS (SELECT FROM cluster_owner WHERE cluster_id = $1),
	concat_ws(', ', CASE current_setting('fsync') WHEN 'off' THEN 'fsync = off' END,
		CASE current_setting('full_page_writes') WHEN 'off' THEN 'full_page_writes = off' END),
	concat(pg_postmaster_start_time(), ' ', 'messages'::regclass::oid),
	coalesce((SELECT concat_ws(' ', 'A statement waits for', coalesce(wait_event_type || ' ' || wait_event, 'the processor'),
			'of process ' || nullif(array_to_string(pg_blocking_pids(pid), ', '), '')) || '.'
		FROM pg_stat_activity WHERE state = 'active' AND application_name = current_setting('application_name')
			AND datname = current_database() AND query_start < now() - interval '1 s' ORDER BY query_start LIMIT 1), '')`

func (m *healthMonitor) runHealthChecks(ctx context.Context) {
	tick := time.NewTicker(healthCheckInterval)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		case <-m.checkNow:
		}
		start := time.Now()
		err := m.checkOnce(ctx)
		if ctx.Err() != nil {
			return
		}
		noResponse := err != nil && sqlState(err) == "" && !isFencedOff(err) || isTooManyConnections(err)
		if noResponse && m.lastSuccess.Load() >= start.UnixNano() {
			continue // another call has got through since: the database is not down
		}
		m.updateHealth(err)
	}
}

// updateHealth changes the health after a look at the database, if the look before it said the same.
func (m *healthMonitor) updateHealth(err error) {
	up := m.Health().Up
	m.contraryChecks++
	if up == (err == nil) {
		m.contraryChecks = 0
	}
	switch {
	case m.contraryChecks < 2:
		if !up && err != nil {
			m.setDown(err) // the reason may have changed
		} else if up && err == nil {
			m.setHealth(true, m.waitDetail)
		}
		return
	case err != nil:
		m.wasDiskFull = time.Since(time.Unix(0, m.lastDiskFull.Load())) < diskFullWindow
		m.setDown(err)
		m.logger.Warn("database is down", "error", describeError(err), "remediation", remedyFor(err))
	default:
		m.pool.Load().Reset() // its connections are from before
		m.dialThrottle.recordSuccess()
		m.setHealth(true, "")
		m.logger.Info("database is up again")
	}
	m.contraryChecks = 0
}

var (
	errReadOnly              = &pgconn.PgError{Severity: "ERROR", Code: "25006", Message: "the database is read-only"}
	errAdoptedByOtherCluster = errors.New("the database was taken by another appliance")
	errNoInsertPrivilege     = &pgconn.PgError{Severity: "ERROR", Code: "42501", Message: "permission denied for table messages"}
)

// checkOnce asks whether the database takes messages, and makes the owner's beat if that is due. If
// somebody has dropped the database and created it again, it gets its tables.
func (m *healthMonitor) checkOnce(ctx context.Context) error {
	acquireCtx, cancel := context.WithTimeout(ctx, healthCheckAcquireTimeout)
	defer cancel()
	acquired, err := m.monitorPool.Acquire(acquireCtx)
	if err != nil {
		return err
	}
	defer acquired.Release()
	conn := acquired.Conn()
	err = m.queryHealth(ctx, conn)
	needsSetup := sqlState(err) == "42P01" || errors.Is(err, errAdoptedByOtherCluster)
	if err == nil || needsSetup {
		if err = m.checkFencing(ctx, conn); err == nil && needsSetup {
			err = m.setUpDatabase(ctx, conn)
		}
	}
	if isFencedOff(err) {
		m.ready.Store(false)
		m.pool.Load().Reset()
	} else if err == nil {
		m.ready.Store(true)
	}
	if err == nil && m.cfg.Node != 0 {
		err = m.owner.maintainQueues(ctx, conn)
	}
	if err != nil {
		conn.Close(acquireCtx) // the primary may be another host by now
	}
	return err
}

func (m *healthMonitor) checkFencing(ctx context.Context, conn *pgx.Conn) error {
	ctx, cancel := context.WithTimeout(ctx, healthCheckTimeout)
	defer cancel()
	return m.epochs.recheckConn(ctx, conn.PgConn())
}

// queryHealth returns an error if the database can't take messages: it is a standby, has lost the table or
// the right to write there, or belongs to somebody else by now.
func (m *healthMonitor) queryHealth(ctx context.Context, conn *pgx.Conn) error {
	ctx, cancel := context.WithTimeout(ctx, healthCheckTimeout)
	defer cancel()
	var readOnly, mayInsert, owned bool
	var serverTime time.Time
	h, queriedAt := m.Health(), time.Now()
	previousServer := h.ServerID
	err := conn.QueryRow(ctx, healthCheckSQL, m.clusterID).Scan(&readOnly, &mayInsert, &serverTime, &owned, &h.UnsafeSettings, &h.ServerID, &m.waitDetail)
	switch {
	case err != nil:
		return err
	case readOnly:
		return errReadOnly
	case !mayInsert:
		return errNoInsertPrivilege
	case !owned:
		return errAdoptedByOtherCluster
	}
	h.ClockSkew = message.ClockSkew(serverTime, queriedAt, time.Now())
	m.health.Store(&h)
	if previousServer != "" && h.ServerID != previousServer {
		m.owner.notifyDispatcher() // a server that lagged behind has deliveries again that were over
	}
	return nil
}

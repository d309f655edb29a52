package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgtype"
	"github.com/jackc/pgx/v5/pgxpool"

	"forebay/raftstate/fairshare"
	"forebay/sink"
	"forebay/sink/retry"
)

// database holds the connection pool and the health status, and runs transactions.
type database struct {
	cfg     Config
	schema  schema
	logger  *slog.Logger
	metrics *sink.QueryMetrics
	jitter  *retry.Jitter

	appliedMigrationCount atomic.Int64  // as of the last health check
	rescanCount           atomic.Uint64 // the number of calls of requestRescan
	clusterID             string        // from Config.WaitForClusterID; set by Run
	processID             [16]byte      // random; differs for every start of the process
	// connConfig is the parsed Config.URL. It is nil until Run knows both the URL and clusterID.
	connConfig  atomic.Pointer[pgx.ConnConfig]
	credentials atomic.Pointer[credentials] // if set, they replace those in Config.URL
	// lastGoodServer is where a health check last reached the database, or nil. New connections try
	// it first.
	lastGoodServer atomic.Pointer[server]
	poolSockets    atomic.Pointer[socketGroup] // replaced by abortPooledConns

	settings atomic.Pointer[sink.Settings]
	// poolMu ensures that only one goroutine at a time replaces the pool. The mutex is never held
	// during a query.
	poolMu          sync.Mutex
	pool            atomic.Pointer[pgxpool.Pool] // set by Run, replaced by Configure
	closingPoolsWG  sync.WaitGroup               // tracks replaced pools until they have closed
	unreservedConns fairshare.Pool               // see "Connections" in the package comment
	// ready means that the database is reachable, migrated and owned by this cluster.
	ready  atomic.Bool
	health atomic.Pointer[sink.Health] // written only by the healthMonitor
	// maxConns is this node's share of the connections that PostgreSQL allows, or 0 if the share is
	// not yet known.
	maxConns atomic.Int32
	// unservedConnCount counts the pool's new connections that have logged in, but whose first query
	// is overdue. A connection pooler that has no free server connection has that effect.
	unservedConnCount   atomic.Int32
	lastSuccessUnixNano atomic.Int64 // when a transaction last succeeded, in Unix ns
	// lastDiskFullUnixNano is when the server last reported a full disk, in Unix ns.
	lastDiskFullUnixNano atomic.Int64
	dialThrottle         dialThrottle
	healthCheckTrigger   chan struct{} // triggers an immediate health check
	// Lets logErrorThrottled recognize a repeated error.
	lastLoggedError atomic.Pointer[loggedError]

	imports importState
}

// NotConnectedDetail is the Health.Detail of a store during its first attempt to connect.
const NotConnectedDetail = "not connected to the database yet"

// Health implements sink.Store. It returns the result of the latest health checks without blocking.
func (db *database) Health() sink.Health { return *db.health.Load() }

// unavailableError returns the error for an operation that is not attempted because the database is
// down. The error carries the cause and remedy from the health status.
func (db *database) unavailableError() error {
	return &sink.UnavailableError{Err: errors.New(cmp.Or(db.Health().Detail, NotConnectedDetail))}
}

func (db *database) setHealth(up bool, detail string) {
	h := db.Health()
	h.WaitingForCluster = detail == errWaitingForCluster.Error()
	h.ReadOnly = !up && strings.Contains(detail, errReadOnly.Message)
	if up && !h.Up {
		h.DownSince, h.UpSince = time.Time{}, time.Now()
	} else if !up && h.Up {
		h.DownSince = time.Now()
	}
	h.FirstConnectPending, h.Up, h.Detail = false, up, detail
	db.health.Store(&h)
}

// Close waits for operations in flight and closes all connections. Run must have returned.
func (db *database) Close() error {
	db.ready.Store(false)
	if pool := db.pool.Load(); pool != nil {
		pool.Close()
	}
	db.closingPoolsWG.Wait()
	return nil
}

// newPool creates a connection pool, which opens its connections in the background.
func (db *database) newPool(settings sink.Settings, configure func(*pgxpool.Config)) (*pgxpool.Pool, error) {
	cfg := db.cfg
	if maxConns := int(db.maxConns.Load()); maxConns > 0 && maxConns < settings.MaxPoolSize {
		db.logger.Info("Limiting the pool to less than database.max_pool_size, to leave server "+
			"connections for other clients.",
			"connections", maxConns)
		settings.MaxPoolSize, settings.MinPoolSize = maxConns, min(settings.MinPoolSize, maxConns)
	}
	cfg.Settings = settings
	p, err := cfg.poolConfig()
	if err != nil {
		return nil, err
	}
	beforeConnect := p.BeforeConnect
	p.BeforeConnect = func(ctx context.Context, c *pgx.ConnConfig) error {
		db.useLatestCredentials(c)
		db.poolSockets.Load().include(&c.Config)
		if s := db.lastGoodServer.Load(); s != nil {
			preferServer(&c.Config, *s)
		}
		return beforeConnect(ctx, c)
	}
	configure(p)
	return pgxpool.NewWithConfig(context.Background(), p)
}

// abortPooledConns closes the sockets of all pools. The statements and dials in progress fail at
// once, rather than when they time out.
func (db *database) abortPooledConns() {
	sockets := db.poolSockets.Swap(newSocketGroup())
	if pool := db.pool.Load(); pool != nil {
		pool.Reset()
	}
	sockets.close()
}

// newConnConfig returns the configuration for a connection outside the pools. db.connConfig must be
// set.
func (db *database) newConnConfig() *pgx.ConnConfig {
	c := db.connConfig.Load().Copy()
	db.useLatestCredentials(c)
	useSystemRoots(&c.Config)
	return c
}

type credentials struct{ user, password string }

// SetCredentials makes new connections log in with the user and password in url. Open connections
// are kept. The rest of url is ignored, and so is an invalid url (see Config.WaitForURL).
func (db *database) SetCredentials(url string) {
	if c, err := (Config{URL: url}).poolConfig(); err == nil {
		db.credentials.Store(&credentials{c.ConnConfig.User, c.ConnConfig.Password})
	}
}

func (db *database) useLatestCredentials(c *pgx.ConnConfig) {
	if latest := db.credentials.Load(); latest != nil {
		c.User, c.Password = latest.user, latest.password
	}
}

// Configure applies new settings. If a pool setting changed, a new pool replaces the old pool
// immediately, and the old pool closes when its last operation has finished. If Configure returns
// an error, the previous settings remain in effect.
func (db *database) Configure(next sink.Settings) error {
	db.poolMu.Lock()
	defer db.poolMu.Unlock()
	newPoolSettings, old := *db.settings.Load(), db.pool.Load()
	newPoolSettings.MaxPoolSize = next.MaxPoolSize
	newPoolSettings.MinPoolSize = next.MinPoolSize
	newPoolSettings.ConnectionTimeout = next.ConnectionTimeout
	// An existing pool cannot be reconfigured, so replace the pool if MaxPoolSize, MinPoolSize or
	// ConnectionTimeout has changed.
	if old != nil && newPoolSettings != db.Settings() {
		if err := db.replacePoolLocked(next); err != nil {
			return err
		}
	}
	db.settings.Store(&next)
	return nil
}

func (db *database) replacePoolLocked(settings sink.Settings) error {
	pool, err := db.newPool(settings, db.configureQueryPool)
	if err != nil {
		return fmt.Errorf("replace connection pool: %w", err)
	}
	db.closingPoolsWG.Go(db.swapPool(pool).Close) // Close blocks until all connections are released
	return nil
}

func (db *database) swapPool(pool *pgxpool.Pool) (old *pgxpool.Pool) {
	db.unreservedConns.SetSize(int64(pool.Stat().MaxConns()+1) / 2)
	return db.pool.Swap(pool)
}

// shareConnections limits the pool to this node's share of the server's connections. The cluster's
// members together may use 3/4 of serverLimit, whether or not they are running.
func (db *database) shareConnections(serverLimit int) error {
	memberCount := 1
	if db.cfg.Members != nil {
		memberCount = max(len(db.cfg.Members()), 1)
	}
	share := max(serverLimit*3/4/memberCount-1, 1) // the health monitor has its own connection
	db.poolMu.Lock()
	defer db.poolMu.Unlock()
	db.maxConns.Store(int32(share))
	pool, settings := db.pool.Load(), db.Settings()
	if pool == nil || int(pool.Stat().MaxConns()) == min(share, settings.MaxPoolSize) {
		return nil
	}
	return db.replacePoolLocked(settings)
}

// Settings returns the settings that are currently in effect.
func (db *database) Settings() sink.Settings { return *db.settings.Load() }

// PoolStats returns the connection counts of the pool. Until the pool is open, only MaxConns is
// set.
func (db *database) PoolStats() sink.PoolStats {
	pool := db.pool.Load()
	if pool == nil {
		return sink.PoolStats{MaxConns: uint64(db.Settings().MaxPoolSize)}
	}
	stat := pool.Stat()
	return sink.PoolStats{InUse: uint64(stat.AcquiredConns()), Idle: uint64(stat.IdleConns()),
		Connecting: uint64(stat.ConstructingConns()), MaxConns: uint64(stat.MaxConns())}
}

func (db *database) openPool() error {
	db.poolMu.Lock()
	defer db.poolMu.Unlock()
	pool, err := db.newPool(db.Settings(), db.configureQueryPool)
	if err == nil {
		db.swapPool(pool)
	}
	return err
}

// txTimeout is the time limit for one transaction, excluding the wait for a connection.
const txTimeout = 30 * time.Second

// createTablesTimeout replaces txTimeout for a transaction that creates tables and blocks no inserts.
// The server syncs each new index separately, so on a slow disk txTimeout would never be enough.
const createTablesTimeout = 20 * time.Minute

// limitWaitsSQL follows the advisory lock of such a transaction, so that only work takes that long.
var limitWaitsSQL = fmt.Sprintf(`; SET LOCAL lock_timeout = %[1]d;
	SET LOCAL idle_in_transaction_session_timeout = %[1]d`, txTimeout.Milliseconds())

// maxTxAttempts is how many times runTx tries a transaction, with no delay between the attempts.
// Any further retries are up to the caller, which backs off.
const maxTxAttempts = 4

// runTx runs fn in a READ COMMITTED transaction, and may retry the transaction. The parameter op
// names the operation in errors and metrics. Any error is either a *rowRejectedError or one of the
// errors that sink.Store documents.
func (db *database) runTx(
	ctx context.Context, op string, fn func(context.Context, *pgx.Conn) error,
) error {
	return db.runTxWithIsolation(ctx, op, pgx.ReadCommitted, fn)
}

func (db *database) runTxWithIsolation(
	ctx context.Context, op string, isolation pgx.TxIsoLevel, fn func(context.Context, *pgx.Conn) error,
) error {
	return db.runTxWithTimeout(ctx, op, isolation, txTimeout, fn)
}

func (db *database) runTxWithTimeout(
	ctx context.Context, op string, isolation pgx.TxIsoLevel, timeout time.Duration,
	fn func(context.Context, *pgx.Conn) error,
) error {
	if ctx.Err() != nil {
		return fmt.Errorf("%s: %w", op, context.Cause(ctx))
	}

	if db.ready.Load() && !sink.HasReservedConnections(ctx) {
		tenant := op
		if sink.NeedsDurableReads(ctx) {
			tenant += " durably" // other reads must not queue behind slow commits
		}
		if err := db.unreservedConns.Acquire(ctx, tenant, 1); err != nil {
			return fmt.Errorf("%s: %w", op, err)
		}
		defer db.unreservedConns.Release(tenant, 1)
	}
	if !db.ready.Load() { // possibly since the wait began
		return fmt.Errorf("%s: %w", op, db.unavailableError())
	}

	fn = db.guardAgainstImports(ctx, op, fn)
	// Make the transaction time out no later than one second after ctx's deadline. The extra second
	// lets ctx expire first, so that the caller gets context.Cause(ctx) as the error.
	if deadline, hasDeadline := ctx.Deadline(); hasDeadline {
		timeout = min(timeout, time.Until(deadline)+time.Second)
	}

	var err error
	for range maxTxAttempts {
		err = db.withConn(ctx, timeout, func(ctx context.Context, conn *pgx.Conn) error {
			defer db.metrics.Observe(op, time.Now(), db.Settings().SlowQueryThreshold)
			return db.runInTransaction(ctx, conn, isolation, timeout, fn)
		})
		if err == nil {
			db.lastSuccessUnixNano.Store(time.Now().UnixNano())
			return nil
		}

		// Also retry if another process has taken over this node's delivery queue. By now,
		// updateMessages has created a new queue for the retry to use.
		if !isQueueTakenOver(err) && !slices.Contains(retryableCodes, sqlState(err)) {
			break
		}
	}
	return db.translateError(ctx, op, err)
}

// retryableCodes are the SQLSTATE codes after which an immediate retry may succeed. They stand for
// a serialization failure, a deadlock, and outdated entries in pgx's cache of statement
// descriptions.
var retryableCodes = []string{"40001", "40P01", "0A000", "26000"}

func (db *database) translateError(ctx context.Context, op string, err error) error {
	var dataErr *nonOutageError
	var rejection *rowRejectedError
	switch {
	case errors.As(err, &rejection):
		return rejection
	case errors.Is(err, pgx.ErrNoRows):
		return sink.ErrNotFound
	case errors.As(err, &dataErr):
		return fmt.Errorf("%s: %w", op, dataErr.error)
	case ctx.Err() != nil:
		return fmt.Errorf("%s: %w", op, context.Cause(ctx))
	case errors.As(err, new(*sink.UnavailableError)): // err has already been translated
		return fmt.Errorf("%s: %w", op, err)
	}

	switch classify(err) {
	case errorClassRowRejected, errorClassNoPartition:
		return &rowRejectedError{err}
	case errorClassNeedsOperator:
		db.logErrorThrottled(err)
	}

	if sqlState(err) == codeDiskFull {
		db.lastDiskFullUnixNano.Store(time.Now().UnixNano())
	}
	if _, throttled := errors.AsType[dialThrottledError](err); !throttled {
		retry.TrySignal(db.healthCheckTrigger)
	}

	_, outcomeUnknown := errors.AsType[unconfirmedCommitError](err)
	return fmt.Errorf("%s: %w",
		op, &sink.UnavailableError{Err: errors.New(describeWithRemedy(err)), OutcomeUnknown: outcomeUnknown})
}

// beginSQL begins a transaction. All settings use SET LOCAL, so that they do not leak to other
// clients through a connection pooler. The settings ensure the following:
//
//   - The locks of a failed node are soon released, because the server limits both the duration of
//     each statement and the idle time within the transaction. The advisory lock lets other nodes
//     release them sooner; see terminateTransactions.
//   - Outdated statistics never cause a sequential scan or a sort of a whole index. Every statement
//     has a suitable index; see "Query plans" in the package comment.
//   - A commit returns only once it is on the server's disk. This is required because Forebay's WAL
//     discards the messages after the commit.
//
// The server's configuration decides whether a commit also waits for standbys. beginTx therefore
// overrides synchronous_commit only if its value is "off".
const beginSQL = `BEGIN ISOLATION LEVEL %s; SET LOCAL statement_timeout = %[2]d;
	SET LOCAL idle_in_transaction_session_timeout = %[2]d;
	SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off; SET LOCAL jit = off;
	SELECT current_setting('synchronous_commit'), pg_advisory_xact_lock_shared(%d)`

// forceCommitWaitSQL makes a transaction's commit wait for the disk and the synchronous standbys,
// which then also have every commit that the transaction has seen. PostgreSQL waits only if the
// transaction has written to its WAL, as a row lock does. This lock conflicts with no statement.
const forceCommitWaitSQL = `/* force_commit_wait */ SELECT FROM schema_version
	WHERE version = 1 FOR KEY SHARE`

func (db *database) beginTx(
	ctx context.Context, conn *pgx.Conn, isolation pgx.TxIsoLevel, timeout time.Duration,
) error {
	sql := fmt.Sprintf(beginSQL, isolation, timeout.Milliseconds(), processLockKey(db.processID))
	results, err := conn.PgConn().Exec(ctx, sql).ReadAll()
	if err != nil {
		return err
	}
	if syncCommitResult := results[len(results)-1]; string(syncCommitResult.Rows[0][0]) == "off" {
		_, err = conn.Exec(ctx, "SET LOCAL synchronous_commit = local")
	}
	if err == nil && sink.NeedsDurableReads(ctx) {
		_, err = conn.Exec(ctx, forceCommitWaitSQL)
	}
	return err
}

// runInTransaction calls the work function in a transaction, and then commits the transaction. To
// save a round trip, the work function may send the COMMIT along with its last statements.
func (db *database) runInTransaction(ctx context.Context, conn *pgx.Conn, isolation pgx.TxIsoLevel,
	timeout time.Duration,
	work func(context.Context, *pgx.Conn) error) error {
	defer func() {
		if conn.PgConn().TxStatus() != 'I' {
			conn.Exec(ctx, "ROLLBACK") // if the rollback fails, the pool discards the connection
		}
	}()
	if err := db.beginTx(ctx, conn, isolation, timeout); err != nil {
		return err
	}
	if err := work(ctx, conn); err != nil || conn.PgConn().TxStatus() == 'I' {
		return err
	}
	_, err := conn.Exec(ctx, "COMMIT")
	return classifyCommitError(ctx, err)
}

// classifyCommitError returns a unconfirmedCommitError if it is unknown whether a COMMIT took
// effect. That is the case if the COMMIT failed without an error response from the server, or with
// one that ends the session, as after terminateTransactions.
//
// It is also the case if the COMMIT appears to succeed after ctx is done. The server reports
// success for a COMMIT that is canceled while waiting for a synchronous standby, although the
// transaction may not have reached any standby.
func classifyCommitError(ctx context.Context, err error) error {
	err = cmp.Or(err, ctx.Err())
	if pgErr, ok := errors.AsType[*pgconn.PgError](err); err != nil && (!ok || pgErr.SeverityUnlocalized != "ERROR") {
		return unconfirmedCommitError{err}
	}
	return err
}

func (db *database) withConn(
	ctx context.Context, timeout time.Duration, fn func(context.Context, *pgx.Conn) error,
) error {
	conn, err := db.acquireConn(ctx)
	if err != nil {
		return err
	}
	defer conn.Release()
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	err = fn(ctx, conn.Conn())
	// SQLSTATE 25006 means that the server has become a read-only standby. Close the pooled
	// connections, so that their replacements can connect to the new primary.
	if sqlState(err) == "25006" {
		db.pool.Load().Reset()
	}
	return err
}

// acquireConn takes a connection from the pool. If the pool is exhausted or the server has reached
// its connection limit, acquireConn waits for a connection to become free.
func (db *database) acquireConn(ctx context.Context) (*pgxpool.Conn, error) {
	for {
		pool := db.pool.Load()
		conn, err := pool.Acquire(ctx)
		if err != nil && db.pool.Load() != pool {
			continue // Configure has replaced the pool, so retry with the new pool.
		}
		db.dialThrottle.recordFailure(err, time.Now(), db.jitter)
		if err == nil || !isTooManyConnections(err) || pool.Stat().TotalConns() == 0 {
			return conn, err
		}
		db.logErrorThrottled(err)
		// Give other operations time to release a connection to the pool.
		if retry.Sleep(ctx, db.jitter.Below(50*time.Millisecond)) != nil {
			return nil, ctx.Err()
		}
	}
}

type loggedError struct {
	text     string
	loggedAt time.Time
}

// logErrorThrottled logs an error that needs an operator's attention. If the same error keeps
// occurring, it is logged at most once every 30 s.
func (db *database) logErrorThrottled(err error) {
	if errors.Is(err, errWaitingForCluster) {
		return // not a database error; package raftstate logs the cause
	}
	text, lastLogged := describeError(err), db.lastLoggedError.Load()
	if lastLogged != nil && lastLogged.text == text && time.Since(lastLogged.loggedAt) < 30*time.Second {
		return
	}
	db.lastLoggedError.Store(&loggedError{text, time.Now()})
	db.logger.Error("database error", "error", text, "remediation", remedyFor(err))
}

// connPreservingRow is a row whose Scan method leaves the result set open after a failed scan. In
// contrast, pgx.Rows.Scan closes the result set after a failed scan. All calls of Scan must pass
// targets of the same types.
type connPreservingRow struct {
	pgx.Rows
	types *pgtype.Map
	plans []pgtype.ScanPlan // one for each column, chosen for the first row
}

func (r *connPreservingRow) Scan(targets ...any) error {
	fields, values := r.FieldDescriptions(), r.RawValues()
	if len(targets) != len(fields) {
		return fmt.Errorf("row has %d columns, want %d", len(fields), len(targets))
	}
	for i, field := range fields {
		if i == len(r.plans) {
			r.plans = append(r.plans, r.types.PlanScan(field.DataTypeOID, field.Format, targets[i]))
		}
		if err := r.plans[i].Scan(values[i], targets[i]); err != nil {
			return pgx.ScanArgError{ColumnIndex: i, FieldName: field.Name, Err: err}
		}
	}
	return nil
}

// forEachRow runs a statement on conn and calls visit with each scanned row. A row may be unreadable
// because it was edited by hand or written by a newer version. Such a row is logged and skipped, so
// that it does not block the processing of the other rows.
func forEachRow[T any](ctx context.Context, logger *slog.Logger, conn *pgx.Conn,
	scan pgx.RowToFunc[T], visit func(T), sql string, args ...any) error {
	rows, _ := conn.Query(ctx, sql, args...) // a Query error is returned by rows.Err below
	defer rows.Close()
	row := &connPreservingRow{Rows: rows, types: conn.TypeMap()}
	for rows.Next() {
		if value, err := scan(row); err == nil {
			visit(value)
		} else {
			logger.Error("Skipping an unreadable database row.", "err", err)
		}
	}
	return rows.Err()
}

// queryRows is like forEachRow, but returns the scanned rows.
func queryRows[T any](ctx context.Context, logger *slog.Logger, conn *pgx.Conn, scan pgx.RowToFunc[T],
	sql string, args ...any) (found []T, err error) {
	collect := func(row T) { found = append(found, row) }
	err = forEachRow(ctx, logger, conn, scan, collect, sql, args...)
	return found, err
}

// queryInTx runs a single query in its own transaction and returns the scanned rows.
func queryInTx[T any](ctx context.Context, db *database, op string, scan pgx.RowToFunc[T],
	sql string, args ...any) (scannedRows []T, err error) {
	err = db.runTx(ctx, op, func(ctx context.Context, conn *pgx.Conn) (err error) {
		scannedRows, err = queryRows(ctx, db.logger, conn, scan, sql, args...)
		return err
	})
	return scannedRows, err
}

// queryRowInTx runs a single-row statement in its own transaction and scans the row into dest.
func (db *database) queryRowInTx(ctx context.Context, op, sql string, args []any, dest ...any) error {
	return db.runTx(ctx, op, func(ctx context.Context, conn *pgx.Conn) error {
		return conn.QueryRow(ctx, sql, args...).Scan(dest...)
	})
}

package postgres

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"forebay/raftstate/failover"
	"forebay/sink/retry"
)

// dialThrottle limits connection attempts to a server that has just refused a connection. Without
// the throttle, 50 goroutines that need a connection would dial 2,000 times a second, which would
// slow down the server's startup.
//
// After a failed dial, only one caller at a time may try again, with exponential backoff. The other
// callers get the last dial error. While the database is marked as down, only the healthMonitor
// dials.
type dialThrottle struct {
	mu           sync.Mutex // guards the fields below
	failureCount int        // consecutive dial failures
	lastErr      error      // the most recent dial error
	retryAt      time.Time  // no caller may dial before this time
}

var dialBackoff = retry.Backoff{Base: 50 * time.Millisecond, Max: failover.MaxBackoff}

// dialThrottledError means that dialThrottle prevented a connection attempt. It wraps the error of
// the last attempt that failed.
type dialThrottledError struct{ error }

func (e dialThrottledError) Unwrap() error { return e.error }

// configureQueryPool adds two hooks to the pool that serves store operations. One is the
// dialThrottle. The other checks that each new connection reaches the cluster's current database
// and not a stale copy of that database.
func (db *database) configureQueryPool(p *pgxpool.Config) {
	addConnectCheck(&p.ConnConfig.Config, db.checkDatabaseNotStale)
	p.ConnConfig.ValidateConnect = db.countUnservedConns(p.ConnConfig.ValidateConnect)
	beforeConnect, afterConnect := p.BeforeConnect, p.AfterConnect
	p.BeforeConnect = func(ctx context.Context, c *pgx.ConnConfig) error {
		if !db.Health().Up && db.ready.Load() {
			return db.unavailableError()
		}
		if err := db.dialThrottle.checkDialAllowed(time.Now()); err != nil {
			return dialThrottledError{err}
		}
		return beforeConnect(ctx, c)
	}
	p.AfterConnect = func(ctx context.Context, c *pgx.Conn) error {
		db.dialThrottle.recordSuccess()
		return afterConnect(ctx, c)
	}
}

// countUnservedConns wraps the check that runs a new connection's first queries, and maintains
// unservedConnCount.
func (db *database) countUnservedConns(check pgconn.ValidateConnectFunc) pgconn.ValidateConnectFunc {
	return func(ctx context.Context, conn *pgconn.PgConn) error {
		overdue := time.AfterFunc(healthCheckTimeout, func() { db.unservedConnCount.Add(1) })
		err := check(ctx, conn)
		if !overdue.Stop() {
			db.unservedConnCount.Add(-1)
		}
		return err
	}
}

// checkDialAllowed returns nil if the caller may dial, and the last dial error otherwise. After a
// failed dial, nobody may dial until the backoff has ended. Then a single caller is allowed to
// dial. The other callers keep getting the error until the result of that dial is recorded, or
// until dialBackoff.Max has passed.
func (t *dialThrottle) checkDialAllowed(now time.Time) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if now.Before(t.retryAt) {
		return t.lastErr
	}
	if t.failureCount > 0 {
		t.retryAt = now.Add(dialBackoff.Max)
	}
	return nil
}

// recordFailure extends the backoff if err is a failed connection attempt. It ignores other errors.
func (t *dialThrottle) recordFailure(err error, now time.Time, jitter *retry.Jitter) {
	_, throttled := errors.AsType[dialThrottledError](err)
	_, isConnectError := errors.AsType[*pgconn.ConnectError](err)
	if throttled || !isConnectError || errors.Is(err, errSocketsClosed) {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.failureCount++
	t.lastErr, t.retryAt = err, now.Add(dialBackoff.Delay(t.failureCount, jitter.Uint64()))
}

func (t *dialThrottle) recordSuccess() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.failureCount, t.lastErr, t.retryAt = 0, nil, time.Time{}
}

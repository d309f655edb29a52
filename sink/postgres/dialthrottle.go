package postgres

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"forebay/sink/retry"
)

// dialThrottle keeps the calls that find no connection from all trying to make one at a server that
// has just refused. Without it, a node with 50 callers tries 2,000 times a second, and delays a
// server that is starting. After a failure, one call at a time tries, less and less often; the
// others get its error. While the database is down, only the watch tries.
type dialThrottle struct {
	mu       sync.Mutex // guards what follows
	failures int        // in a row
	lastErr  error      // the last one
	retryAt  time.Time  // no call tries before
}

var dialBackoff = retry.Backoff{Base: 50 * time.Millisecond, Max: time.Second}

// throttledError is the error of a call that has not tried to connect, with the reason why it would fail.
type throttledError struct{ error }

func (e throttledError) Unwrap() error { return e.error }

// configureQueryPool has the pool for calls ask before it connects.
func (db *database) configureQueryPool(p *pgxpool.Config) {
	addConnectCheck(&p.ConnConfig.Config, db.checkIsCurrent)
	beforeConnect, afterConnect := p.BeforeConnect, p.AfterConnect
	p.BeforeConnect = func(ctx context.Context, c *pgx.ConnConfig) error {
		if !db.Health().Up && db.ready.Load() {
			return db.unavailableError()
		}
		if err := db.dialThrottle.allow(time.Now()); err != nil {
			return throttledError{err}
		}
		return beforeConnect(ctx, c)
	}
	p.AfterConnect = func(ctx context.Context, c *pgx.Conn) error {
		db.dialThrottle.recordSuccess()
		return afterConnect(ctx, c)
	}
}

// allow returns nil if a call may try to connect. After a failure, the next one is the only one for a
// while.
func (t *dialThrottle) allow(now time.Time) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if now.Before(t.retryAt) {
		return t.lastErr
	}
	if t.failures > 0 {
		t.retryAt = now.Add(dialBackoff.Max)
	}
	return nil
}

// recordFailure notes the error of a call that needed a connection.
func (t *dialThrottle) recordFailure(err error, now time.Time) {
	_, throttled := errors.AsType[throttledError](err)
	if _, dialed := errors.AsType[*pgconn.ConnectError](err); throttled || !dialed {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.failures++
	t.lastErr, t.retryAt = err, now.Add(dialBackoff.Delay(t.failures, rand.Uint64()))
}

func (t *dialThrottle) recordSuccess() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.failures, t.lastErr, t.retryAt = 0, nil, time.Time{}
}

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

// connecting keeps the calls that find no connection from all trying to make one at a server that
// has just refused. Without it, a node with 50 callers tries 2,000 times a second, and delays a
// server that is starting. After a failure, one call at a time tries, less and less often; the
// others get its error. While the database is down, only the watch tries.
type connecting struct {
	mu       sync.Mutex // guards what follows
	failures int        // in a row
	err      error      // the last one
	until    time.Time  // no call tries before
}

var callBackoff = retry.Backoff{Base: 50 * time.Millisecond, Max: time.Second}

// withheld is the error of a call that has not tried to connect, with the reason why it would fail.
type withheld struct{ error }

func (w withheld) Unwrap() error { return w.error }

// forCalls has the pool for calls ask before it connects.
func (db *database) forCalls(p *pgxpool.Config) {
	validate(&p.ConnConfig.Config, db.isFollowed)
	before, after := p.BeforeConnect, p.AfterConnect
	p.BeforeConnect = func(ctx context.Context, c *pgx.ConnConfig) error {
		if !db.Health().Up && db.ready.Load() {
			return db.down()
		}
		if err := db.connecting.try(time.Now()); err != nil {
			return withheld{err}
		}
		return before(ctx, c)
	}
	p.AfterConnect = func(ctx context.Context, c *pgx.Conn) error {
		db.connecting.succeeded()
		return after(ctx, c)
	}
}

// try returns nil if a call may try to connect. After a failure, the next one is the only one for a
// while.
func (c *connecting) try(now time.Time) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if now.Before(c.until) {
		return c.err
	}
	if c.failures > 0 {
		c.until = now.Add(callBackoff.Max)
	}
	return nil
}

// failed notes the error of a call that needed a connection.
func (c *connecting) failed(err error, now time.Time) {
	_, known := errors.AsType[withheld](err)
	if _, dialed := errors.AsType[*pgconn.ConnectError](err); known || !dialed {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.failures++
	c.err, c.until = err, now.Add(callBackoff.Delay(c.failures, rand.Uint64()))
}

func (c *connecting) succeeded() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.failures, c.err, c.until = 0, nil, time.Time{}
}

package postgres

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"forebay/appliance/test/testenv/pgtest"
	"forebay/sink"
	"forebay/wal/message"
)

// slowStatements counts the round trips for one statement, and makes each take a millisecond.
type slowStatements struct {
	atomic.Int64
	name string
}

func (s *slowStatements) TraceQueryStart(ctx context.Context, _ *pgx.Conn, q pgx.TraceQueryStartData) context.Context {
	if strings.HasPrefix(q.SQL, "/* "+s.name+" */") {
		s.Add(1)
		time.Sleep(time.Millisecond)
	}
	return ctx
}

func (*slowStatements) TraceQueryEnd(context.Context, *pgx.Conn, pgx.TraceQueryEndData) {}

// countConcurrently makes n calls, of which the first has a head start, and counts their statements.
func (f *fixture) countConcurrently(t *testing.T, statement string, n int, call func(i int)) int64 {
	counter := &slowStatements{name: statement}
	cfg, err := f.cfg.poolConfig()
	mustSucceed(t, err)
	cfg.ConnConfig.Tracer = counter
	pool, err := pgxpool.NewWithConfig(t.Context(), cfg)
	mustSucceed(t, err)
	f.pool.Swap(pool).Close()
	var callers sync.WaitGroup
	for i := range n {
		callers.Go(func() {
			time.Sleep(time.Duration(min(i, 1)))
			call(i)
		})
	}
	callers.Wait()
	return counter.Load()
}

func testConcurrentLookupsShareQueries(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, func(c *Config) { c.Node = 7 })
	records := f.gen.records(50)
	for i := range records {
		records[i].ProviderID = fmt.Sprint(i)
	}
	const unreadable, missing = 48, 49
	f.insert(t, records[:missing]...)
	f.exec(t, "UPDATE messages SET metadata = '[]' WHERE id = $1", records[unreadable].ID)

	if n := f.countConcurrently(t, "get", 100, func(i int) {
		i /= 2
		r, err := f.GetEnvelope(t.Context(), "", records[i].ID)
		if (err == nil && r.Seq == records[i].Seq) != (i < unreadable) ||
			errors.Is(err, sink.ErrNotFound) != (i == missing) {
			t.Errorf("message %d: got sequence number %d, error %v", i, r.Seq, err)
		}
	}); n != 2 {
		t.Errorf("got %d queries by ID, want 2", n)
	}

	find := func(i int) {
		i %= unreadable
		found, err := f.FindByProviderID(t.Context(), message.ChannelArchive, fmt.Sprint(i), fmt.Sprint(i))
		if err != nil || len(found) != 1 || found[0].ID != records[i].ID {
			t.Errorf("provider ID %d: got %d messages, error %v", i, len(found), err)
		}
	}
	if n := f.countConcurrently(t, "find_by_provider_id", 100, find); n != 2 {
		t.Errorf("got %d queries by provider ID, want 2", n)
	}

	// The newest match alone reaches the byte limit, and must not hide the others.
	f.exec(t, "UPDATE messages SET callback_url = repeat('a', $2) WHERE id = $1", records[2].ID, sink.MaxBatchBytes)
	if n := f.countConcurrently(t, "find_by_provider_id", 3, find); n != 4 {
		t.Errorf("got %d queries, want 2, and 2 for the lookups of the oversized batch", n)
	}

	if n := f.countConcurrently(t, "find_callbacks", 1, func(int) {
		callbacks := make([]sink.UniqueCallback, 2)
		for i := range callbacks {
			callbacks[i] = sink.UniqueCallback{About: records[i].ID, Record: &f.gen.webhookRecords(1)[0]}
		}
		if err := f.AddUniqueCallbacks(t.Context(), callbacks); err != nil {
			t.Error(err)
		}
	}); n != 0 {
		t.Errorf("%d searches for callbacks had their own round trip", n)
	}
}

package postgres

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/jackc/pgx/v5"
	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/sink"
	"forebay/sink/store/sinktest"
	"forebay/wal/message"
)

// TestInsertsSurviveOutages stops, kills and pauses the server and cuts connections while several
// writers insert. The writers retry failed inserts, and every message must be stored exactly once.
func TestInsertsSurviveOutages(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f := newFixture(t, nil, pgtest.WithFsync())
		ctx, cancel := context.WithCancel(t.Context())
		var wg sync.WaitGroup
		defer wg.Wait()
		defer cancel()
		var stopped atomic.Bool
		// nextRound sleeps until the next multiple of 200 ms. The inserting goroutines and the code
		// that injects outages both call it, so they wake up at the same instants. The outages then
		// interrupt inserts that are in flight.
		nextRound := func() {
			const interval = 200 * time.Millisecond
			time.Sleep(time.Until(time.Now().Truncate(interval).Add(interval)))
		}
		for k := range 4 {
			wg.Go(func() {
				for ; !stopped.Load(); nextRound() {
					batch := f.gen.records(20)
					if k%2 == 0 { // half of the writers use idempotency keys
						for i := range batch {
							batch[i].IdempotencyKey = fmt.Sprint("key of ", batch[i].Seq)
						}
					}
					results, _, err := f.insertWithRetry(ctx, batch)
					if err != nil {
						t.Errorf("insert: %v", err)
						return
					}
					for _, r := range results {
						if r.Outcome != sink.InsertStored && r.Outcome != sink.InsertAlreadyStored {
							t.Errorf("got outcome %v, want new or already stored", r.Outcome)
						}
					}
				}
			})
		}
		waitForInserts := func(precedingEvent string) {
			rowsBefore := f.queryInt(t, "SELECT count(*) FROM messages")
			eventually(t, "inserts after "+precedingEvent, func() error {
				nextRound()
				if now := f.queryInt(t, "SELECT count(*) FROM messages"); now < rowsBefore+100 {
					return fmt.Errorf("the row count is %d, and was %d", now, rowsBefore)
				}
				return nil
			})
			nextRound()
		}
		waitForInserts("the start")
		for _, outage := range []struct {
			name string
			do   func()
		}{
			{"fast stop", func() { f.pg.Stop(pgtest.StopFast) }},
			{"kill", f.pg.Kill},
		} {
			outage.do()
			eventually(t, "health after "+outage.name, f.healthProbe(false))
			f.pg.Start()
			eventually(t, "health after "+outage.name, f.healthProbe(true))
			waitForInserts(outage.name)
		}
		f.pg.Stop(pgtest.StopImmediate) // this outage is too short for the periodic health check to detect
		f.pg.Start()
		waitForInserts("short outage")
		f.pg.Pause()
		eventually(t, "health in a pause", f.healthProbe(false))
		f.pg.Resume()
		eventually(t, "health after a pause", f.healthProbe(true))
		waitForInserts("pause")
		// Terminate randomly chosen database connections while the inserts are running.
		for range testenv.IterationCount(5, 100) {
			nextRound()
			f.pg.ExecSQL("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'forebay' ORDER BY " +
				"random() LIMIT 2")
		}
		waitForInserts("terminated connections")
		stopped.Store(true)
		wg.Wait()
		time.Sleep(2 * healthCheckInterval) // the pool pings idle connections and replaces the terminated ones
		f.wantAllStoredOnce(t)
		if claims := f.queryInt(t,
			"SELECT count(*) FROM claims c JOIN messages m ON m.id = c.id AND m.status = 'stored'"); claims !=
			f.queryInt(t, "SELECT count(*) FROM messages WHERE idempotency_key IS NOT NULL") {
			t.Errorf("got %d claims, want one for each message with an idempotency key", claims)
		}
	})
}

// TestProperty09_OperationsWaitForAConnection starts store operations while all database
// connections are in use. Regardless of their number and kind, the operations must wait for a
// connection instead of failing.
func TestProperty09_OperationsWaitForAConnection(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		stores := make(map[int]*Store)
		for size := 1; size <= 3; size++ {
			stores[size] = newStore(t, pg.URL(), &logBuffer{}, func(c *Config) { c.MaxPoolSize = size })
			sinktest.StartStore(t, stores[size])
		}
		n := &recordGenerator{nodeNumber: 1, baseTime: time.Now()}
		testenv.CheckProperty(sim.TB(t), func(t *rapid.T) {
			size := rapid.IntRange(1, 3).Draw(t, "pool size")
			s := stores[size]
			operationKinds := rapid.SliceOfN(rapid.IntRange(0, 4), 1, 24).Draw(t, "operations")
			ctx := context.Background()
			var acquiredConns []interface{ Release() }
			release := sync.OnceFunc(func() {
				for _, conn := range acquiredConns {
					conn.Release()
				}
			})
			// Release the connections even if the test fails. Otherwise rapid's next iteration
			// would find the pool exhausted.
			defer release()
			for range size {
				conn, err := s.pool.Load().Acquire(ctx)
				if err != nil {
					t.Fatalf("acquire: %v", err)
				}
				acquiredConns = append(acquiredConns, conn)
			}
			done := make(chan error, len(operationKinds))
			for _, kind := range operationKinds {
				batch := n.records(3)
				// The test waits for this goroutine by receiving from the channel done.
				go func() { done <- runStoreOperation(ctx, s, kind, batch) }()
			}
			// No connection is available. A new operation with a deadline must wait until that
			// deadline. The operations started earlier must still be waiting.
			shortCtx, cancel := context.WithTimeout(ctx, 5*time.Millisecond)
			err := runStoreOperation(shortCtx, s, operationKinds[0], n.records(3))
			cancel()
			if !errors.Is(err, context.DeadlineExceeded) {
				t.Fatalf("an operation with a deadline ended with %v", err)
			}
			select {
			case err := <-done:
				t.Fatalf("an operation ended without a connection: %v", err)
			default:
			}
			release()
			for range operationKinds {
				if err := <-done; err != nil {
					t.Fatalf("an operation that waited failed: %v", err)
				}
			}
		})
	})
}

func runStoreOperation(ctx context.Context, s *Store, operationIndex int, batch []message.Record) (err error) {
	switch operationIndex {
	case 0, 1:
		if operationIndex == 1 {
			batch[0].IdempotencyKey = batch[0].ID.String()
		}
		_, err = s.Insert(ctx, batch)
	case 2:
		if _, err = s.Get(ctx, "", batch[0].ID); errors.Is(err, sink.ErrNotFound) {
			err = nil
		}
	case 3:
		_, err = s.List(ctx, message.Query{Account: "account", Limit: 1})
	case 4:
		_, err = s.CountInSequenceRange(ctx, 1, 1, 10)
	}
	return err
}

// openExternalConnections opens n connections that do not belong to the store.
func openExternalConnections(t *testing.T, url string, n int) (conns []*pgx.Conn) {
	for range n {
		conns = append(conns, connect(t, url))
	}
	return conns
}

// awaitBackendCount waits until the server has at most n client connections, not counting the
// connection that runs the check. It polls because a PostgreSQL backend process outlives its client
// by a short time. That time passes on the real clock, not on the test's virtual clock.
func (f *fixture) awaitBackendCount(t *testing.T, n int) {
	t.Helper()
	// Count only the connections to the current database, because the test harness keeps its own
	// connection to the database "postgres".
	const sql = `SELECT count(*) FROM pg_stat_activity
		WHERE backend_type = 'client backend' AND datname = current_database() AND pid <> pg_backend_pid()`
	conn := connect(t, f.pg.AdminURL())
	defer conn.Close(t.Context())
	for count := n + 1; count > n; {
		if err := conn.QueryRow(t.Context(), sql).Scan(&count); err != nil {
			t.Fatalf("count backends: %v", err)
		}
	}
}

// TestPoolLeavesConnectionsForOtherClients checks that a store whose maximum pool size exceeds the
// server's max_connections leaves some connections for other clients.
func TestPoolLeavesConnectionsForOtherClients(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f := newFixture(t, func(c *Config) { c.MaxPoolSize = 200 }, pgtest.WithMaxConnections(20))
		var wg sync.WaitGroup
		for range 40 {
			wg.Go(func() {
				for range 2 {
					if _, err := f.Insert(context.Background(), f.gen.records(20)); err != nil {
						t.Errorf("insert: %v", err)
					}
				}
			})
		}
		openExternalConnections(t, f.url, 4)
		wg.Wait()
		if p := f.PoolStats(); p.MaxConns != 14 || p.InUse+p.Idle > p.MaxConns {
			t.Errorf("PoolStats() = %+v, want at most 14 of the server's 20 connections", p)
		}
	})
}

// Only one member runs, as at the start of a new cluster.
func TestPoolShareFollowsMembers(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		var memberCount atomic.Int32
		memberCount.Store(3)
		f := newFixture(t, func(c *Config) {
			c.Node, c.MaxPoolSize = 1, 50
			c.Members = func() []uint16 { return []uint16{1, 2, 3, 4, 5}[:memberCount.Load()] }
		}, pgtest.WithMaxConnections(100))
		if got := f.PoolStats().MaxConns; got != 24 {
			t.Errorf("at the start: a pool of %d, want 24", got)
		}
		for _, step := range []struct{ members, want int }{{5, 14}, {2, 36}, {1, 50}, {1, 50}} {
			memberCount.Store(int32(step.members))
			before, sizeBefore := f.pool.Load(), int(f.PoolStats().MaxConns)
			time.Sleep(healthCheckInterval)
			synctest.Wait()
			f.insert(t, f.gen.records(1)...)
			got, isReplaced := int(f.PoolStats().MaxConns), f.pool.Load() != before
			if got != step.want || isReplaced != (got != sizeBefore) {
				t.Errorf("%d members: a pool of %d, want %d; replaced: %t",
					step.members, got, step.want, isReplaced)
			}
		}
	})
}

// TestOperationsWaitWhenServerHasNoFreeConnections lets other clients use up the server's remaining
// connections, so that the pool cannot grow. Operations must then wait for one of the pool's
// existing connections.
func TestOperationsWaitWhenServerHasNoFreeConnections(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f := newFixture(t, func(c *Config) { c.MaxPoolSize, c.MinPoolSize = 40, 0 }, pgtest.WithMaxConnections(8))
		openExternalConnections(t, f.pg.AdminURL(), 5)
		var wg sync.WaitGroup
		for range 30 {
			wg.Go(func() {
				for range 2 {
					if _, err := f.Insert(context.Background(), f.gen.records(20)); err != nil {
						t.Errorf("insert: %v", err)
					}
				}
			})
		}
		wg.Wait()
		f.wantAllStoredOnce(t)
		if log := f.log.String(); !strings.Contains(log, "raise max_connections") {
			t.Errorf("the log does not advise raising max_connections:\n%s", log)
		}
	})
}

// TestStoreStartsOnceServerHasFreeConnections lets other clients use all of the PostgreSQL server's
// connections before the store starts. The store must report that it is down and give the reason.
// It must come up once connections are free.
func TestStoreStartsOnceServerHasFreeConnections(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		const slots = 4
		pg := pgtest.StartPostgres(t, pgtest.WithMaxConnections(slots))
		ctx := context.Background()
		f := newUnstartedFixture(t, pg, pg.URL(), nil)
		f.awaitBackendCount(t, 0)
		// Connect as a superuser, who may also use PostgreSQL's reserved connection slots. The test
		// harness already occupies one slot, so these connections would not all fit into the
		// ordinary slots.
		otherConns := openExternalConnections(t, pg.AdminURL(), slots)
		runInBackground(t, f.Store)
		eventually(t, "health", func() error {
			if h := f.Health(); h.Up || !strings.Contains(h.Detail, "53300") {
				return fmt.Errorf("health %+v", h)
			}
			return nil
		})
		var unavailable *sink.UnavailableError
		if _, err := f.Insert(ctx, f.gen.records(1)); !errors.As(err, &unavailable) {
			t.Errorf("insert: got error %v, want UnavailableError", err)
		}
		f.gen.seq = 0
		for _, conn := range otherConns {
			conn.Close(ctx)
		}
		f.awaitBackendCount(t, 0)
		eventually(t, "health", f.healthProbe(true))
		f.insert(t, f.gen.records(10)...)
		f.wantAllStoredOnce(t)
	})
}

// runInBackground runs a store until the test ends, without waiting for the store to come up.
func runInBackground(t *testing.T, s *Store) {
	ctx, cancel := context.WithCancel(context.Background())
	runErr := make(chan error, 1)
	go func() { runErr <- s.Run(ctx) }()
	t.Cleanup(func() {
		cancel()
		if err := errors.Join(<-runErr, s.Close()); err != nil {
			t.Errorf("stop store: %v", err)
		}
	})
}

// TestStoreIsDownWhileServerIsReadOnly makes the server read-only, like a standby, and then
// writable again.
func TestStoreIsDownWhileServerIsReadOnly(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f := newFixture(t, nil)
		f.insert(t, f.gen.records(5)...)
		f.pg.ExecSQL("ALTER SYSTEM SET default_transaction_read_only = on")
		reloadConfig(f.pg)
		eventually(t, "health", func() error {
			if h := f.Health(); h.Up || !strings.Contains(h.Detail, "read-only") {
				return fmt.Errorf("health %+v", h)
			}
			return nil
		})
		batch := f.gen.records(5)
		var unavailable *sink.UnavailableError
		if _, err := f.Insert(context.Background(), batch); !errors.As(err, &unavailable) {
			t.Errorf("insert: got error %v, want UnavailableError", err)
		}
		if f.queryInt(t, "SELECT count(*) FROM messages WHERE rejected_payload IS NOT NULL") != 0 {
			t.Errorf("rows were quarantined because the server is read-only")
		}
		f.pg.ExecSQL("ALTER SYSTEM RESET default_transaction_read_only")
		reloadConfig(f.pg)
		eventually(t, "health", f.healthProbe(true))
		for _, r := range f.insert(t, batch...) {
			if r.Outcome != sink.InsertStored {
				t.Errorf("outcome %v, want new", r.Outcome)
			}
		}
		f.wantAllStoredOnce(t)
	})
}

// testInsertIntoLockedTableTimesOut inserts while another session holds a lock on the table. The
// insert must time out, nothing may be quarantined, and the same batch must succeed after the lock
// is released.
func testInsertIntoLockedTableTimesOut(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, nil)
	ctx := context.Background()
	tx, err := connect(t, f.url).Begin(ctx)
	if err == nil {
		_, err = tx.Exec(ctx, "LOCK TABLE messages")
	}
	if err != nil {
		t.Fatalf("lock: %v", err)
	}
	batch := f.gen.records(5)
	var unavailable *sink.UnavailableError
	start := time.Now()
	if _, err := f.Insert(ctx, batch); !errors.As(err, &unavailable) {
		t.Errorf("insert: got error %v, want UnavailableError", err)
	}
	// The upper bound allows for the extra second that PostgreSQL gets, after txTimeout, to cancel
	// the statement.
	if elapsed := time.Since(start); elapsed < txTimeout || elapsed >= txTimeout+2*time.Second {
		t.Errorf("the insert failed after %v, want %v plus the time to cancel it", elapsed, txTimeout)
	}
	if h := f.Health(); !h.Up {
		t.Errorf("health = %+v, want up: a slow statement is not an outage", h)
	}
	if err := tx.Rollback(ctx); err != nil {
		t.Fatalf("unlock: %v", err)
	}
	if n := f.queryInt(t, "SELECT count(*) FROM messages"); n != 0 {
		t.Errorf("the failed insert left %d messages, want 0", n)
	}
	for _, r := range f.insert(t, batch...) {
		if r.Outcome != sink.InsertStored {
			t.Errorf("outcome %v, want new", r.Outcome)
		}
	}
	f.wantAllStoredOnce(t)
}

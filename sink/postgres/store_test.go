package postgres

import (
	"context"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"forebay/appliance/testenv/sim"
	"forebay/sink"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

// TestStore runs what needs a database but not a server of its own.
func TestStore(t *testing.T) {
	// Autovacuum would take locks at moments that depend on real time.
	pg := sinktest.StartPostgres(t, sinktest.WithSetting("autovacuum", "off"))
	t.Run("suite", func(t *testing.T) { testSuite(t, pg) })
	t.Run("queue", func(t *testing.T) { testQueueSuite(t, pg) })
	for _, c := range []struct {
		name string
		test func(*testing.T, *sinktest.Postgres)
	}{
		{"take-over", testTakeOver}, {"starts", testStarts},
		{"insert against take-over", testInsertAgainstTakeOver}, {"lost again", testLostAgain}, {"without a queue", testWithoutQueue}, {"lost answers", testLostAnswers},
		{"kept for delivery", testKeptForDelivery}, {"claimed", testClaimed}, {"callback after loss", testCallbackAfterLoss}, {"aside callback", testAsideCallback}, {"migrate at once", testMigrateAtOnce}, {"unfit", testUnfit}, {"metrics", testMetrics},
		{"names its server", testNamesServer},
		{"row refused", testRowRefused}, {"outcome refused", testOutcomeRefused}, {"spoiled rows", testSpoiledRows}, {"not taken", testNotTaken}, {"one account not taken", testOneAccountNotTaken}, {"poison", testPoison}, {"locked", testLocked},
		{"partitions on demand", testPartitionsOnDemand}, {"retention", testRetention}, {"texts go first", testTextsGoFirst}, {"text of an event", testTextOfAnEvent}, {"retention is no loss", testRetentionIsNoLoss}, {"clock ahead", testClockAhead}, {"timeout changes", testTimeoutChanges}, {"reclaim rows", testReclaimRows}, {"usage summed", testUsageSummed},
		{"holder", testHolder}, {"commits are durable", testDurableCommits}, {"standby gone", testStandbyGone}, {"replaced", testReplaced},
	} {
		t.Run(c.name, func(t *testing.T) {
			sim.Run(t, func(t *testing.T) { c.test(t, pg.ShareWithSimulation(t)) })
		})
	}
}

// TestBulkInsert: for a thousand messages the database is asked as often as for one, also if they have idempotency keys.
func TestBulkInsert(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		var asked statements
		w := newWorld(t, nil)
		c, err := w.cfg.poolConfig()
		if err != nil {
			t.Fatal(err)
		}
		c.ConnConfig.Tracer = &asked
		pool, err := pgxpool.NewWithConfig(t.Context(), c)
		if err != nil {
			t.Fatal(err)
		}
		w.pool.Swap(pool).Close()
		for i, count := range []int{1, 1000} {
			before := asked.Load()
			batch := w.n.records(count)
			w.insert(t, batch...)
			batch = w.n.records(count)
			for i := range batch {
				batch[i].IdempotencyKey = batch[i].ID.String()
			}
			w.insert(t, batch...)
			if n := asked.Load() - before; n != 3 {
				t.Errorf("batch %d: %d statements for two of %d messages, want a COPY for each and one for the keys", i+1, n, count)
			}
		}
		w.checkAll(t)
	})
}

// statements counts those that write messages and claims.
type statements struct{ atomic.Int64 }

func (n *statements) TraceQueryStart(ctx context.Context, _ *pgx.Conn, q pgx.TraceQueryStartData) context.Context {
	if strings.HasPrefix(q.SQL, "/* insert */") || strings.HasPrefix(q.SQL, "/* claim_keys */") {
		n.Add(1)
	}
	return ctx
}
func (n *statements) TraceQueryEnd(context.Context, *pgx.Conn, pgx.TraceQueryEndData) {}
func (n *statements) TraceCopyFromStart(ctx context.Context, _ *pgx.Conn, _ pgx.TraceCopyFromStartData) context.Context {
	n.Add(1)
	return ctx
}
func (n *statements) TraceCopyFromEnd(context.Context, *pgx.Conn, pgx.TraceCopyFromEndData) {}

// testSuite holds the store to what every store promises.
func testSuite(t *testing.T, pg *sinktest.Postgres) {
	sinktest.RunStoreSuite(t, func(t *testing.T, hooks sink.Hooks) sinktest.QueueStore {
		s := newStore(t, pg.ShareWithSimulation(t).NewDatabase(), &journal{}, func(c *Config) { c.IdempotencyTTL, c.Hooks = time.Minute, hooks })
		s.searchTimeout = -1 // the time for a page is up after its first step
		return s
	}, sinktest.WithIdempotencyTTL(time.Minute), sinktest.WithPoison(func(r *message.Record) { r.ClientRef = noise(8000) }))
}

// noise is a text that is too long for an index, and can't be compressed.
func noise(n int) string {
	text := make([]byte, n)
	for i := range text {
		text[i] = byte('!' + rand.N('~'-'!'))
	}
	return string(text)
}

// testReplaced: a database that was dropped and made anew gets its tables, while the store runs.
func testReplaced(t *testing.T, pg *sinktest.Postgres) {
	w := newWorldOn(t, pg, func(c *Config) { c.Node = 7 })
	w.insert(t, w.n.letters(1)...)
	config, err := pgx.ParseConfig(w.url)
	if err != nil {
		t.Fatal(err)
	}
	pg.ExecSQL("DROP DATABASE " + config.Database + " WITH (FORCE)")
	pg.ExecSQL("CREATE DATABASE " + config.Database + " OWNER " + config.User) // on the real clock, which nothing below reads
	later := w.n.letters(1)
	eventually(t, "the store takes messages again", func() error {
		_, err := w.Insert(t.Context(), later)
		return err
	})
	if _, err := w.Get(t.Context(), "", later[0].ID); err != nil {
		t.Error(err)
	}
}

// testDurableCommits: what a server's default would lose in a crash is not left to it. Whether standbys have it, too,
// is.
func testDurableCommits(t *testing.T, pg *sinktest.Postgres) {
	url := pg.NewDatabase()
	for set, want := range map[string]string{"off": "local", "local": "local", "on": "on", "remote_apply": "remote_apply"} {
		w := downWorld(t, pg, url+"&synchronous_commit="+set, nil)
		sinktest.StartStore(t, w.Store)
		var got string
		if err := w.queryRowInTx(t.Context(), "show", "SELECT current_setting('synchronous_commit')", nil, &got); err != nil || got != want {
			t.Errorf("where the server has %s, transactions have %s, error %v, want %s", set, got, err, want)
		}
	}
}

// testStandbyGone: where the server is to wait for a standby, nothing counts as stored that this does not have. The log would
// forget it, and a fail-over lose it.
func testStandbyGone(t *testing.T, pg *sinktest.Postgres) {
	w := newWorldOn(t, pg, nil)
	follow := func(names string) {
		pg.ExecSQL("ALTER SYSTEM SET synchronous_standby_names = '" + names + "'")
		reloadConfig(pg)
	}
	// insert cancels its call as soon as the commit waits for the standby. No timeout could do
	// that, because the virtual clock stands still during this wait.
	insert := func(batch []message.Record) error {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		result := make(chan error, 1)
		go func() {
			_, err := w.Insert(ctx, batch)
			result <- err
		}()
		for len(result) == 0 {
			if w.number(t, "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'") > 0 {
				cancel()
				break
			}
		}
		return <-result
	}
	defer follow("")
	follow("gone")
	batch := w.n.records(3)
	for insert(batch) == nil { // commits only wait once the checkpointer has read the setting
		if w.n.seq > 3000 {
			t.Fatal("messages count as stored without the standby")
		}
		batch = w.n.records(3)
	}
	if n := w.number(t, "SELECT count(*) FROM messages WHERE id = '"+batch[0].ID.String()+"'"); n != 1 {
		t.Fatalf("%d rows, want 1: the primary has it", n)
	}
	if err := insert(batch); err == nil {
		t.Error("what only the primary has counts as stored when it is inserted again")
	}
	follow("")
	w.insert(t, batch...)
}

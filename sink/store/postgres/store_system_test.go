//go:build system

package postgres

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/jackc/pgx/v5"

	"forebay/appliance/test/testenv/pgtest"
	"forebay/sink"
	"forebay/sink/store/sinktest"
	"forebay/wal/message"
)

// The tests in this file are system tests because they need either pgbouncer or the real clock. The
// real clock is needed for PostgreSQL's own timers and timestamps.

// TestStoreWorksBehindPgbouncer checks that the store works behind a real pgbouncer in transaction
// mode with default settings. pgbouncer may then use a different server connection for each
// transaction, and rejects unknown startup parameters.
func TestStoreWorksBehindPgbouncer(t *testing.T) {
	pg := pgtest.StartPostgres(t)
	f := newUnstartedFixture(t, pg, pg.StartPgbouncer()(pg.NewDatabase()), func(c *Config) { c.Node = 7 })
	sinktest.StartStore(t, f.Store)
	var wg sync.WaitGroup
	for range 8 { // more concurrent writers than pgbouncer has server connections
		webhooks := f.gen.webhookRecords(60)
		wg.Go(func() {
			for batch := range slices.Chunk(webhooks, 3) {
				results, err := f.Insert(t.Context(), batch)
				if err != nil {
					t.Error(err)
					return
				}
				changes := make([]sink.DeliveryChange, len(batch))
				for i, r := range batch {
					r.State = results[i].State
					changes[i] = sink.DeliveryChange{
						Delivery: &sink.Delivery{Record: r, Queue: f.Ownership().Queues[0]}, State: r.State,
					}
					changes[i].State.Status, changes[i].State.SentAt = message.Sent, r.StoredAt
				}
				if err := f.RecordChanges(t.Context(), changes); err != nil {
					t.Error(err)
				}
				if r, err := f.Get(t.Context(), "", batch[0].ID); err != nil || r.Status != message.Sent {
					t.Errorf("got %v, %v", r.Status, err)
				}
			}
		})
	}
	for i := range uint64(10) {
		steps := []sink.ListStep{stopStep("account", "+491"), {OptIn: new(sinktest.NewOptIn("sms", "+491", ""))}}
		if i%2 == 0 {
			steps = append(steps, stopStep("account", "rejected\x00"))
		}
		if err := f.AdvanceLists(t.Context(), i, i+1, steps); err != nil {
			t.Error(err)
		}
	}
	wg.Wait()
	f.wantStopPositions(t, 10, 0)
	if page, err := f.List(t.Context(), message.Query{Status: message.Sent, Limit: 1000}); err != nil ||
		len(page.Records) != 480 {
		t.Errorf("got %d sent messages and error %v, want 480", len(page.Records), err)
	}
}

func TestFullPoolerIsAnOutageOnlyIfItAdmitsNobody(t *testing.T) {
	const maxClients = 4
	pg := pgtest.StartPostgres(t)
	url := pg.StartPgbouncer(fmt.Sprint("max_client_conn=", maxClients))(pg.NewDatabase())
	f := newUnstartedFixture(t, pg, url, func(c *Config) { c.MaxPoolSize, c.MinPoolSize = 40, 0 })
	otherConns := openExternalConnections(t, url, maxClients)
	runInBackground(t, f.Store)
	eventually(t, "health", func() error {
		if h := f.Health(); h.Up || !strings.Contains(h.Detail, "lower database.max_pool_size") {
			return fmt.Errorf("health %+v", h)
		}
		return nil
	})

	for _, conn := range otherConns {
		conn.Close(t.Context())
	}
	eventually(t, "health", f.healthProbe(true))
	f.insert(t, f.gen.records(1)...)
	var wg sync.WaitGroup
	for range 30 {
		records := f.gen.records(20)
		wg.Go(func() {
			if _, err := f.Insert(t.Context(), records); err != nil {
				t.Errorf("insert: %v", err)
			}
		})
	}
	wg.Wait()
}

// In session mode, pgbouncer serves as many clients as it has server connections, and lets the others
// wait. In statement mode, it rejects transactions.
func TestHealthAsksForTransactionPooling(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		settings     []string
		otherClients int
	}{
		"the pool waits":    {[]string{"pool_mode=session"}, 2},
		"the monitor waits": {[]string{"pool_mode=session"}, 3},
		"statement mode":    {[]string{"pool_mode=statement"}, 0},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pg := pgtest.StartPostgres(t)
			url := pg.StartPgbouncer(test.settings...)(pg.URL())
			for range test.otherClients {
				mustSucceed(t, connect(t, url).Ping(t.Context()))
			}
			f := newUnstartedFixture(t, pg, url, func(c *Config) {
				c.Fencer, c.WaitForClusterID = &fakeCluster{}, func(context.Context) string { return "g" }
			})
			runInBackground(t, f.Store)
			eventually(t, "health", func() error {
				if h := f.Health(); !strings.Contains(h.Detail, "set pool_mode = transaction") {
					return fmt.Errorf("%+v", h)
				}
				return nil
			})
		})
	}
}

// TestPostgresAbortsTransactionOfUnresponsiveNode simulates a node that stops responding while it
// holds a lock on a whole table. PostgreSQL must abort that node's transaction.
func TestPostgresAbortsTransactionOfUnresponsiveNode(t *testing.T) {
	f := newFixture(t, nil)
	frozenConn := connect(t, f.url)
	// Send BEGIN and LOCK in one request, so that the session does not become idle until it holds
	// the lock. Disable statement_timeout, so that only idle_in_transaction_session_timeout can
	// abort the transaction.
	sql := fmt.Sprintf(beginSQL, pgx.ReadCommitted, 2000, processLockKey([16]byte{1})) +
		"; SET LOCAL statement_timeout = 0; LOCK TABLE messages"
	if _, err := frozenConn.Exec(t.Context(), sql); err != nil {
		t.Fatal(err)
	}
	if _, _, err := f.insertWithRetry(t.Context(), f.gen.records(3)); err != nil {
		t.Error(err)
	}
	if _, err := frozenConn.Exec(t.Context(), "COMMIT"); err == nil {
		t.Error("the frozen node still has its transaction")
	}
}

// TestHealthDetailNamesProcessBlockingInsert checks that while an insert is blocked, the health
// detail says what the insert is waiting for.
func TestHealthDetailNamesProcessBlockingInsert(t *testing.T) {
	f := newFixture(t, nil)
	f.insert(t, f.gen.records(1)...)
	blockingConn := connect(t, f.url)
	if _, err := blockingConn.Exec(t.Context(), "BEGIN; LOCK TABLE messages"); err != nil {
		t.Fatalf("lock: %v", err)
	}
	insertErr := make(chan error)
	go func() {
		_, _, err := f.insertWithRetry(context.Background(), f.gen.records(1))
		insertErr <- err
	}()
	waitForDetail := func(suffix string) {
		t.Helper()
		eventually(t, "health detail", func() error {
			if h := f.Health(); !h.Up || !strings.HasSuffix(h.Detail, suffix) || suffix == "" && h.Detail != "" {
				return fmt.Errorf("health: %+v", h)
			}
			return nil
		})
	}
	waitForDetail(fmt.Sprintf("waiting for Lock relation held by process %d.", blockingConn.PgConn().PID()))
	if _, err := blockingConn.Exec(t.Context(), "ROLLBACK"); err != nil {
		t.Fatalf("unlock: %v", err)
	}
	if err := <-insertErr; err != nil {
		t.Errorf("insert: %v", err)
	}
	waitForDetail("")
}

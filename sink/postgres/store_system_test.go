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

	"forebay/sink"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

// These tests need pgbouncer, or timers and timestamps of the server that run on real time.

// TestBehindPgbouncer: the store works behind a real pgbouncer in transaction mode with its defaults,
// which gives each transaction another server, and refuses parameters that it does not know.
func TestBehindPgbouncer(t *testing.T) {
	pg := sinktest.StartPostgres(t)
	w := downWorld(t, pg, pg.StartPgbouncer()(pg.NewDatabase()), func(c *Config) { c.Node = 7 })
	sinktest.StartStore(t, w.Store)
	var wg sync.WaitGroup
	for range 8 { // more than pgbouncer has servers
		letters := w.n.letters(60)
		wg.Go(func() {
			for batch := range slices.Chunk(letters, 3) {
				results, err := w.Insert(t.Context(), batch)
				if err != nil {
					t.Error(err)
					return
				}
				changes := make([]sink.Change, len(batch))
				for i, r := range batch {
					r.State = results[i].State
					changes[i] = sink.Change{Delivery: &sink.Delivery{Record: r, Queue: w.Ownership().Queues[0]}, State: r.State}
					changes[i].State.Status, changes[i].State.SentAt = message.Sent, r.StoredAt
				}
				if err := w.RecordChanges(t.Context(), changes); err != nil {
					t.Error(err)
				}
				if r, err := w.Get(t.Context(), "", batch[0].ID); err != nil || r.Status != message.Sent {
					t.Errorf("got %v, %v", r.Status, err)
				}
			}
		})
	}
	wg.Wait()
	if page, err := w.List(t.Context(), message.Query{Status: message.Sent, Limit: 1000}); err != nil || len(page.Records) != 480 {
		t.Errorf("%d messages are sent, %v", len(page.Records), err)
	}
}

// TestServerEndsTransactionOfSilentNode: a node falls silent in the middle of a call that has locked the whole table. The server ends the call.
func TestServerEndsTransactionOfSilentNode(t *testing.T) {
	w := newWorld(t, nil)
	lost := connect(t, w.url)
	// One request, so that the session is not idle before it has the lock. The lock itself may take
	// as long as it needs: the test is about idle_in_transaction_session_timeout.
	sql := fmt.Sprintf(beginSQL, pgx.ReadCommitted, 2000) + "; SET LOCAL statement_timeout = 0; LOCK TABLE messages"
	if _, err := lost.Exec(t.Context(), sql); err != nil {
		t.Fatal(err)
	}
	if _, _, err := w.insertUntilUp(t.Context(), w.n.records(3)); err != nil {
		t.Error(err)
	}
	if _, err := lost.Exec(t.Context(), "COMMIT"); err == nil {
		t.Error("the silent node still has its transaction")
	}
}

// TestHealthNamesBlockingProcess: while an insert takes long, the health says what it waits for.
func TestHealthNamesBlockingProcess(t *testing.T) {
	w := newWorld(t, nil)
	w.insert(t, w.n.records(1)...)
	other := connect(t, w.url)
	if _, err := other.Exec(t.Context(), "BEGIN; LOCK TABLE messages"); err != nil {
		t.Fatalf("lock: %v", err)
	}
	inserted := make(chan error)
	go func() {
		_, _, err := w.insertUntilUp(context.Background(), w.n.records(1))
		inserted <- err
	}()
	says := func(part string) {
		t.Helper()
		eventually(t, "the cause", func() error {
			if h := w.Health(); !h.Up || !strings.HasSuffix(h.Detail, part) || part == "" && h.Detail != "" {
				return fmt.Errorf("health: %+v", h)
			}
			return nil
		})
	}
	says(fmt.Sprintf("waits for Lock relation of process %d.", other.PgConn().PID()))
	if _, err := other.Exec(t.Context(), "ROLLBACK"); err != nil {
		t.Fatalf("unlock: %v", err)
	}
	if err := <-inserted; err != nil {
		t.Errorf("insert: %v", err)
	}
	says("")
}

package postgres

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"forebay/appliance/test/testenv/pgtest"
	"forebay/sink"
	"forebay/sink/store/sinktest"
	"forebay/wal/message"
)

// testQueueSuite runs the conformance suite for sink.Queue.
func testQueueSuite(t *testing.T, pg *pgtest.Postgres) {
	sinktest.RunQueueSuite(t, func(t *testing.T, hooks sink.StoreHooks) sinktest.QueueStore {
		return newStore(t, pg.ShareWithSimulation(t).NewDatabase(), &logBuffer{}, func(c *Config) {
			c.Node, c.Hooks = 7, hooks
		})
	}, func(s *message.State) { s.Error.Message = "nul \x00"; s.Error.ChannelCode = "half \xc3" })
}

func testFairnessSuite(t *testing.T, pg *pgtest.Postgres) {
	sinktest.RunFairnessSuite(t, func(t *testing.T, hooks sink.StoreHooks) sinktest.QueueStore {
		return newStore(t, pg.ShareWithSimulation(t).NewDatabase(), &logBuffer{}, func(c *Config) {
			c.Node, c.Hooks = 7, hooks
		})
	})
}

// testPendingDeliveryBlocksRetention checks that an expired partition is kept while one of its
// messages still has to be sent.
func testPendingDeliveryBlocksRetention(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, func(c *Config) { c.Node, c.Retention = 7, 10*oneDay })
	now := time.Now()
	f.gen.baseTime = now.Add(-12 * oneDay)
	r := f.gen.webhookRecords(1)[0]
	r.State = f.insert(t, r)[0].State
	f.exec(t, "UPDATE messages SET stored_at = accepted_at")
	for _, deliveryPending := range []bool{true, false} {
		f.mustDropExpiredPartitions(t, now)
		if _, err := f.Get(context.Background(), "", r.ID); (err == nil) != deliveryPending {
			t.Errorf("delivery pending: %v; Get returned error %v", deliveryPending, err)
		}
		if deliveryPending {
			f.markDelivered(t, []*sink.Delivery{{Record: r}})
		}
	}
	usage, err := f.Usage(context.Background(),
		message.UsageQuery{Account: "account", From: now.Add(-20 * oneDay), To: now})
	if err != nil || len(usage) != 1 || usage[0].Count != 1 || usage[0].Status != message.Delivered {
		t.Errorf("usage %+v, error %v, want one delivered", usage, err)
	}
}

// testLookupIdempotencyKeys checks that any node can find the message that holds an idempotency
// key, until the key expires.
func testLookupIdempotencyKeys(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, func(c *Config) { c.IdempotencyTTL = time.Hour })
	expiredRecord, r := f.gen.record("old"), f.gen.record("body")
	expiredRecord.ID = message.NewID(uint64(time.Now().Add(-2*time.Hour).UnixMilli()), 1, 7, message.Normal, 1)
	expiredRecord.IdempotencyKey, r.IdempotencyKey = "old", "key"
	r.Fingerprint = message.Fingerprint{1, 2, 3}
	if found, err := f.HasIdempotencyKeys(t.Context()); found || err != nil {
		t.Errorf("HasIdempotencyKeys in a new database = %v, %v", found, err)
	}
	f.insert(t, expiredRecord, r)
	if found, err := f.HasIdempotencyKeys(t.Context()); !found || err != nil {
		t.Errorf("HasIdempotencyKeys after an insert = %v, %v", found, err)
	}
	got, err := f.LookupIdempotencyKeys(context.Background(), []string{r.Account, "other", r.Account, r.Account},
		[]string{"none", "key", "key", "old"})
	if want := []IdempotencyClaim{{}, {}, {r.ID, r.Fingerprint}, {}}; err != nil || !slices.Equal(got, want) {
		t.Errorf("claims %v, error %v, want %v", got, err, want)
	}
}

// testQuarantinedMessageGetsCallback checks that if the database rejects a message's content, a
// callback reports the status "failed" for that message.
func testQuarantinedMessageGetsCallback(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, func(c *Config) {
		c.Node = 7
		c.Hooks.Router = sinktest.Router{CallbackOf: func(r *message.Record) *message.Record {
			return &message.Record{
				Message: message.Message{
					Account: r.Account, Channel: message.ChannelWebhook, Body: r.Status.String(),
				},
				Destination: "webhook:c",
			}
		}}
	})
	unstorableRecord := f.gen.record("body")
	unstorableRecord.ClientRef = incompressibleText(8000)
	for _, r := range f.insert(t, unstorableRecord) {
		if r.Outcome != sink.InsertQuarantined {
			t.Errorf("outcome %v, want quarantined", r.Outcome)
		}
	}
	if n := f.queryInt(t,
		"SELECT count(*) FROM deliveries JOIN messages USING (id) WHERE derived AND body = 'failed'"); n != 1 {
		t.Errorf("%d callbacks, want 1", n)
	}
}

// testCallbackGoesToNewQueueAfterTakeover records a delivery outcome after another node has taken
// over this node's queue. The outcome must be recorded in full, and its status callback must go
// into a new queue.
func testCallbackGoesToNewQueueAfterTakeover(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, func(c *Config) {
		c.Node = 7
		c.Hooks.Router = sinktest.Router{CallbackOf: func(r *message.Record) *message.Record {
			return &message.Record{
				Message: message.Message{
					Account: "callbacks", Channel: message.ChannelWebhook, Body: r.Status.String(),
				}, Destination: "webhook:c",
			}
		}}
	})
	// The stored status is Queued. If expectedStatus matches it, RecordChanges overwrites the
	// stored state. If not, RecordChanges merges the new state into the stored state. Test both
	// cases.
	for _, expectedStatus := range []message.Status{message.Queued, message.Sending} {
		r := f.gen.webhookRecords(1)[0]
		r.State = f.insert(t, r)[0].State
		f.exec(t, "UPDATE queues SET owner = $1, node = 9", [16]byte{9})
		state := r.State
		state.Status, state.Error = message.Failed, &message.Failure{Code: "gone", Message: "The text."}
		r.Status = expectedStatus
		if err := f.RecordChanges(context.Background(),
			[]sink.DeliveryChange{{Delivery: &sink.Delivery{Record: r}, State: state}}); err != nil {
			t.Fatalf("record: %v", err)
		}
		if got, err := f.Get(context.Background(), "", r.ID); err != nil || got.Error == nil ||
			got.Error.Message != "The text." {
			t.Errorf("state %+v, error %v", got.State, err)
		}
		if n := f.queryInt(t,
			"SELECT count(*) FROM deliveries JOIN queues USING (queue) JOIN messages m USING (id) WHERE body = "+
				"'failed' AND queues.node = 7"); n != 1 {
			t.Errorf("%d callbacks in a queue of this node, want 1", n)
		}
	}
}

// testLargeBatchOfOutcomes records more outcomes than fit into one statement. Each message and each
// delivery must get its own values.
func testLargeBatchOfOutcomes(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, func(c *Config) { c.Node = 7 })
	batch := f.gen.webhookRecords(2*maxChangesPerStatement + 2)
	var changes []sink.DeliveryChange
	for i, result := range f.insert(t, batch...) {
		batch[i].State = result.State
		change := newDeliveryChange(batch[i], result.State, time.Duration(batch[i].Seq)*time.Hour)
		if batch[i].Seq%2 == 0 {
			change.State.Status, change.State.ProviderID = message.Sent, fmt.Sprint(batch[i].Seq)
		}
		changes = append(changes, change)
	}
	if err := f.RecordChanges(t.Context(), changes); err != nil {
		t.Fatal(err)
	}
	correct := f.queryInt(t, `SELECT count(*) FROM messages m LEFT JOIN deliveries d USING (id) WHERE CASE seq % 2
		WHEN 0 THEN status = 'sent' AND provider_id = seq::text AND due_at IS NULL
		ELSE status = 'queued' AND provider_id IS NULL AND round(extract(epoch FROM due_at - now()) / 3600) = seq END`)
	if correct != len(batch) {
		t.Errorf("%d of %d outcomes were recorded correctly", correct, len(batch))
	}
}

// messageReadCounter is a pgx tracer that counts the statements that read or measure messages, and
// the rows that these statements return.
type messageReadCounter struct{ statements, rows atomic.Int64 }

func (c *messageReadCounter) TraceQueryStart(
	ctx context.Context, _ *pgx.Conn, q pgx.TraceQueryStartData,
) context.Context {
	return context.WithValue(ctx, c, strings.Contains(q.SQL, "_messages */"))
}

func (c *messageReadCounter) TraceQueryEnd(
	ctx context.Context, _ *pgx.Conn, q pgx.TraceQueryEndData,
) {
	if ctx.Value(c) == true {
		c.statements.Add(1)
		c.rows.Add(q.CommandTag.RowsAffected())
	}
}

func testReadLoadsNoMessagesBeyondByteLimit(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, func(c *Config) { c.Node = 7 })
	small, large := f.gen.webhookRecords(1000), f.gen.webhookRecords(50)
	for i := range large {
		large[i].Body = strings.Repeat("a", 100_000) // about 1 KB after compression
	}
	f.insert(t, slices.Concat(small, large)...)
	subqueue := f.readyDeliveries(t)[0].Subqueue()

	var counter messageReadCounter
	cfg, err := f.cfg.poolConfig()
	if err != nil {
		t.Fatal(err)
	}
	cfg.ConnConfig.Tracer = &counter
	pool, err := pgxpool.NewWithConfig(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	f.pool.Swap(pool).Close()
	read := func(after message.ID, maxBytes int) (deliveries []*sink.Delivery, isCut bool) {
		t.Helper()
		counter.statements.Store(0)
		counter.rows.Store(0)
		cursors := []sink.SubqueueCursor{{Subqueue: subqueue, After: after, Limit: 1000}}
		deliveries, isCut, err := f.ReadSubqueues(t.Context(), cursors, maxBytes)
		if err != nil {
			t.Fatal(err)
		}
		return deliveries, isCut
	}

	got, isCut := read(message.ID{}, 4<<20)
	if n := counter.statements.Load(); len(got) != 1000 || isCut || n != 1 {
		t.Errorf("got %d small messages in %d statements, isCut %t; want 1000 in 1",
			len(got), n, isCut)
	}
	got, isCut = read(small[999].ID, 250_000)
	if n := counter.rows.Load(); len(got) != 3 || !isCut || n != 4 {
		t.Errorf("got %d large messages from %d rows, isCut %t; want 3, and 1 row to measure them",
			len(got), n, isCut)
	}

	// The first message is missing, and the second is unreadable and reaches the limit.
	f.exec(t, "DELETE FROM messages WHERE id = $1", large[0].ID)
	f.exec(t, "UPDATE messages SET metadata = '[]' WHERE id = $1", large[1].ID)
	got, isCut = read(small[999].ID, 1)
	if len(got) != 1 || got[0].Record.ID != large[2].ID || !isCut {
		t.Errorf("got %d messages, isCut %t; want only the first readable one", len(got), isCut)
	}
	if n := f.queryInt(t, "SELECT count(*) FROM deliveries WHERE queue = 0"); n != 2 {
		t.Errorf("%d deliveries are quarantined, want 2", n)
	}
}

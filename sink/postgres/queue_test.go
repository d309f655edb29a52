package postgres

import (
	"context"
	"slices"
	"testing"
	"time"

	"forebay/sink"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

// testQueueSuite holds the store to what every queue promises.
func testQueueSuite(t *testing.T, pg *sinktest.Postgres) {
	sinktest.RunQueueSuite(t, func(t *testing.T, hooks sink.Hooks) sinktest.QueueStore {
		return newStore(t, pg.ShareWithSimulation(t).NewDatabase(), &journal{}, func(c *Config) { c.Node, c.Hooks = 7, hooks })
	}, func(s *message.State) { s.Error.Message = "nul \x00"; s.Error.ChannelCode = "half \xc3" })
}

// testKeptForDelivery: a day whose retention is over stays while something of it still has
// to be sent.
func testKeptForDelivery(t *testing.T, pg *sinktest.Postgres) {
	w := newWorldOn(t, pg, func(c *Config) { c.Node, c.Retention = 7, 10*dayLong })
	now := time.Now()
	w.n.at = now.Add(-12 * dayLong)
	r := w.n.letters(1)[0]
	r.State = w.insert(t, r)[0].State
	w.exec(t, "UPDATE messages SET stored_at = accepted_at")
	for _, existing := range []bool{true, false} {
		w.drop(t, now)
		if _, err := w.Get(context.Background(), "", r.ID); (err == nil) != existing {
			t.Errorf("message whose delivery is there: %v: error %v", existing, err)
		}
		if existing {
			w.ends(t, []*sink.Delivery{{Record: r}})
		}
	}
	usage, err := w.Usage(context.Background(), message.UsageQuery{Account: "account", From: now.Add(-20 * dayLong), To: now})
	if err != nil || len(usage) != 1 || usage[0].Count != 1 || usage[0].Status != message.Delivered {
		t.Errorf("usage %+v, error %v, want one delivered", usage, err)
	}
}

// testClaimed: any node finds out who has an idempotency key, for as long as it holds.
func testClaimed(t *testing.T, pg *sinktest.Postgres) {
	w := newWorldOn(t, pg, func(c *Config) { c.IdempotencyTTL = time.Hour })
	old, r := w.n.record("old"), w.n.record("body")
	old.ID = message.NewID(uint64(time.Now().Add(-2*time.Hour).UnixMilli()), 1, 7, message.Normal, 1)
	old.IdempotencyKey, r.IdempotencyKey = "old", "key"
	r.Fingerprint = message.Fingerprint{1, 2, 3}
	w.insert(t, old, r)
	got, err := w.LookupIdempotencyKeys(context.Background(), []string{r.Account, "other", r.Account, r.Account}, []string{"none", "key", "key", "old"})
	if want := []IdempotencyClaim{{}, {}, {r.ID, r.Fingerprint}, {}}; err != nil || !slices.Equal(got, want) {
		t.Errorf("claims %v, error %v, want %v", got, err, want)
	}
}

// testAsideCallback: a message that the database refuses has its callback.
func testAsideCallback(t *testing.T, pg *sinktest.Postgres) {
	w := newWorldOn(t, pg, func(c *Config) {
		c.Node = 7
		c.Hooks.NewCallback = func(r *message.Record) *message.Record {
			return &message.Record{Message: message.Message{Account: r.Account, Channel: message.ChannelWebhook, Body: r.Status.String()}, Destination: "webhook:c"}
		}
	})
	bad := w.n.record("body")
	bad.ClientRef = noise(8000)
	for _, r := range w.insert(t, bad) {
		if r.Outcome != sink.InsertQuarantined {
			t.Errorf("outcome %v, want set aside", r.Outcome)
		}
	}
	if n := w.number(t, "SELECT count(*) FROM deliveries JOIN messages USING (id) WHERE derived AND body = 'failed'"); n != 1 {
		t.Errorf("%d callbacks, want 1", n)
	}
}

// testCallbackAfterLoss: an outcome whose callback can't go into the queue that was lost is
// recorded whole, and the callback goes into a new one.
func testCallbackAfterLoss(t *testing.T, pg *sinktest.Postgres) {
	w := newWorldOn(t, pg, func(c *Config) {
		c.Node = 7
		c.Hooks.NewCallback = func(r *message.Record) *message.Record {
			return &message.Record{Message: message.Message{Account: "callbacks", Channel: message.ChannelWebhook, Body: r.Status.String()}, Destination: "webhook:c"}
		}
	})
	for _, known := range []message.Status{message.Queued, message.Sending} { // recorded directly, and merged
		r := w.n.letters(1)[0]
		r.State = w.insert(t, r)[0].State
		w.exec(t, "UPDATE queues SET owner = $1, node = 9", [16]byte{9})
		state := r.State
		state.Status, state.Error = message.Failed, &message.Failure{Code: "gone", Message: "The text."}
		r.Status = known
		if err := w.RecordChanges(context.Background(), []sink.Change{{Delivery: &sink.Delivery{Record: r}, State: state}}); err != nil {
			t.Fatalf("record: %v", err)
		}
		if got, err := w.Get(context.Background(), "", r.ID); err != nil || got.Error == nil || got.Error.Message != "The text." {
			t.Errorf("state %+v, error %v", got.State, err)
		}
		if n := w.number(t, "SELECT count(*) FROM deliveries JOIN queues USING (queue) JOIN messages m USING (id) WHERE body = 'failed' AND queues.node = 7"); n != 1 {
			t.Errorf("%d callbacks in a queue of this node, want 1", n)
		}
	}
}

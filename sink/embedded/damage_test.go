package embedded

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/sink"
	"forebay/wal/message"
)

// TestDamagePassed: a message that cannot be read fails nothing that is done to
// others together with it, is named in the log, and is made good by what its node
// still has of it.
func TestDamagePassed(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, nil)
		batch := make([]message.Record, 2)
		for i := range batch {
			batch[i] = w.accept(message.Message{Account: "a", To: "+4915112345678", Body: "x"})
			batch[i].Channel = message.ChannelWhatsApp
		}
		for i := range batch { // each in a block of its own
			batch[i] = w.insert(batch[i])[0]
		}
		at := time.Now().UTC().Truncate(time.Millisecond)
		for i := range batch {
			batch[i].Status, batch[i].SentAt, batch[i].ProviderID = message.Sent, at, "same"
		}
		w.record(batch...)
		w.spoil([]byte{prefixMessage}, batch[0].ID)
		w.record(batch...)
		if r, err := w.Get(context.Background(), "a", batch[1].ID); err != nil || r.Status != message.Sent {
			t.Errorf("the second is %v, %v, want it as it was", r.Status, err)
		}
		report := func(id message.ID, provider string) message.Report {
			return message.Report{Channel: message.ChannelWhatsApp, ID: id, ProviderID: provider, Status: message.Delivered, At: at.Add(time.Second)}
		}
		if err := w.ApplyReports(context.Background(), []message.Report{report(batch[0].ID, ""), report(message.ID{}, "same")}); err != nil {
			t.Errorf("report: %v", err)
		}
		if r, err := w.Get(context.Background(), "a", batch[1].ID); err != nil || r.Status != message.Delivered {
			t.Errorf("the second is %v, %v, want delivered", r.Status, err)
		}
		if _, err := w.FinalizeUnreported(context.Background(), at.Add(time.Hour), 10); err != nil {
			t.Errorf("unreported: %v", err)
		}
		if !contains(w.log, batch[0].ID.String()) {
			t.Error("the damaged message is not named")
		}
		again := batch[0]
		again.State = message.State{Status: message.Queued} // as the log has it
		w.insert(again)
		w.record(batch[0])
		if r, err := w.Get(context.Background(), "a", batch[0].ID); err != nil || r.Status != message.Sent || r.Body != "x" {
			t.Errorf("after the log brought it again, and it was sent: %v, %v, want sent", r.Status, err)
		}
	})
}

// together makes messages that are stored in one block, and have been sent since.
func (w *world) together(n int) []message.Record {
	batch := make([]message.Record, n)
	for i := range batch {
		w.accepted = w.accepted.Add(-time.Second) // accept adds one
		batch[i] = w.accept(message.Message{Account: "a", To: "+4915112345678", Body: "x"})
		batch[i].Channel = message.ChannelWhatsApp
	}
	w.insert(batch...)
	for i := range batch {
		batch[i].Status, batch[i].SentAt = message.Sent, time.Now().UTC().Truncate(time.Millisecond)
	}
	w.record(batch...)
	return batch
}

// spoilState damages the state that a message has got since it was stored.
func (w *world) spoilState(id message.ID) {
	w.edit(func(txn *badger.Txn) error { return txn.Set(stateKey(id), []byte("rubbish")) })
}

// TestDamageInABlock: when the log brings damaged messages again, no message beside them is lost, and each is there once.
func TestDamageInABlock(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		for name, spoil := range map[string]func(*world, []message.Record) [][]message.Record{
			"states": func(w *world, b []message.Record) [][]message.Record {
				w.spoilState(b[0].ID)
				w.spoilState(b[3].ID)
				return [][]message.Record{{b[0], b[3]}}
			},
			"block": func(w *world, b []message.Record) [][]message.Record {
				w.spoil([]byte{prefixMessage}, b[0].ID)
				return [][]message.Record{{b[1]}, {b[0], b[3]}, {b[2]}}
			},
		} {
			w := newWorld(t, nil)
			batch := w.together(4)
			batches := spoil(w, slices.Clone(batch))
			for range 2 { // the second time, they are known
				for _, again := range batches {
					for i := range again {
						again[i].State = message.State{Status: message.Accepted} // as the log has it
					}
					w.insert(again...)
				}
			}
			for i, r := range batch {
				want := message.Sent
				if name == "block" || i == 0 || i == 3 {
					want = message.Queued
				}
				if got, err := w.Get(t.Context(), "a", r.ID); err != nil || got.Status != want || got.Body != "x" {
					t.Errorf("%s, message %d: %v, %v, want %v", name, i, got.Status, err, want)
				}
			}
			page, err := w.List(t.Context(), message.Query{Account: "a", Limit: 10})
			if err != nil || len(page.Records) != 4 || w.count().Stored != 4 {
				t.Errorf("%s: %d messages are listed and %d counted, %v, want 4", name, len(page.Records), w.count().Stored, err)
			}
		}
	})
}

// TestEraseBesideDamage: a damaged state keeps no text of another message, not even in the same block.
func TestEraseBesideDamage(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, nil)
		batch := w.together(3)
		w.spoilState(batch[2].ID)
		if err := w.Erase(t.Context(), []message.ID{batch[0].ID}); err != nil {
			t.Errorf("erase one beside it: %v", err)
		}
		if err := w.Erase(t.Context(), []message.ID{batch[1].ID, batch[2].ID}); !isCorrupt(err) {
			t.Errorf("erase the damaged one and another: %v, want that one is damaged", err)
		}
		for _, r := range batch[:2] {
			if got, err := w.Get(t.Context(), "", r.ID); err != nil || got.Body != "" {
				t.Errorf("%v is not erased, error %v", r.ID, err)
			}
		}
	})
}

// TestDamageListed: whichever index a list walks, it leaves out the message that is
// damaged, names it in the log and goes on with the others, over pages, too.
func TestDamageListed(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, nil)
		batch := make([]message.Record, 4)
		for i := range batch {
			batch[i] = w.accept(message.Message{Account: "a", ClientRef: "ref", To: "b@c.example", Body: "x"})
			batch[i].Channel = message.ChannelEmail
		}
		for i := range batch {
			batch[i] = w.insert(batch[i])[0]
		}
		at := time.Now().UTC().Truncate(time.Millisecond)
		for i := range batch {
			batch[i].Status, batch[i].FailedAt = message.Failed, at
		}
		w.record(batch...)
		queries := map[string]message.Query{"account": {Account: "a"}, "client_ref": {Account: "a", ClientRef: "ref"}, "status": {Account: "a", Status: message.Failed},
			"status of all": {Status: message.Failed}, "all": {}, "recipient": {Account: "a", To: "b@c.example"}}
		wants := func(when string, want ...message.Record) {
			t.Helper()
			for name, q := range queries {
				for q.Limit = 1; q.Limit <= len(batch); q.Limit++ {
					var got []message.ID
					for page, more := q, true; more; {
						listed, err := w.List(context.Background(), page)
						if err != nil {
							t.Fatalf("%s, by %s: %v", when, name, err)
						}
						for _, r := range listed.Records {
							got = append(got, r.ID)
						}
						page.Before, more = listed.Next, !listed.Next.IsZero()
					}
					if len(got) != len(want) {
						t.Fatalf("%s, by %s, %d a page: %v, want %d messages", when, name, q.Limit, got, len(want))
					}
					for i := range got {
						if got[i] != want[len(want)-1-i].ID {
							t.Errorf("%s, by %s, %d a page: %v", when, name, q.Limit, got)
						}
					}
				}
			}
		}
		wants("whole", batch...)
		w.spoil([]byte{prefixMessage}, batch[1].ID)
		wants("a damaged message", batch[0], batch[2], batch[3])
		if !contains(w.log, batch[1].ID.String()) {
			t.Error("the damaged message is not named")
		}
		w.spoil(accountPrefix(prefixAccount, "a"), batch[3].ID)
		if page, err := w.List(context.Background(), message.Query{Account: "a", Limit: 10}); err != nil || len(page.Records) != 2 {
			t.Errorf("with a damaged index: %d messages, %v, want those that it still names", len(page.Records), err)
		}
		if seq, err := w.FirstSequenceSince(context.Background(), batch[1].ID.Node(), batch[1].ID.Time()); err != nil || seq != batch[2].Seq {
			t.Errorf("first since the damaged one: %d, %v, want %d", seq, err, batch[2].Seq)
		}
	})
}

// TestDamagedClaimsAndCounts: neither a claim nor a count that cannot be read keeps what is
// too old, or what is new.
func TestDamagedClaimsAndCounts(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, func(c *Config) { c.Retention, c.IdempotencyTTL = 24*time.Hour, time.Hour })
		w.accepted = time.Now().Add(-72 * time.Hour)
		r := w.insert(w.accept(message.Message{Account: "b", IdempotencyKey: "k"}))[0]
		w.edit(func(txn *badger.Txn) error {
			if err := txn.Set(idempotencyKey("b", "k"), []byte("rubbish")); err != nil {
				return err
			}
			return txn.Set(usageKey(sink.UsageKeyOf(&r, message.Stored)), []byte("rubbish"))
		})
		w.insert(w.accept(message.Message{Account: "b"}))
		if err := w.deleteExpiredMessages(context.Background()); err != nil {
			t.Fatalf("retain: %v", err)
		}
		if keys := w.keys(); keys[prefixMessage] != 0 || keys[prefixIdempotency] != 0 {
			t.Errorf("%d messages and %d claims are left", keys[prefixMessage], keys[prefixIdempotency])
		}
		if !contains(w.log, "count") || !contains(w.log, "claim") {
			t.Errorf("the log does not tell of both:\n%s", w.log)
		}
	})
}

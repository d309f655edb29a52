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

// TestCorruptMessageDoesNotBlockOthers corrupts one stored message. Operations that also cover
// other messages must still succeed. The log must name the corrupt message, and inserting that
// message again from the WAL must repair it.
func TestCorruptMessageDoesNotBlockOthers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		batch := make([]message.Record, 2)
		for i := range batch {
			batch[i] = f.newRecord(message.Message{Account: "a", To: "+4915112345678", Body: "x"})
			batch[i].Channel = message.ChannelWhatsApp
		}
		for i := range batch { // insert separately, so that each message gets its own block
			batch[i] = f.insert(batch[i])[0]
		}
		at := time.Now().UTC().Truncate(time.Millisecond)
		for i := range batch {
			batch[i].Status, batch[i].SentAt, batch[i].ProviderID = message.Sent, at, "same"
		}
		f.saveMessageStates(batch...)
		f.corruptBlock([]byte{keyPrefixMessage}, batch[0].ID)
		f.saveMessageStates(batch...)
		if r, err := f.Get(context.Background(), "a", batch[1].ID); err != nil || r.Status != message.Sent {
			t.Errorf("the intact message is %v, %v, want sent", r.Status, err)
		}
		report := func(id message.ID, providerID string) message.Report {
			return message.Report{
				Channel: message.ChannelWhatsApp, ID: id, ProviderID: providerID, Status: message.Delivered,
				At: at.Add(time.Second),
			}
		}
		if err := f.ApplyReports(context.Background(),
			[]message.Report{report(batch[0].ID, ""), report(message.ID{}, "same")}); err != nil {
			t.Errorf("report: %v", err)
		}
		if r, err := f.Get(context.Background(), "a", batch[1].ID); err != nil || r.Status != message.Delivered {
			t.Errorf("the intact message is %v, %v, want delivered", r.Status, err)
		}
		if _, err := f.FinalizeUnreportedMessages(context.Background(), at.Add(time.Hour), 10); err != nil {
			t.Errorf("unreported: %v", err)
		}
		if !contains(f.log, batch[0].ID.String()) {
			t.Error("the log does not name the corrupt message")
		}
		replayedRecord := batch[0]
		replayedRecord.State = message.State{Status: message.Queued} // the state that the WAL has for the message
		f.insert(replayedRecord)
		f.saveMessageStates(batch[0])
		if r, err := f.Get(context.Background(), "a", batch[0].ID); err != nil || r.Status != message.Sent ||
			r.Body != "x" {
			t.Errorf("after a reinsert and a send: got %v, %v, want sent", r.Status, err)
		}
	})
}

// insertSentBlock inserts n messages into one block and records them as sent.
func (f *fixture) insertSentBlock(n int) []message.Record {
	batch := make([]message.Record, n)
	for i := range batch {
		// newRecord advances the acceptance time by one second, which would spread the messages
		// over several blocks. Subtract that second first, so that all messages share one block.
		f.lastAcceptedAt = f.lastAcceptedAt.Add(-time.Second)
		batch[i] = f.newRecord(message.Message{Account: "a", To: "+4915112345678", Body: "x"})
		batch[i].Channel = message.ChannelWhatsApp
	}
	f.insert(batch...)
	for i := range batch {
		batch[i].Status, batch[i].SentAt = message.Sent, time.Now().UTC().Truncate(time.Millisecond)
	}
	f.saveMessageStates(batch...)
	return batch
}

// corruptMessageState overwrites the state key of a message with garbage.
func (f *fixture) corruptMessageState(id message.ID) {
	f.updateBadgerDirectly(func(txn *badger.Txn) error { return txn.Set(messageStateKey(id), []byte("rubbish")) })
}

// TestReinsertAfterCorruptionKeepsOtherMessagesInBlock reinserts messages from the WAL after their
// stored copies were corrupted. The store writes several messages together as one block. The other
// messages in an affected block must not be lost, and each message must be stored once.
func TestReinsertAfterCorruptionKeepsOtherMessagesInBlock(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		for name, corrupt := range map[string]func(*fixture, []message.Record) [][]message.Record{
			"states": func(f *fixture, b []message.Record) [][]message.Record {
				f.corruptMessageState(b[0].ID)
				f.corruptMessageState(b[3].ID)
				return [][]message.Record{{b[0], b[3]}}
			},
			"block": func(f *fixture, b []message.Record) [][]message.Record {
				f.corruptBlock([]byte{keyPrefixMessage}, b[0].ID)
				return [][]message.Record{{b[1]}, {b[0], b[3]}, {b[2]}}
			},
		} {
			f := newFixture(t, nil)
			batch := f.insertSentBlock(4)
			batches := corrupt(f, slices.Clone(batch))
			for range 2 { // in the second iteration, the messages are already stored
				for _, replayedBatch := range batches {
					for i := range replayedBatch {
						// Give the message the state that it would have if it were read from the
						// WAL.
						replayedBatch[i].State = message.State{Status: message.Accepted}
					}
					f.insert(replayedBatch...)
				}
			}
			for i, r := range batch {
				want := message.Sent
				if name == "block" || i == 0 || i == 3 {
					want = message.Queued
				}
				if got, err := f.Get(t.Context(), "a", r.ID); err != nil || got.Status != want || got.Body != "x" {
					t.Errorf("%s, message %d: %v, %v, want %v", name, i, got.Status, err, want)
				}
			}
			page, err := f.List(t.Context(), message.Query{Account: "a", Limit: 10})
			if err != nil || len(page.Records) != 4 || f.countMessages().Stored != 4 {
				t.Errorf("%s: %d messages are listed and %d counted, %v, want 4",
					name, len(page.Records), f.countMessages().Stored, err)
			}
		}
	})
}

// TestCorruptStateDoesNotBlockErase corrupts the delivery state of one message. Erasing other
// messages must still work, even if they are in the same block as the corrupt message.
func TestCorruptStateDoesNotBlockErase(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		batch := f.insertSentBlock(3)
		f.corruptMessageState(batch[2].ID)
		if err := f.EraseMessages(t.Context(), []message.ID{batch[0].ID}); err != nil {
			t.Errorf("erase an intact message in the same block: %v", err)
		}
		if err := f.EraseMessages(t.Context(), []message.ID{batch[1].ID, batch[2].ID}); !isCorrupt(err) {
			t.Errorf("erase an intact and a corrupt message: got %v, want a corruption error", err)
		}
		for _, r := range batch[:2] {
			if got, err := f.Get(t.Context(), "", r.ID); err != nil || got.Body != "" {
				t.Errorf("%v is not erased, error %v", r.ID, err)
			}
		}
	})
}

// TestListSkipsCorruptMessage checks that List omits a corrupt message, logs it, and returns all
// other messages. This must hold whichever index List scans, and for every page size.
func TestListSkipsCorruptMessage(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		batch := make([]message.Record, 4)
		for i := range batch {
			batch[i] = f.newRecord(message.Message{Account: "a", ClientRef: "ref", To: "b@c.example", Body: "x"})
			batch[i].Channel = message.ChannelEmail
		}
		for i := range batch {
			batch[i] = f.insert(batch[i])[0]
		}
		at := time.Now().UTC().Truncate(time.Millisecond)
		for i := range batch {
			batch[i].Status, batch[i].FailedAt = message.Failed, at
		}
		f.saveMessageStates(batch...)
		queries := map[string]message.Query{"account": {Account: "a"}, "client_ref": {Account: "a", ClientRef: "ref"},
			"status":                 {Account: "a", Status: message.Failed},
			"status across accounts": {Status: message.Failed}, "all": {},
			"recipient": {Account: "a", To: "b@c.example"}}
		checkListed := func(when string, want ...message.Record) {
			t.Helper()
			for name, q := range queries {
				for q.Limit = 1; q.Limit <= len(batch); q.Limit++ {
					var got []message.ID
					for pageQuery, hasMore := q, true; hasMore; {
						listedPage, err := f.List(context.Background(), pageQuery)
						if err != nil {
							t.Fatalf("%s, by %s: %v", when, name, err)
						}
						for _, r := range listedPage.Records {
							got = append(got, r.ID)
						}
						pageQuery.Cursor, hasMore = listedPage.Next, !listedPage.Next.IsZero()
					}
					if len(got) != len(want) {
						t.Fatalf("%s, by %s, page size %d: got %v, want %d messages",
							when, name, q.Limit, got, len(want))
					}
					for i := range got {
						if got[i] != want[len(want)-1-i].ID {
							t.Errorf("%s, by %s, page size %d: got %v, want newest first", when, name, q.Limit, got)
						}
					}
				}
			}
		}
		checkListed("intact store", batch...)
		f.corruptBlock([]byte{keyPrefixMessage}, batch[1].ID)
		checkListed("one corrupt message", batch[0], batch[2], batch[3])
		if !contains(f.log, batch[1].ID.String()) {
			t.Error("the log does not name the corrupt message")
		}
		f.corruptBlock(accountIndexKeyPrefix(prefixAccountIndex, "a"), batch[3].ID)
		if page, err := f.List(context.Background(),
			message.Query{Account: "a", Limit: 10}); err != nil || len(page.Records) != 2 {
			t.Errorf("with a corrupt index block: got %d messages, %v, "+
				"want the 2 that are still indexed", len(page.Records), err)
		}
		if seq, err := f.FirstSequenceSince(context.Background(), batch[1].ID.Node(), batch[1].ID.Time()); err != nil ||
			seq != batch[2].Seq {
			t.Errorf("FirstSequenceSince(corrupt message) = %d, %v, want %d", seq, err, batch[2].Seq)
		}
	})
}

// TestCorruptIdempotencyKeysAndUsageCountsAreSkipped checks that a corrupt idempotency key entry or
// usage count blocks neither inserts nor retention.
func TestCorruptIdempotencyKeysAndUsageCountsAreSkipped(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, func(c *Config) { c.Retention, c.IdempotencyTTL = 24*time.Hour, time.Hour })
		f.lastAcceptedAt = time.Now().Add(-72 * time.Hour)
		r := f.insert(f.newRecord(message.Message{Account: "b", IdempotencyKey: "k"}))[0]
		f.updateBadgerDirectly(func(txn *badger.Txn) error {
			if err := txn.Set(idempotencyIndexKey("b", "k"), []byte("rubbish")); err != nil {
				return err
			}
			return txn.Set(usageKey(sink.UsageKeyOf(&r, message.Stored)), []byte("rubbish"))
		})
		f.insert(f.newRecord(message.Message{Account: "b"}))
		if err := f.deleteExpiredMessages(context.Background()); err != nil {
			t.Fatalf("apply retention: %v", err)
		}
		if keys := f.countEntriesByKeyPrefix(); keys[keyPrefixMessage] != 0 || keys[keyPrefixIdempotencyKey] != 0 {
			t.Errorf("%d messages and %d claims are left", keys[keyPrefixMessage], keys[keyPrefixIdempotencyKey])
		}
		if !contains(f.log, "count") || !contains(f.log, "claim") {
			t.Errorf("the log does not mention both the count and the claim:\n%s", f.log)
		}
	})
}

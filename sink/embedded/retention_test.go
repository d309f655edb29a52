package embedded

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/dgraph-io/badger/v4"
	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	"forebay/appliance/testenv/sim"
	"forebay/sink"
	"forebay/wal/message"
)

// TestRetentionDeletesWhatIsOldAndNothingElse: whatever is stored, after a
// round of retention there are the messages younger than the limit with all
// their keys, and no key of any other.
func TestRetentionDeletesWhatIsOldAndNothingElse(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		const limit = 24 * time.Hour
		w := newWorld(t, func(c *Config) { c.Retention, c.IdempotencyTTL = limit, time.Hour })
		rapid.Check(sim.TB(t), func(t *rapid.T) {
			w.seq = 0
			now := time.Now()
			ages := rapid.SliceOfN(rapid.IntRange(0, 48*60), 0, 40).Draw(t, "ages in minutes")
			var young []message.Record
			want := map[byte]int{'x': 1}
			claims := make(map[string]message.Record)
			for _, age := range ages {
				w.accepted = now.Add(-time.Duration(age)*time.Minute + 30*time.Second)
				m := message.Message{Account: rapid.SampledFrom([]string{"a", "ab"}).Draw(t, "account"), ClientRef: rapid.SampledFrom([]string{"", "r"}).Draw(t, "ref"),
					IdempotencyKey: rapid.SampledFrom([]string{"", "k", "bk"}).Draw(t, "key"), Body: "hello"}
				if rapid.IntRange(0, 9).Draw(t, "gap") == 0 {
					w.seq += 700
				}
				r := w.insert(w.accept(m))[0]
				claim := m.Account + "\x00" + m.IdempotencyKey
				if c, ok := claims[claim]; m.IdempotencyKey != "" && r.Status == message.Stored && (!ok || r.AcceptedAt().After(c.AcceptedAt())) {
					claims[claim] = r
				}
				if now.Sub(r.AcceptedAt()) > limit {
					continue
				}
				young = append(young, r)
				want[prefixMessage]++
				want[prefixAccount]++
				if m.ClientRef != "" {
					want[prefixClientRef]++
				}
			}
			for _, c := range claims {
				if now.Sub(c.AcceptedAt()) <= limit {
					want[prefixIdempotency]++
				}
			}
			used := w.usage(now)
			if err := w.deleteExpiredMessages(context.Background()); err != nil {
				t.Fatalf("retain: %v", err)
			}
			if diff := cmp.Diff(used, w.usage(now)); diff != "" {
				t.Errorf("usage after retention (-want +got):\n%s", diff)
			}
			got := w.keys()
			delete(got, prefixUsage) // what was deleted counts on: looked at above
			if diff := cmp.Diff(want, got); diff != "" {
				t.Errorf("keys (-want +got):\n%s", diff)
			}
			for _, r := range young {
				got, err := w.Get(context.Background(), r.Account, r.ID)
				if err != nil {
					t.Fatalf("get: %v", err)
				}
				if diff := cmp.Diff(r, got); diff != "" {
					t.Errorf("record (-want +got):\n%s", diff)
				}
			}
			if tally := w.count(); w.seq > 0 && tally != (sink.MessageCounts{Stored: uint64(len(young)), Final: uint64(len(young))}) {
				t.Errorf("tally = %+v, want %d", tally, len(young))
			}
			w.clear()
		})
	})
}

// usage counts what both accounts have had accepted in the days until now.
func (w *world) usage(now time.Time) (all []message.UsageCount) {
	w.t.Helper()
	for _, account := range []string{"a", "ab"} {
		counts, err := w.Usage(context.Background(), message.UsageQuery{Account: account, From: now.Add(-96 * time.Hour), To: now.Add(24 * time.Hour)})
		if err != nil {
			w.t.Fatalf("usage: %v", err)
		}
		all = append(all, counts...)
	}
	return all
}

// clear empties the tree for the next run, whose numbers begin anew.
func (w *world) clear() {
	w.verifyCursor.Store(&message.SeqPosition{})
	w.edit(func(txn *badger.Txn) error {
		for item := range scanPrefix(context.Background(), txn, nil, nil) {
			if item.Key()[0] != checkpointKey[0] {
				if err := txn.Delete(item.KeyCopy(nil)); err != nil {
					return err
				}
			}
		}
		return nil
	})
}

// TestRetentionGivesSpaceBack: a store that takes in much more than it keeps
// does not grow with what it took in. Its memtables are small, so that there
// are many tables and compactions all the same.
func TestRetentionGivesSpaceBack(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, func(c *Config) { c.Retention, c.IdempotencyTTL = 24*time.Hour, time.Hour })
		w.accepted = time.Now().Add(-1000 * time.Hour)
		rng := rand.NewChaCha8([32]byte{})
		body := make([]byte, 8<<10)
		const rounds, batches, size = 30, 4, 100 // 3 MiB a round
		for range rounds {
			for range batches {
				var b []message.Record
				for range size {
					_, _ = rng.Read(body) // never fails
					for i := range body {
						body[i] = ' ' + body[i]%64
					}
					b = append(b, w.accept(message.Message{Body: string(body)}))
				}
				w.insert(b...)
			}
			if err := w.deleteExpiredMessages(context.Background()); err != nil {
				t.Fatalf("retain: %v", err)
			}
		}
		if n := w.keys()[prefixMessage]; n != 0 {
			t.Fatalf("%d messages are left", n)
		}
		deadline := time.Now().Add(time.Minute) // compaction comes behind
		for diskBytes(w.cfg.Dir) > 60<<20 {     // it goes up and down between 22 and 41, however many rounds there are; if nothing were deleted there were 117
			time.Sleep(50 * time.Millisecond)
			if time.Now().After(deadline) {
				t.Fatalf("the empty store has %d MiB on disk", diskBytes(w.cfg.Dir)>>20)
			}
		}
	})
}

// TestRetentionLeavesWhatItCannotRead: a damaged message stays, is named, and
// does not keep the others.
func TestRetentionLeavesWhatItCannotRead(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, func(c *Config) { c.Retention, c.IdempotencyTTL = 24*time.Hour, time.Hour })
		w.accepted = time.Now().Add(-48 * time.Hour)
		var batch []message.Record
		for range 5 {
			batch = append(batch, w.accept(message.Message{Body: "hello"}))
		}
		for _, r := range batch {
			w.insert(r)
		}
		bad := batch[2].ID
		w.spoil([]byte{prefixMessage}, bad)
		if err := w.deleteExpiredMessages(context.Background()); err != nil {
			t.Fatalf("retain: %v", err)
		}
		if n := w.keys()[prefixMessage]; n != 1 {
			t.Errorf("%d messages are left, want the damaged one", n)
		}
		if !contains(w.log, bad.String()) {
			t.Errorf("the log does not name %s:\n%s", bad, w.log)
		}
	})
}

// TestRetentionIsNoLoss: an old message that still has to be sent stays, and those that were deleted
// around it are not missing.
func TestRetentionIsNoLoss(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, func(c *Config) { c.Retention, c.IdempotencyTTL, c.Node = 24*time.Hour, time.Hour, 1 })
		w.accepted = time.Now().Add(-48 * time.Hour)
		waits := w.accept(message.Message{Body: "hello", SendAt: time.Now().Add(time.Hour)})
		waits.Channel, waits.Destination = message.ChannelWebhook, "webhook:x.test:443/x"
		w.insert(waits)
		for range 10 {
			w.insert(w.accept(message.Message{Body: "hello"}))
		}
		w.accepted = time.Now().Add(-time.Hour)
		w.insert(w.accept(message.Message{Body: "hello"}))
		if err := w.deleteExpiredMessages(t.Context()); err != nil {
			t.Fatal(err)
		}
		if n := w.keys()[prefixMessage]; n != 2 {
			t.Fatalf("%d messages are left, want the one that waits and the new one", n)
		}
		kept, err := w.RetentionCutoff(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		w.applySettings(sink.Settings{Retention: 90 * 24 * time.Hour}) // what was deleted before stays so
		if later, err := w.RetentionCutoff(t.Context()); err != nil || time.Since(later) > 25*time.Hour {
			t.Errorf("with a longer retention everything since %v counts (%v)", later, err)
		}
		first, err := w.FirstSequenceSince(t.Context(), 1, kept)
		if missing, failed := w.MissingSequences(t.Context(), 1, first, w.seq, 100); err != nil || failed != nil || len(missing) > 0 {
			t.Errorf("from %d on, %v are missing (%v, %v)", first, missing, err, failed)
		}
	})
}

// TestRetentionGoesOnWhenInsertsStop: a full disk is what retention cures.
func TestRetentionGoesOnWhenInsertsStop(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, func(c *Config) { c.Retention, c.IdempotencyTTL, c.MinFreeBytes = 24*time.Hour, time.Hour, 100<<20 })
		w.accepted = time.Now().Add(-48 * time.Hour)
		w.insert(w.accept(message.Message{Body: "hello"}))
		w.setFree(99 << 20)
		if err := w.deleteExpiredMessages(context.Background()); err != nil {
			t.Errorf("retain: %v", err)
		}
		if diff := cmp.Diff(map[byte]int{'x': 1, prefixUsage: 1}, w.keys()); diff != "" {
			t.Errorf("keys (-want +got):\n%s", diff)
		}
	})
}

// TestForEver: without a limit nothing goes.
func TestForEver(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, func(c *Config) { c.Retention = 0 })
		w.accepted = time.Unix(1_000_000_000, 0)
		w.insert(w.accept(message.Message{Body: "hello"}))
		if err := w.deleteExpiredMessages(context.Background()); err != nil {
			t.Errorf("retain: %v", err)
		}
		if got := w.count(); got.Stored != 1 {
			t.Errorf("tally = %v, want the message", got)
		}
	})
}

// TestAuditFindsWhatIsLost: messages that Badger has lost without a word are missing, and
// those of a damaged block, too.
func TestAuditFindsWhatIsLost(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, nil)
		var batch []message.Record
		for range 3000 {
			batch = append(batch, w.accept(message.Message{Body: "hello"}))
		}
		for at, end := range []int{1, 2, 1022, 1023, 1024, 1499, 1500, 2999, 3000} {
			w.insert(batch[[]int{0, 1, 2, 1022, 1023, 1024, 1499, 1500, 2999}[at]:end]...) // what will be lost is alone in its block
		}
		if got := w.missing(); len(got) > 0 {
			t.Fatalf("missing %v of a sound store", got)
		}
		lost := []uint64{1, 2, 1023, 1024, 1500, 3000}
		for _, seq := range lost[1:] {
			w.block([]byte{prefixMessage}, batch[seq-1].ID, func(txn *badger.Txn, key []byte) error { return txn.Delete(key) })
		}
		w.spoil([]byte{prefixMessage}, batch[0].ID)
		if diff := cmp.Diff(lost, w.missing()); diff != "" {
			t.Errorf("missing (-want +got):\n%s", diff)
		}
		if want := (sink.MessageCounts{Stored: 2994, Final: 2994}); w.count() != want {
			t.Errorf("tally = %+v, want %+v", w.count(), want)
		}
		for from := uint64(1); from <= 3000; from += 500 { // stretch by stretch, as an audit does
			tally, err := w.CountInRange(context.Background(), 1, from, from+499)
			missing, failed := w.MissingSequences(context.Background(), 1, from, from+499, 500)
			if err != nil || failed != nil || tally.Stored+uint64(len(missing)) != 500 {
				t.Errorf("from %d on %d are stored and %d missing, want 500 in all (%v, %v)", from, tally.Stored, len(missing), err, failed)
			}
		}
	})
}

// TestInsertPassesDamage: a damaged claim or message fails no batch, and the message is
// replaced by what the log has.
func TestInsertPassesDamage(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, nil)
		first := w.insert(w.accept(message.Message{Account: "a", IdempotencyKey: "k", Body: "hello"}))
		w.insert(w.accept(message.Message{Account: "a"}))
		w.spoil([]byte{prefixMessage}, first[0].ID)
		w.edit(func(txn *badger.Txn) error { return txn.Set(idempotencyKey("a", "k"), []byte("rubbish")) })
		again := first[0]
		again.State = message.State{Status: message.Accepted}
		results, err := w.Insert(context.Background(), []message.Record{again, w.accept(message.Message{Account: "a", IdempotencyKey: "k"})})
		if err != nil {
			t.Fatalf("insert: %v", err)
		}
		if results[0].Outcome != sink.InsertNew || results[1].Outcome != sink.InsertDuplicate || results[1].State.DuplicateOf != again.ID {
			t.Errorf("results = %+v", results)
		}
		if got := w.missing(); len(got) > 0 {
			t.Errorf("missing %v", got)
		}
	})
}

func contains(s fmt.Stringer, part string) bool { return strings.Contains(s.String(), part) }

// TestCountsExpire: what deleted messages counted is kept for its time, and a report whose
// message never comes, too. Then Badger drops them.
func TestCountsExpire(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, func(c *Config) { c.Retention = 24 * time.Hour })
		w.insert(w.accept(message.Message{}))
		report := message.Report{Channel: message.ChannelWhatsApp, ProviderID: "x", Status: message.Delivered, At: time.Now()}
		if err := w.ApplyReports(context.Background(), []message.Report{report}); err != nil {
			t.Fatalf("report: %v", err)
		}
		w.edit(func(txn *badger.Txn) error {
			for kind, want := range map[byte]time.Duration{prefixUsage: sink.UsageRetention + 24*time.Hour, prefixEarlyReport: sink.EarlyReportRetention, prefixMessage: 0} {
				for item := range scanPrefix(context.Background(), txn, []byte{kind}, nil) {
					left := time.Until(time.Unix(int64(item.ExpiresAt()), 0))
					if want == 0 && item.ExpiresAt() != 0 || want != 0 && (left > want || left < want-time.Hour) {
						t.Errorf("%q expires in %v, want %v", item.Key(), left, want)
					}
				}
				if w.keys()[kind] != 1 {
					t.Errorf("%d keys of kind %q, want 1", w.keys()[kind], kind)
				}
			}
			return nil
		})
	})
}

// diskBytes adds up the blocks that dir's files have: their lengths say nothing,
// for Badger maps them sparsely. What vanishes meanwhile does not count.
func diskBytes(dir string) (total int64) {
	entries, _ := os.ReadDir(dir)
	for _, e := range entries {
		if info, err := e.Info(); err == nil {
			total += info.Sys().(*syscall.Stat_t).Blocks * 512
		}
	}
	return total
}

// TestTextsGoFirst: where a plan keeps texts for less time, they go and the record stays, as every index has it. It keeps its
// idempotency key. A damaged message does not keep the others' texts.
func TestTextsGoFirst(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, nil)
		damaged := w.insert(w.accept(message.Message{Body: "hello", ContentExpiresAt: time.Now().Add(-2 * time.Hour)}))
		w.spoil([]byte{prefixMessage}, damaged[0].ID)
		var all []message.Record
		for i := range 600 { // several blocks
			m := message.Message{To: "ann", Body: "hello", ClientRef: "r", IdempotencyKey: fmt.Sprint(i), ContentExpiresAt: time.Now().Add(time.Duration(i%3-1) * time.Hour).UTC().Truncate(time.Millisecond)}
			r := w.accept(m)
			r.Attempts = []message.Attempt{{Number: 1, Outcome: "temporary_failure", Response: "hello"}}
			all = append(all, r)
		}
		w.insert(all...)
		for range 2 {
			if err := w.eraseExpiredContent(t.Context()); !isCorrupt(err) {
				t.Fatalf("%v, want that one is damaged", err)
			}
		}
		for i := range all {
			if i%3 < 2 {
				all[i].Body, all[i].ContentExpiresAt, all[i].Attempts[0].Response = "", time.Time{}, ""
			}
		}
		page, err := w.List(t.Context(), message.Query{ClientRef: "r", To: "ann", Limit: 1000})
		slices.Reverse(page.Records)
		if diff := cmp.Diff(all, page.Records); diff != "" || err != nil {
			t.Errorf("%v, (-want +got):\n%s", err, diff)
		}
		if again := w.insert(w.accept(message.Message{IdempotencyKey: "0"})); again[0].DuplicateOf != all[0].ID {
			t.Errorf("a repeat of one whose text is gone is %v, want a duplicate", again[0].Status)
		}
	})
}

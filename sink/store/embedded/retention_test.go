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

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/sink"
	"forebay/wal/message"
)

// TestRetentionDeletesOnlyExpiredMessages checks, for arbitrary messages, that a retention run
// keeps all keys of the unexpired messages and no key of any expired message.
func TestRetentionDeletesOnlyExpiredMessages(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		const limit = 24 * time.Hour
		f := newFixture(t, func(c *Config) { c.Retention, c.IdempotencyTTL = limit, time.Hour })
		testenv.CheckProperty(sim.TB(t), func(t *rapid.T) {
			f.seq = 0
			now := time.Now()
			ages := rapid.SliceOfN(rapid.IntRange(0, 48*60), 0, 40).Draw(t, "ages in minutes")
			var unexpired []message.Record
			want := map[byte]int{'x': 1}
			ownerByIdempotencyKey := make(map[string]message.Record)
			for _, age := range ages {
				f.lastAcceptedAt = now.Add(-time.Duration(age)*time.Minute + 30*time.Second)
				m := message.Message{Account: rapid.SampledFrom([]string{"a", "ab"}).Draw(t, "account"),
					ClientRef:      rapid.SampledFrom([]string{"", "r"}).Draw(t, "ref"),
					IdempotencyKey: rapid.SampledFrom([]string{"", "k", "bk"}).Draw(t, "key"), Body: "hello"}
				if rapid.IntRange(0, 9).Draw(t, "gap") == 0 {
					f.seq += 700
				}
				r := f.insert(f.newRecord(m))[0]
				accountAndKey := m.Account + "\x00" + m.IdempotencyKey
				if c, ok := ownerByIdempotencyKey[accountAndKey]; m.IdempotencyKey != "" &&
					r.Status == message.Stored && (!ok || r.AcceptedAt().After(c.AcceptedAt())) {
					ownerByIdempotencyKey[accountAndKey] = r
				}
				if now.Sub(r.AcceptedAt()) > limit {
					continue
				}
				unexpired = append(unexpired, r)
				want[keyPrefixMessage]++
				want[prefixAccountIndex]++
				if m.ClientRef != "" {
					want[keyPrefixClientRef]++
					want[keyPrefixAccountClientRef]++
				}
			}
			for _, c := range ownerByIdempotencyKey {
				if now.Sub(c.AcceptedAt()) <= limit {
					want[keyPrefixIdempotencyKey]++
				}
			}
			usageBefore := f.recentUsage(now)
			if err := f.deleteExpiredMessages(context.Background()); err != nil {
				t.Fatalf("apply retention: %v", err)
			}
			if diff := cmp.Diff(usageBefore, f.recentUsage(now)); diff != "" {
				t.Errorf("usage after retention (-want +got):\n%s", diff)
			}
			got := f.countEntriesByKeyPrefix()
			// Ignore the usage counts, which were checked above. They are meant to remain after
			// retention has deleted the messages.
			delete(got, keyPrefixUsage)
			if diff := cmp.Diff(want, got); diff != "" {
				t.Errorf("keys (-want +got):\n%s", diff)
			}
			for _, r := range unexpired {
				got, err := f.Get(context.Background(), r.Account, r.ID)
				if err != nil {
					t.Fatalf("get: %v", err)
				}
				if diff := cmp.Diff(r, got); diff != "" {
					t.Errorf("record (-want +got):\n%s", diff)
				}
			}
			if counts := f.countMessages(); f.seq > 0 &&
				counts != (sink.MessageCounts{Stored: uint64(len(unexpired)), Final: uint64(len(unexpired))}) {
				t.Errorf("counts = %+v, want %d", counts, len(unexpired))
			}
			f.deleteAll()
		})
	})
}

// recentUsage returns the usage counts of both test accounts for the days around now.
func (f *fixture) recentUsage(now time.Time) (usageCounts []message.UsageCount) {
	f.t.Helper()
	for _, account := range []string{"a", "ab"} {
		counts, err := f.Usage(context.Background(),
			message.UsageQuery{Account: account, From: now.Add(-96 * time.Hour), To: now.Add(24 * time.Hour)})
		if err != nil {
			f.t.Fatalf("usage: %v", err)
		}
		usageCounts = append(usageCounts, counts...)
	}
	return usageCounts
}

// deleteAll empties the store between the iterations of a property test. Each iteration starts
// again at sequence number 1, so its messages would otherwise collide with those of the previous
// iteration.
func (f *fixture) deleteAll() {
	f.sequenceScanCursor.Store(&message.SeqPosition{})
	f.updateBadgerDirectly(func(txn *badger.Txn) error {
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

// TestRetentionFreesDiskSpace checks that disk usage stays bounded when the store receives much
// more data than it retains. The test uses small memtables, so that a modest amount of data
// produces many tables and compactions.
func TestRetentionFreesDiskSpace(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, func(c *Config) { c.Retention, c.IdempotencyTTL = 24*time.Hour, time.Hour })
		f.lastAcceptedAt = time.Now().Add(-1000 * time.Hour)
		rng := rand.NewChaCha8([32]byte{})
		body := make([]byte, 8<<10)
		const rounds, batches, size = 30, 4, 100 // each round writes about 3 MiB
		for range rounds {
			for range batches {
				var b []message.Record
				for range size {
					_, _ = rng.Read(body) // never fails
					for i := range body {
						body[i] = ' ' + body[i]%64
					}
					b = append(b, f.newRecord(message.Message{Body: string(body)}))
				}
				f.insert(b...)
			}
			if err := f.deleteExpiredMessages(context.Background()); err != nil {
				t.Fatalf("apply retention: %v", err)
			}
		}
		if n := f.countEntriesByKeyPrefix()[keyPrefixMessage]; n != 0 {
			t.Fatalf("%d messages are left", n)
		}
		deadline := time.Now().Add(time.Minute) // compaction lags behind the deletes
		// With retention, disk usage stays between 22 and 41 MiB, however many rounds run. If
		// nothing were deleted, it would be 117 MiB.
		for diskBytes(f.cfg.Dir) > 60<<20 {
			time.Sleep(50 * time.Millisecond)
			if time.Now().After(deadline) {
				t.Fatalf("the empty store has %d MiB on disk", diskBytes(f.cfg.Dir)>>20)
			}
		}
	})
}

// TestRetentionKeepsCorruptMessage checks that retention keeps and logs a corrupt message, and
// still deletes the other expired messages.
func TestRetentionKeepsCorruptMessage(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, func(c *Config) { c.Retention, c.IdempotencyTTL = 24*time.Hour, time.Hour })
		f.lastAcceptedAt = time.Now().Add(-48 * time.Hour)
		var batch []message.Record
		for range 5 {
			batch = append(batch, f.newRecord(message.Message{Body: "hello"}))
		}
		for _, r := range batch {
			f.insert(r)
		}
		corruptID := batch[2].ID
		f.corruptBlock([]byte{keyPrefixMessage}, corruptID)
		if err := f.deleteExpiredMessages(context.Background()); err != nil {
			t.Fatalf("apply retention: %v", err)
		}
		if n := f.countEntriesByKeyPrefix()[keyPrefixMessage]; n != 1 {
			t.Errorf("%d messages are left, want only the corrupt message", n)
		}
		if !contains(f.log, corruptID.String()) {
			t.Errorf("the log does not name %s:\n%s", corruptID, f.log)
		}
	})
}

// TestRetentionGapsAreNotReportedAsMissing checks that retention keeps an old message that is still
// pending. Retention does delete newer messages, which leaves a gap in the sequence numbers. The
// messages in that gap must not be reported as missing.
func TestRetentionGapsAreNotReportedAsMissing(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, func(c *Config) { c.Retention, c.IdempotencyTTL, c.Node = 24*time.Hour, time.Hour, 1 })
		f.lastAcceptedAt = time.Now().Add(-48 * time.Hour)
		pending := f.newRecord(message.Message{Body: "hello", SendAt: time.Now().Add(time.Hour)})
		pending.Channel, pending.Destination = message.ChannelWebhook, "webhook:x.test:443/x"
		f.insert(pending)
		for range 10 {
			f.insert(f.newRecord(message.Message{Body: "hello"}))
		}
		f.lastAcceptedAt = time.Now().Add(-time.Hour)
		f.insert(f.newRecord(message.Message{Body: "hello"}))
		if err := f.deleteExpiredMessages(t.Context()); err != nil {
			t.Fatal(err)
		}
		if n := f.countEntriesByKeyPrefix()[keyPrefixMessage]; n != 2 {
			t.Fatalf("%d messages are left, want the pending message and the recent message", n)
		}
		cutoff, err := f.RetentionCutoff(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		// Extending the retention period must not move RetentionCutoff back, because the messages
		// before the old cutoff have already been deleted.
		f.applySettings(sink.Settings{Retention: 90 * 24 * time.Hour})
		if laterCutoff, err := f.RetentionCutoff(t.Context()); err != nil || time.Since(laterCutoff) > 25*time.Hour {
			t.Errorf("after extending the retention, RetentionCutoff() = %v, %v, want about a day ago",
				laterCutoff, err)
		}
		firstSeq, err := f.FirstSequenceSince(t.Context(), 1, cutoff)
		if missing, missingErr := f.MissingSequences(t.Context(), 1, firstSeq, f.seq, 100); err != nil ||
			missingErr != nil || len(missing) > 0 {
			t.Errorf("starting at %d, got missing %v (%v, %v), want none", firstSeq, missing, err, missingErr)
		}
	})
}

// TestRetentionRunsWhenDiskIsFull checks that retention still runs while inserts are rejected,
// because retention is what frees the space.
func TestRetentionRunsWhenDiskIsFull(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, func(c *Config) {
			c.Retention, c.IdempotencyTTL, c.MinFreeBytes = 24*time.Hour, time.Hour, 100<<20
		})
		f.lastAcceptedAt = time.Now().Add(-48 * time.Hour)
		f.insert(f.newRecord(message.Message{Body: "hello"}))
		f.setFreeBytes(99 << 20)
		if err := f.deleteExpiredMessages(context.Background()); err != nil {
			t.Errorf("apply retention: %v", err)
		}
		if diff := cmp.Diff(map[byte]int{'x': 1, keyPrefixUsage: 1}, f.countEntriesByKeyPrefix()); diff != "" {
			t.Errorf("keys (-want +got):\n%s", diff)
		}
	})
}

// TestZeroRetentionKeepsMessages checks that a retention of 0 deletes nothing.
func TestZeroRetentionKeepsMessages(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, func(c *Config) { c.Retention = 0 })
		f.lastAcceptedAt = time.Unix(1_000_000_000, 0)
		f.insert(f.newRecord(message.Message{Body: "hello"}))
		if err := f.deleteExpiredMessages(context.Background()); err != nil {
			t.Errorf("apply retention: %v", err)
		}
		if got := f.countMessages(); got.Stored != 1 {
			t.Errorf("counts = %v, want 1 stored", got)
		}
	})
}

// TestVerificationFindsLostMessages checks that verification reports two kinds of messages as
// missing: those that Badger has lost silently, and those in a corrupt block.
func TestVerificationFindsLostMessages(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		var batch []message.Record
		for range 3000 {
			batch = append(batch, f.newRecord(message.Message{Body: "hello"}))
		}
		for i, batchEnd := range []int{1, 2, 1022, 1023, 1024, 1499, 1500, 2999, 3000} {
			// The batch boundaries are chosen so that each message that the test later removes is
			// inserted alone. Such a message then gets a block of its own.
			f.insert(batch[[]int{0, 1, 2, 1022, 1023, 1024, 1499, 1500, 2999}[i]:batchEnd]...)
		}
		if got := f.missingSeqs(); len(got) > 0 {
			t.Fatalf("an intact store reports %v as missing", got)
		}
		lost := []uint64{1, 2, 1023, 1024, 1500, 3000}
		for _, seq := range lost[1:] {
			f.editBlock([]byte{keyPrefixMessage}, batch[seq-1].ID, func(txn *badger.Txn, key []byte) error {
				return txn.Delete(key)
			})
		}
		f.corruptBlock([]byte{keyPrefixMessage}, batch[0].ID)
		if diff := cmp.Diff(lost, f.missingSeqs()); diff != "" {
			t.Errorf("missing (-want +got):\n%s", diff)
		}
		if want := (sink.MessageCounts{Stored: 2994, Final: 2994}); f.countMessages() != want {
			t.Errorf("counts = %+v, want %+v", f.countMessages(), want)
		}
		for from := uint64(1); from <= 3000; from += 500 { // query consecutive ranges, as `forebay verify` does
			counts, err := f.CountInSequenceRange(context.Background(), 1, from, from+499)
			missing, missingErr := f.MissingSequences(context.Background(), 1, from, from+499, 500)
			if err != nil || missingErr != nil || counts.Stored+uint64(len(missing)) != 500 {
				t.Errorf("range starting at %d: %d stored and %d missing, want 500 in total (%v, %v)",
					from, counts.Stored, len(missing), err, missingErr)
			}
		}
	})
}

// TestInsertReplacesCorruptMessage checks that inserting a batch succeeds even if the store holds a
// corrupt idempotency key entry or a corrupt message. The intact copy from the WAL must replace the
// corrupt message.
func TestInsertReplacesCorruptMessage(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		first := f.insert(f.newRecord(message.Message{Account: "a", IdempotencyKey: "k", Body: "hello"}))
		f.insert(f.newRecord(message.Message{Account: "a"}))
		f.corruptBlock([]byte{keyPrefixMessage}, first[0].ID)
		f.updateBadgerDirectly(func(txn *badger.Txn) error {
			return txn.Set(idempotencyIndexKey("a", "k"), []byte("rubbish"))
		})
		replayedRecord := first[0]
		replayedRecord.State = message.State{Status: message.Accepted}
		results, err := f.Insert(context.Background(),
			[]message.Record{replayedRecord, f.newRecord(message.Message{Account: "a", IdempotencyKey: "k"})})
		if err != nil {
			t.Fatalf("insert: %v", err)
		}
		if results[0].Outcome != sink.InsertStored || results[1].Outcome != sink.InsertDuplicateKey ||
			results[1].State.DuplicateOf != replayedRecord.ID {
			t.Errorf("results = %+v", results)
		}
		if got := f.missingSeqs(); len(got) > 0 {
			t.Errorf("missing %v", got)
		}
	})
}

func contains(s fmt.Stringer, substr string) bool { return strings.Contains(s.String(), substr) }

// TestUsageCountersAndUnmatchedReportsExpire checks the Badger TTLs of usage counts and of early
// reports (delivery reports that match no message yet). The Badger entries that hold blocks of
// messages must have no TTL.
func TestUsageCountersAndUnmatchedReportsExpire(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, func(c *Config) { c.Retention = 24 * time.Hour })
		f.insert(f.newRecord(message.Message{}))
		report := message.Report{
			Channel: message.ChannelWhatsApp, ProviderID: "x", Status: message.Delivered, At: time.Now(),
		}
		if err := f.ApplyReports(context.Background(), []message.Report{report}); err != nil {
			t.Fatalf("report: %v", err)
		}
		f.updateBadgerDirectly(func(txn *badger.Txn) error {
			for kind, want := range map[byte]time.Duration{
				keyPrefixUsage:           sink.UsageRetention + 24*time.Hour,
				keyPrefixUnmatchedReport: sink.UnmatchedReportRetention, keyPrefixMessage: 0,
			} {
				for item := range scanPrefix(context.Background(), txn, []byte{kind}, nil) {
					ttl := time.Until(time.Unix(int64(item.ExpiresAt()), 0))
					if want == 0 && item.ExpiresAt() != 0 || want != 0 && (ttl > want || ttl < want-time.Hour) {
						t.Errorf("%q expires in %v, want %v", item.Key(), ttl, want)
					}
				}
				if f.countEntriesByKeyPrefix()[kind] != 1 {
					t.Errorf("%d keys of kind %q, want 1", f.countEntriesByKeyPrefix()[kind], kind)
				}
			}
			return nil
		})
	})
}

// diskBytes returns the allocated size of the files in dir. File lengths would be misleading,
// because Badger's memory-mapped files are sparse. Files that disappear during the scan are
// ignored.
func diskBytes(dir string) (total int64) {
	entries, _ := os.ReadDir(dir)
	for _, e := range entries {
		if info, err := e.Info(); err == nil {
			total += info.Sys().(*syscall.Stat_t).Blocks * 512
		}
	}
	return total
}

// TestExpiredContentIsErasedButRecordIsKept checks that when a message's content expires, only the
// content is erased. The message keeps its record, index entries and idempotency key. A corrupt
// message must not prevent erasing the content of other messages.
func TestExpiredContentIsErasedButRecordIsKept(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		corruptRecords := f.insert(
			f.newRecord(message.Message{Body: "hello", ContentExpiresAt: time.Now().Add(-2 * time.Hour)}))
		f.corruptBlock([]byte{keyPrefixMessage}, corruptRecords[0].ID)
		var records []message.Record
		for i := range 600 { // enough messages to fill several blocks
			m := message.Message{
				To: "ann", Body: "hello", ClientRef: "r", IdempotencyKey: fmt.Sprint(i),
				ContentExpiresAt: time.Now().Add(time.Duration(i%3-1) * time.Hour).UTC().Truncate(time.Millisecond),
			}
			r := f.newRecord(m)
			r.Attempts = []message.Attempt{{Number: 1, Outcome: "temporary_failure", Response: "hello"}}
			records = append(records, r)
		}
		f.insert(records...)
		for range 2 {
			if err := f.eraseExpiredContent(t.Context()); !isCorrupt(err) {
				t.Fatalf("got error %v, want a corruption error", err)
			}
		}
		for i := range records {
			if i%3 < 2 {
				records[i].Body, records[i].ContentExpiresAt, records[i].Attempts[0].Response = "", time.Time{}, ""
			}
		}
		page, err := f.List(t.Context(), message.Query{ClientRef: "r", To: "ann", Limit: 1000})
		slices.Reverse(page.Records)
		if diff := cmp.Diff(records, page.Records); diff != "" || err != nil {
			t.Errorf("%v, (-want +got):\n%s", err, diff)
		}
		if reusedKeyRecords := f.insert(
			f.newRecord(message.Message{IdempotencyKey: "0"})); reusedKeyRecords[0].DuplicateOf != records[0].ID {
			t.Errorf("reusing the key of a message whose content was erased gives %v, want duplicate",
				reusedKeyRecords[0].Status)
		}
	})
}

package embedded

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/dgraph-io/badger/v4"
	"github.com/google/go-cmp/cmp"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"
	"go.uber.org/goleak"

	"forebay/appliance/test/testenv"
	"forebay/sink"
	"forebay/sink/store/sinktest"
	"forebay/wal/compat"
	"forebay/wal/message"
)

func TestMain(m *testing.M) {
	// Run only a few iterations of each rapid property test by default, because each iteration
	// writes to disk hundreds of times. `make soak` runs more iterations. The -rapid.checks flag is
	// parsed later and overrides this default.
	if err := flag.Set("rapid.checks", strconv.Itoa(testenv.IterationCount(5, 300))); err != nil {
		panic(err)
	}
	goleak.VerifyTestMain(m)
}

func TestStoreConformance(t *testing.T) {
	t.Parallel()
	sinktest.RunStoreSuite(t, func(t *testing.T, hooks sink.StoreHooks) sinktest.QueueStore {
		s, err := Open(Config{Dir: t.TempDir(), Settings: sink.Settings{IdempotencyTTL: time.Minute}, Hooks: hooks,
			searchTimeout: -1,
			Format:        sinktest.NewestFormat()})
		if err != nil {
			t.Fatal(err)
		}
		return s
	}, sinktest.WithIdempotencyTTL(time.Minute),
		sinktest.WithUnstorableRecord(func(r *message.Record) { r.Body = strings.Repeat("é", MaxRecordBytes) }))
}

func openQueueStore(t *testing.T, hooks sink.StoreHooks) sinktest.QueueStore {
	s, err := Open(Config{Dir: t.TempDir(), Settings: sink.Settings{IdempotencyTTL: time.Minute}, Node: 7, Hooks: hooks,
		Format: sinktest.NewestFormat()})
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func TestQueueConformance(t *testing.T) {
	t.Parallel()
	sinktest.RunQueueSuite(t, openQueueStore, nil)
}

func TestDueAndExpiredDeliveriesAreShared(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	sinktest.RunFairnessSuite(t, openQueueStore)
}

func TestRetentionConformance(t *testing.T) {
	t.Parallel()
	sinktest.RunRetentionSuite(t, func(t *testing.T, hooks sink.StoreHooks) sinktest.ExpiringStore {
		s, err := Open(Config{Dir: t.TempDir(), Node: 7, Hooks: hooks, Format: sinktest.NewestFormat(),
			Settings: sink.Settings{IdempotencyTTL: time.Minute, Retention: sinktest.Retention}})
		if err != nil {
			t.Fatal(err)
		}
		return sinktest.ExpiringStore{QueueStore: s, DeleteExpired: s.deleteMessagesExpiredAt}
	})
}

// TestInsertsAreDurable checks that inserted messages, with their index entries and idempotency
// keys, survive both a clean restart and a crash.
func TestInsertsAreDurable(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		var want []message.Record
		checkRecordsStored := func(t *testing.T) {
			t.Helper()
			for _, r := range want {
				got, err := f.Get(context.Background(), r.Account, r.ID)
				if err != nil {
					t.Fatalf("get: %v", err)
				}
				if diff := cmp.Diff(r, got); diff != "" {
					t.Errorf("record (-want +got):\n%s", diff)
				}
			}
			page, err := f.List(context.Background(), message.Query{Account: "account", ClientRef: "ref", Limit: 1000})
			if err != nil || len(page.Records) != len(want) {
				t.Errorf("list: %d records, error %v, want %d", len(page.Records), err, len(want))
			}
			if counts := f.countMessages(); counts.Stored != f.seq || len(f.missingSeqs()) > 0 {
				t.Errorf("counts = %+v, missing %v, want %d", counts, f.missingSeqs(), f.seq)
			}
		}
		for i := range 6 {
			var batch []message.Record
			for j := range 100 {
				batch = append(batch, f.newRecord(message.Message{
					ClientRef: "ref", IdempotencyKey: fmt.Sprint(j), Body: strings.Repeat("x", 1000),
				}))
			}
			want = append(want, f.insert(batch...)...)
			switch i % 3 {
			case 0:
				f.reopen()
			case 1:
				crashedDir := f.copyDirSimulatingCrash()
				f.close()
				f.cfg.Dir = crashedDir
				f.open()
			}
			checkRecordsStored(t)
		}
		for _, r := range want[100:] {
			if r.Status != message.Duplicate {
				t.Fatalf("message %d is %v, want a duplicate", r.Seq, r.Status)
			}
		}
	})
}

// TestReinsertedMessagesAreRecognizedAsExisting inserts messages a second time, as happens when the
// WAL is drained again after a restart. The store must recognize the messages that it already has,
// in any order. It must still insert a new message that is older than those already stored.
func TestReinsertedMessagesAreRecognizedAsExisting(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		var inOrderRecords, lateRecords []message.Record
		for i := range 400 {
			r := f.newRecord(message.Message{Priority: message.Priority(i % message.NumPriorities), Body: "hello"})
			if i%message.NumPriorities == int(message.Low) || i%7 == 0 {
				lateRecords = append(lateRecords, r) // these records are inserted out of order, after newer records
			} else {
				inOrderRecords = append(inOrderRecords, r)
			}
		}
		checkInsertOutcome := func(when string, batch []message.Record, want sink.InsertOutcome) {
			t.Helper()
			results, err := f.Insert(context.Background(), batch)
			if err != nil {
				t.Fatalf("%s: %v", when, err)
			}
			for i, r := range results {
				if r.Outcome != want || r.State.Status != message.Stored {
					t.Fatalf("%s, message %d is %v and %v, want %v",
						when, batch[i].Seq, r.Outcome, r.State.Status, want)
				}
			}
		}
		checkInsertOutcome("at first", inOrderRecords, sink.InsertStored)
		checkInsertOutcome("again", inOrderRecords, sink.InsertAlreadyStored)
		f.reopen()
		checkInsertOutcome("late", lateRecords[:50], sink.InsertStored)
		checkInsertOutcome("after a restart", append(slices.Clone(lateRecords[:50]), inOrderRecords...),
			sink.InsertAlreadyStored)
		checkInsertOutcome("the rest", lateRecords[50:], sink.InsertStored)
		if got := f.countMessages(); got.Stored != 400 {
			t.Errorf("%d are stored, want 400", got.Stored)
		}
	})
}

// TestLargeBatchIsStoredCompletely checks that a batch that exceeds a transaction's byte limit or
// key limit is stored completely, with all keys of each message.
func TestLargeBatchIsStoredCompletely(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, func(c *Config) { c.MemTableSize = defaultMemTableSize })
		var batch []message.Record
		for i := range 12 {
			batch = append(batch, f.newRecord(message.Message{Body: strings.Repeat(string(rune('a'+i)), 256<<10)}))
		}
		for i := range 6_000 {
			batch = append(batch,
				f.newRecord(message.Message{Account: fmt.Sprint(i % 7), ClientRef: "r", IdempotencyKey: fmt.Sprint(i)}))
		}
		f.insert(batch...)
		// The store keeps one usage key per account and day, and the batch may span midnight.
		usageKeys := map[string]bool{}
		for _, r := range batch {
			usageKeys[r.Account+r.AcceptedAt().UTC().Format(time.DateOnly)] = true
		}
		want := map[byte]int{
			'x': 1, keyPrefixMessage: len(batch), prefixAccountIndex: len(batch), keyPrefixIdempotencyKey: 6_000,
			keyPrefixClientRef: 6_000, keyPrefixAccountClientRef: 6_000, keyPrefixUsage: len(usageKeys),
		}
		if diff := cmp.Diff(want, f.countEntriesByKeyPrefix()); diff != "" {
			t.Errorf("keys (-want +got):\n%s", diff)
		}
		if counts := f.countMessages(); counts.Stored != f.seq {
			t.Errorf("counts = %+v, want %d", counts, f.seq)
		}
	})
}

// TestIdempotencyKeysOfDifferentAccountsDoNotCollide checks that two different (account, key) pairs
// never map to the same Badger key, even though the Badger key joins the two strings.
func TestIdempotencyKeysOfDifferentAccountsDoNotCollide(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		var batch []message.Record
		for _, m := range []message.Message{{Account: "a", IdempotencyKey: "bc", ClientRef: "bc"},
			{Account: "ab", IdempotencyKey: "c", ClientRef: "c"},
			{Account: "abc", IdempotencyKey: "\x00", ClientRef: "c"}, {Account: "a\x00", IdempotencyKey: "c"}} {
			batch = append(batch, f.newRecord(m))
		}
		for _, r := range f.insert(batch...) {
			if r.Status != message.Stored {
				t.Errorf("%q is %v, want stored", r.Account, r.Status)
			}
			page, err := f.List(context.Background(), message.Query{Account: r.Account, Limit: 10})
			if err != nil || len(page.Records) != 1 {
				t.Errorf("list of %q: %d records, error %v, want 1", r.Account, len(page.Records), err)
			}
		}
	})
}

// TestLowDiskSpaceRejectsInserts checks that inserts are rejected before the disk is full, that
// reads still work, and that the store recovers as soon as space is free.
func TestLowDiskSpaceRejectsInserts(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, func(c *Config) { c.MinFreeBytes = 100 << 20 })
		r := f.insert(f.newRecord(message.Message{Body: "hello"}))[0]
		f.setFreeBytes(100<<20 - 1)
		_, err := f.Insert(context.Background(), []message.Record{f.newRecord(message.Message{})})
		var unavailable *sink.UnavailableError
		if !errors.As(err, &unavailable) || !strings.Contains(err.Error(), "100 MiB") {
			t.Errorf("insert: got error %v, want an UnavailableError that states the required free space", err)
		}
		if h := f.Health(); h.Up || h.DownSince.IsZero() || h.Detail == "" {
			t.Errorf("health = %+v, want down", h)
		}
		if _, err := f.Get(context.Background(), "", r.ID); err != nil {
			t.Errorf("get: %v", err)
		}
		f.setFreeBytes(100 << 20)
		f.insert(f.newRecord(message.Message{}))
		if h := f.Health(); !h.Up {
			t.Errorf("health = %+v, want up", h)
		}
	})
}

// TestInsertsAreRejectedWhenBadgerHasTooManyTables checks that the store starts rejecting inserts
// before Badger's tables exhaust the process's limit on open or memory-mapped files.
func TestInsertsAreRejectedWhenBadgerHasTooManyTables(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, func(c *Config) {
			c.MemTableSize, c.MaxBadgerTables, c.Retention, c.IdempotencyTTL = 1<<20, 3, 24*time.Hour, time.Hour
		})
		f.lastAcceptedAt = time.Now().Add(-48 * time.Hour)
		var err error
		for err == nil {
			_, err = f.Insert(t.Context(),
				[]message.Record{f.newRecord(message.Message{Body: incompressibleText(100_000)})})
		}
		if !errors.As(err, new(*sink.UnavailableError)) || !strings.Contains(err.Error(), "LimitNOFILE") ||
			f.tableCount() < 3 {
			t.Fatalf("with %d tables: %v", f.tableCount(), err)
		}
	})
}

// TestStoreOpenedOnFullDiskIsDownUntilSpaceIsFree checks that, on a full disk, Open returns a store
// that reports itself as down. The store must come up once space is free.
func TestStoreOpenedOnFullDiskIsDownUntilSpaceIsFree(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		r := f.insert(f.newRecord(message.Message{Body: "hello"}))[0]
		f.setFreeBytes(1)
		f.reopen()
		var unavailable *sink.UnavailableError
		if _, err := f.Get(context.Background(), "", r.ID); !errors.As(err, &unavailable) {
			t.Errorf("get: got error %v, want UnavailableError", err)
		}
		if h := f.Health(); h.Up || h.DownSince.IsZero() || h.Detail == "" {
			t.Errorf("health = %+v, want down", h)
		}
		f.setFreeBytes(1 << 40)
		sinktest.StartStore(t, f)
		if _, err := f.Get(context.Background(), "", r.ID); err != nil {
			t.Errorf("get: %v", err)
		}
	})
}

// TestBadgerErrorStopsWrites checks that once Badger has logged an error, all inserts fail and
// Store.Run returns. Stored messages must stay readable.
func TestBadgerErrorStopsWrites(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		r := f.insert(f.newRecord(message.Message{Body: "hello"}))[0]
		runErr := make(chan error, 1)
		go func() { runErr <- f.Run(context.Background()) }()
		f.db.Load().Opts().Logger.Errorf("Error while curlf sync: %v\n", errors.New("input/output error"))
		if err := <-runErr; !errors.Is(err, ErrFailed) || !strings.Contains(err.Error(), "input/output error") {
			t.Errorf("run: got error %v, want ErrFailed with Badger's error", err)
		}
		_, err := f.Insert(context.Background(), []message.Record{f.newRecord(message.Message{})})
		var unavailable *sink.UnavailableError
		if !errors.As(err, &unavailable) || !strings.Contains(err.Error(), "restart") {
			t.Errorf("insert: got error %v, want an UnavailableError with a remedy", err)
		}
		if h := f.Health(); h.Up || !strings.Contains(h.Detail, "input/output error") {
			t.Errorf("health = %+v, want down", h)
		}
		if _, err := f.Get(context.Background(), "", r.ID); err != nil {
			t.Errorf("get: %v", err)
		}
	})
}

// TestCloseUnderLoadKeepsAcknowledgedInserts checks that Close waits for operations in flight and
// rejects new operations. Every acknowledged insert must be present after reopening.
func TestCloseUnderLoadKeepsAcknowledgedInserts(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		for range 4 {
			var batches [8][]message.Record
			var acknowledged [8]bool
			for i := range batches {
				for range 50 {
					batches[i] = append(batches[i], f.newRecord(message.Message{Body: "hello"}))
				}
			}
			var wg sync.WaitGroup
			started := make(chan struct{}, 64)
			for i, batch := range batches {
				ctx, cancel := context.WithCancel(t.Context())
				wg.Go(func() {
					started <- struct{}{}
					_, err := f.Insert(ctx, batch)
					acknowledged[i] = err == nil
					if err != nil && !errors.Is(err, message.ErrClosed) && !errors.Is(err, context.Canceled) {
						t.Errorf("insert: %v", err)
					}
				})
				wg.Go(func() {
					defer cancel()
					for n := range 100 {
						// Each goroutine cancels its insert after a different number of List calls,
						// so that some inserts are canceled while in flight.
						if n == 10*i {
							cancel()
						}
						if _, err := f.List(context.Background(), message.Query{Limit: 100}); err != nil &&
							!errors.Is(err, message.ErrClosed) {
							t.Errorf("list: %v", err)
						}
					}
				})
			}
			<-started
			f.closeThenWaitAndReopen(&wg)
			for i, batch := range batches {
				for _, r := range batch {
					if _, err := f.Get(context.Background(), "", r.ID); acknowledged[i] && err != nil {
						t.Fatalf("get message %d of an acknowledged batch: %v", r.Seq, err)
					}
				}
			}
		}
	})
}

// closeThenWaitAndReopen closes the store immediately, and reopens it once the goroutines in wg
// have finished.
func (f *fixture) closeThenWaitAndReopen(wg *sync.WaitGroup) {
	f.t.Helper()
	f.close()
	wg.Wait()
	f.open()
}

// TestCloseWaitsForReaders checks that Badger stays open while a read is in flight.
func TestCloseWaitsForReaders(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		readStarted, release, closed := make(chan struct{}), make(chan struct{}), make(chan error, 1)
		var wg sync.WaitGroup
		wg.Go(func() {
			if err := f.withSnapshot(context.Background(), "get", func(*snapshot) error {
				close(readStarted)
				<-release
				return nil
			}); err != nil {
				t.Errorf("view: %v", err)
			}
		})
		<-readStarted
		wg.Go(func() { closed <- f.Close() })
		time.Sleep(time.Second)
		synctest.Wait()
		if len(closed) > 0 {
			t.Error("Close returned while a read was in flight")
		}
		close(release)
		wg.Wait()
		if err := <-closed; err != nil {
			t.Errorf("close: %v", err)
		}
	})
}

// TestCommitFailsIfBadgerLogsSyncError covers the case where Badger logs a sync error but reports
// success. The commit must fail anyway.
func TestCommitFailsIfBadgerLogsSyncError(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		writer, err := f.beginWrite(context.Background())
		if err != nil {
			t.Fatal(err)
		}
		defer writer.close()
		if _, err := f.Store.insertOne(context.Background(), writer, &record{Record: f.newRecord(message.Message{})},
			time.Now()); err != nil {
			t.Fatal(err)
		}
		f.db.Load().Opts().Logger.Errorf("Error while curlf sync: %v\n", errors.New("input/output error"))
		if err := writer.commit(context.Background()); !errors.As(err, new(*sink.UnavailableError)) {
			t.Errorf("commit: got error %v, want UnavailableError", err)
		}
	})
}

// TestCommitContinuesAfterContextIsCanceled commits a write with a canceled context while an
// iterator over the stored messages is still open. This can happen when the store removes expired
// data or recovers from corruption. The commit must continue in the background, and the next writer
// must wait for the commit to finish.
func TestCommitContinuesAfterContextIsCanceled(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		f.insert(f.newRecord(message.Message{}))
		writer, err := f.beginWrite(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		if _, err := f.Store.insertOne(t.Context(), writer, &record{Record: f.newRecord(message.Message{})},
			time.Now()); err != nil {
			t.Fatal(err)
		}
		for range scanBlocks(t.Context(), writer.snapshot.txn, message.ID{}) {
			canceledCtx, cancel := context.WithCancel(t.Context())
			cancel()
			if err := writer.commit(canceledCtx); !errors.Is(err, context.Canceled) {
				t.Errorf("commit: error %v, want context canceled", err)
			}
		}
		writer.close()
		f.insert(f.newRecord(message.Message{}))
		if got := f.countMessages(); got.Stored != 3 {
			t.Errorf("%d messages are stored, want 3", got.Stored)
		}
	})
}

func TestSecondOpenOfDirectoryFails(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		if _, err := Open(Config{Dir: f.cfg.Dir}); err == nil {
			t.Error("a second Open of the same directory succeeded")
		}
	})
}

func TestOpenRejectsOtherFormatVersions(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		for _, format := range []byte{formatVersion - 1, formatVersion + 1} {
			f.updateBadgerDirectly(func(txn *badger.Txn) error {
				return txn.Set(checkpointKey, addChecksum(checkpointKey, []byte{format}))
			})
			dir := f.copyDirSimulatingCrash()
			if _, err := Open(Config{Dir: dir}); !errors.Is(err, compat.ErrIncompatible) || isCorrupt(err) {
				t.Errorf("open format %d: error %v, want ErrIncompatible", format, err)
			}
		}
	})
}

func TestQueryMetricsAreRecordedAndPassLint(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		reg := prometheus.NewPedanticRegistry()
		f := newFixture(t, func(c *Config) { c.Registerer = reg })
		f.insert(f.newRecord(message.Message{}))
		f.countMessages()
		problems, err := testutil.GatherAndLint(reg)
		if err != nil || len(problems) > 0 {
			t.Errorf("lint: %v, error %v", problems, err)
		}
		if n, err := testutil.GatherAndCount(reg, "forebay_store_query_duration_seconds"); err != nil || n != 2 {
			t.Errorf("got %d query metrics and error %v, want one for insert and one for count", n, err)
		}
	})
}

// Another node may have accepted a message after a finalization that this node has yet to learn of.
func TestOnlyAcceptedMessagesMayBeAheadOfFormatVersion(t *testing.T) {
	format := compat.NewTracker(compat.Range{Newest: compat.V1}) // every field is too new
	s, err := Open(Config{Dir: t.TempDir(), Format: format})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	r := message.Record{ID: message.RandomID(time.Now(), 1, message.Normal), Seq: 1}
	r.Channel, r.Status = message.ChannelArchive, message.Accepted
	if _, err := s.Insert(t.Context(), []message.Record{r}); err != nil {
		t.Errorf("insert: %v", err)
	}
	early := message.Report{Channel: message.ChannelWhatsApp, ProviderID: "p", Status: message.Sent}
	err = s.ApplyReports(t.Context(), []message.Report{early})
	if !errors.Is(err, compat.ErrNotFinalized) {
		t.Errorf("early report: %v", err)
	}
}

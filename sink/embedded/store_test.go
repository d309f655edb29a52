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

	"forebay/appliance/testenv"
	"forebay/sink"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

func TestMain(m *testing.M) {
	// Each check writes to a disk hundreds of times: `make soak` runs more of them.
	if err := flag.Set("rapid.checks", strconv.Itoa(testenv.Rounds(10, 300))); err != nil { // the command line, parsed later, wins
		panic(err)
	}
	goleak.VerifyTestMain(m)
}

func TestConformance(t *testing.T) {
	t.Parallel()
	sinktest.RunStoreSuite(t, func(t *testing.T, hooks sink.Hooks) sinktest.QueueStore {
		s, err := Open(Config{Dir: t.TempDir(), Settings: sink.Settings{IdempotencyTTL: time.Minute}, Hooks: hooks, searchTimeout: -1})
		if err != nil {
			t.Fatal(err)
		}
		return s
	}, sinktest.WithIdempotencyTTL(time.Minute), sinktest.WithPoison(func(r *message.Record) { r.Body = strings.Repeat("é", MaxRecordBytes) }))
}

func TestQueueConformance(t *testing.T) {
	t.Parallel()
	sinktest.RunQueueSuite(t, func(t *testing.T, hooks sink.Hooks) sinktest.QueueStore {
		s, err := Open(Config{Dir: t.TempDir(), Settings: sink.Settings{IdempotencyTTL: time.Minute}, Node: 7, Hooks: hooks})
		if err != nil {
			t.Fatal(err)
		}
		return s
	}, nil)
}

// TestDurable: what Insert has taken is there after a clean start and after a
// crash, keys, counts and claims alike.
func TestDurable(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, nil)
		var want []message.Record
		check := func(t *testing.T) {
			t.Helper()
			for _, r := range want {
				got, err := w.Get(context.Background(), r.Account, r.ID)
				if err != nil {
					t.Fatalf("get: %v", err)
				}
				if diff := cmp.Diff(r, got); diff != "" {
					t.Errorf("record (-want +got):\n%s", diff)
				}
			}
			page, err := w.List(context.Background(), message.Query{Account: "account", ClientRef: "ref", Limit: 1000})
			if err != nil || len(page.Records) != len(want) {
				t.Errorf("list: %d records, error %v, want %d", len(page.Records), err, len(want))
			}
			if tally := w.count(); tally.Stored != w.seq || len(w.missing()) > 0 {
				t.Errorf("tally = %+v, missing %v, want %d", tally, w.missing(), w.seq)
			}
		}
		for i := range 6 {
			var batch []message.Record
			for j := range 100 {
				batch = append(batch, w.accept(message.Message{ClientRef: "ref", IdempotencyKey: fmt.Sprint(j), Body: strings.Repeat("x", 1000)}))
			}
			want = append(want, w.insert(batch...)...)
			switch i % 3 {
			case 0:
				w.reopen()
			case 1:
				image := w.crashImage()
				w.close()
				w.cfg.Dir = image
				w.open()
			}
			check(t)
		}
		for _, r := range want[100:] {
			if r.Status != message.Duplicate {
				t.Fatalf("message %d is %v, want a duplicate", r.Seq, r.Status)
			}
		}
	})
}

// TestRepeatsAreKnown: whatever the log hands out again after a restart is recognized, in
// any order, and what is new among it is not.
func TestRepeatsAreKnown(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, nil)
		var first, late []message.Record
		for i := range 400 {
			r := w.accept(message.Message{Priority: message.Priority(i % message.NumPriorities), Body: "hello"})
			if i%message.NumPriorities == int(message.Low) || i%7 == 0 {
				late = append(late, r) // behind messages that were accepted later
			} else {
				first = append(first, r)
			}
		}
		check := func(when string, batch []message.Record, want sink.InsertOutcome) {
			t.Helper()
			results, err := w.Insert(context.Background(), batch)
			if err != nil {
				t.Fatalf("%s: %v", when, err)
			}
			for i, r := range results {
				if r.Outcome != want || r.State.Status != message.Stored {
					t.Fatalf("%s, message %d is %v and %v, want %v", when, batch[i].Seq, r.Outcome, r.State.Status, want)
				}
			}
		}
		check("at first", first, sink.InsertNew)
		check("again", first, sink.InsertExisting)
		w.reopen()
		check("late", late[:50], sink.InsertNew)
		check("after a restart", append(slices.Clone(late[:50]), first...), sink.InsertExisting)
		check("the rest", late[50:], sink.InsertNew)
		if got := w.count(); got.Stored != 400 {
			t.Errorf("%d are stored, want 400", got.Stored)
		}
	})
}

// TestLargeBatch: a batch with more than a transaction holds, in bytes or in
// keys, is stored whole, each message with all its keys.
func TestLargeBatch(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, func(c *Config) { c.MemTableSize = defaultMemTableSize })
		var batch []message.Record
		for i := range 12 {
			batch = append(batch, w.accept(message.Message{Body: strings.Repeat(string(rune('a'+i)), 256<<10)}))
		}
		for i := range 6_000 {
			batch = append(batch, w.accept(message.Message{Account: fmt.Sprint(i % 7), ClientRef: "r", IdempotencyKey: fmt.Sprint(i)}))
		}
		w.insert(batch...)
		usage := map[string]bool{} // of each account and day: the last messages may be of tomorrow
		for _, r := range batch {
			usage[r.Account+r.AcceptedAt().UTC().Format(time.DateOnly)] = true
		}
		want := map[byte]int{'x': 1, prefixMessage: len(batch), prefixAccount: len(batch), prefixIdempotency: 6_000, prefixClientRef: 6_000, prefixUsage: len(usage)}
		if diff := cmp.Diff(want, w.keys()); diff != "" {
			t.Errorf("keys (-want +got):\n%s", diff)
		}
		if tally := w.count(); tally.Stored != w.seq {
			t.Errorf("tally = %+v, want %d", tally, w.seq)
		}
	})
}

// TestAccountsDoNotMix: no account's name and key run together as another's.
func TestAccountsDoNotMix(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, nil)
		var batch []message.Record
		for _, m := range []message.Message{{Account: "a", IdempotencyKey: "bc", ClientRef: "bc"}, {Account: "ab", IdempotencyKey: "c", ClientRef: "c"},
			{Account: "abc", IdempotencyKey: "\x00", ClientRef: "c"}, {Account: "a\x00", IdempotencyKey: "c"}} {
			batch = append(batch, w.accept(m))
		}
		for _, r := range w.insert(batch...) {
			if r.Status != message.Stored {
				t.Errorf("%q is %v, want stored", r.Account, r.Status)
			}
			page, err := w.List(context.Background(), message.Query{Account: r.Account, Limit: 10})
			if err != nil || len(page.Records) != 1 {
				t.Errorf("list of %q: %d records, error %v, want 1", r.Account, len(page.Records), err)
			}
		}
	})
}

// TestDiskFull: inserts are refused before the disk is full, reads go on, and
// all is well again as soon as there is room.
func TestDiskFull(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, func(c *Config) { c.MinFreeBytes = 100 << 20 })
		r := w.insert(w.accept(message.Message{Body: "hello"}))[0]
		w.setFree(100<<20 - 1)
		_, err := w.Insert(context.Background(), []message.Record{w.accept(message.Message{})})
		var down *sink.UnavailableError
		if !errors.As(err, &down) || !strings.Contains(err.Error(), "100 MiB") {
			t.Errorf("insert: error %v, want down, and how much is to be free", err)
		}
		if h := w.Health(); h.Up || h.DownSince.IsZero() || h.Detail == "" {
			t.Errorf("health = %+v, want down", h)
		}
		if _, err := w.Get(context.Background(), "", r.ID); err != nil {
			t.Errorf("get: %v", err)
		}
		w.setFree(100 << 20)
		w.insert(w.accept(message.Message{}))
		if h := w.Health(); !h.Up {
			t.Errorf("health = %+v, want up", h)
		}
	})
}

// TestTooManyTables: inserts are refused before the process may open or map no more files, and
// taken again when retention has deleted some.
func TestTooManyTables(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, func(c *Config) {
			c.MemTableSize, c.MaxTables, c.Retention, c.IdempotencyTTL = 1<<20, 3, 24*time.Hour, time.Hour
		})
		w.accepted = time.Now().Add(-48 * time.Hour)
		var err error
		for err == nil {
			_, err = w.Insert(t.Context(), []message.Record{w.accept(message.Message{Body: noise(100_000)})})
		}
		if !errors.As(err, new(*sink.UnavailableError)) || !strings.Contains(err.Error(), "LimitNOFILE") || w.tableCount() < 3 {
			t.Fatalf("with %d tables: %v", w.tableCount(), err)
		}
	})
}

// TestOpenOnFullDisk: a store that cannot be opened safely is down, and opens
// when there is room.
func TestOpenOnFullDisk(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, nil)
		r := w.insert(w.accept(message.Message{Body: "hello"}))[0]
		w.setFree(1)
		w.reopen()
		var down *sink.UnavailableError
		if _, err := w.Get(context.Background(), "", r.ID); !errors.As(err, &down) {
			t.Errorf("get: error %v, want down", err)
		}
		if h := w.Health(); h.Up || h.DownSince.IsZero() || h.Detail == "" {
			t.Errorf("health = %+v, want down", h)
		}
		w.setFree(1 << 40)
		sinktest.StartStore(t, w)
		if _, err := w.Get(context.Background(), "", r.ID); err != nil {
			t.Errorf("get: %v", err)
		}
	})
}

// TestBadgerFails: the first error that Badger logs stops every insert and ends
// Run; what is there can still be read.
func TestBadgerFails(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, nil)
		r := w.insert(w.accept(message.Message{Body: "hello"}))[0]
		ended := make(chan error, 1)
		go func() { ended <- w.Run(context.Background()) }()
		w.db.Load().Opts().Logger.Errorf("Error while curlf sync: %v\n", errors.New("input/output error"))
		if err := <-ended; !errors.Is(err, ErrFailed) || !strings.Contains(err.Error(), "input/output error") {
			t.Errorf("run: error %v, want that of Badger", err)
		}
		_, err := w.Insert(context.Background(), []message.Record{w.accept(message.Message{})})
		var down *sink.UnavailableError
		if !errors.As(err, &down) || !strings.Contains(err.Error(), "restart") {
			t.Errorf("insert: error %v, want down and what to do", err)
		}
		if h := w.Health(); h.Up || !strings.Contains(h.Detail, "input/output error") {
			t.Errorf("health = %+v, want down", h)
		}
		if _, err := w.Get(context.Background(), "", r.ID); err != nil {
			t.Errorf("get: %v", err)
		}
	})
}

// TestCloseUnderLoad: Close waits for whoever is inside and turns away the
// others. What was inserted with an answer is there afterwards.
func TestCloseUnderLoad(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, nil)
		for range 4 {
			var batches [8][]message.Record
			var taken [8]bool
			for i := range batches {
				for range 50 {
					batches[i] = append(batches[i], w.accept(message.Message{Body: "hello"}))
				}
			}
			var wg sync.WaitGroup
			begun := make(chan struct{}, 64)
			for i, batch := range batches {
				ctx, cancel := context.WithCancel(t.Context())
				wg.Go(func() {
					begun <- struct{}{}
					_, err := w.Insert(ctx, batch)
					taken[i] = err == nil
					if err != nil && !errors.Is(err, message.ErrClosed) && !errors.Is(err, context.Canceled) {
						t.Errorf("insert: %v", err)
					}
				})
				wg.Go(func() {
					defer cancel()
					for n := range 100 {
						if n == 10*i { // each insert is canceled at a different point, some of them while in flight
							cancel()
						}
						if _, err := w.List(context.Background(), message.Query{Limit: 100}); err != nil && !errors.Is(err, message.ErrClosed) {
							t.Errorf("list: %v", err)
						}
					}
				})
			}
			<-begun
			w.reopenUnder(&wg)
			for i, batch := range batches {
				for _, r := range batch {
					if _, err := w.Get(context.Background(), "", r.ID); taken[i] && err != nil {
						t.Fatalf("get %d of a batch that was taken: %v", r.Seq, err)
					}
				}
			}
		}
	})
}

// reopenUnder closes the store at once, and opens it when all have left.
func (w *world) reopenUnder(wg *sync.WaitGroup) {
	w.t.Helper()
	w.close()
	wg.Wait()
	w.open()
}

// TestCloseWaitsForReaders: the tree stays open while a call is under way.
func TestCloseWaitsForReaders(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, nil)
		inside, release, closed := make(chan struct{}), make(chan struct{}), make(chan error, 1)
		var wg sync.WaitGroup
		wg.Go(func() {
			if err := w.view(context.Background(), "get", func(*snapshot) error {
				close(inside)
				<-release
				return nil
			}); err != nil {
				t.Errorf("view: %v", err)
			}
		})
		<-inside
		wg.Go(func() { closed <- w.Close() })
		time.Sleep(time.Second)
		synctest.Wait()
		if len(closed) > 0 {
			t.Error("closed while a call was under way")
		}
		close(release)
		wg.Wait()
		if err := <-closed; err != nil {
			t.Errorf("close: %v", err)
		}
	})
}

// TestBadgerFailsInCommit: a sync whose failure Badger only logs, before it
// answers the commit, makes that commit fail.
func TestBadgerFailsInCommit(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, nil)
		writer, err := w.beginWrite(context.Background())
		if err != nil {
			t.Fatal(err)
		}
		defer writer.close()
		if _, err := w.Store.insertOne(context.Background(), writer, w.accept(message.Message{}), time.Now()); err != nil {
			t.Fatal(err)
		}
		w.db.Load().Opts().Logger.Errorf("Error while curlf sync: %v\n", errors.New("input/output error"))
		if err := writer.commit(context.Background()); !errors.As(err, new(*sink.UnavailableError)) {
			t.Errorf("commit: error %v, want down", err)
		}
	})
}

// TestEndedDuringACommit: who deletes or salvages reads on while a part of the changes is committed. If the context ends then,
// the commit goes on, and the next writer waits for it.
func TestEndedDuringACommit(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, nil)
		w.insert(w.accept(message.Message{}))
		writer, err := w.beginWrite(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		if _, err := w.Store.insertOne(t.Context(), writer, w.accept(message.Message{}), time.Now()); err != nil {
			t.Fatal(err)
		}
		for range scanBlocks(t.Context(), writer.snapshot.txn, message.ID{}) {
			ended, cancel := context.WithCancel(t.Context())
			cancel()
			if err := writer.commit(ended); !errors.Is(err, context.Canceled) {
				t.Errorf("commit: error %v, want context canceled", err)
			}
		}
		writer.close()
		w.insert(w.accept(message.Message{}))
		if got := w.count(); got.Stored != 3 {
			t.Errorf("%d messages are stored, want 3", got.Stored)
		}
	})
}

func TestSecondOpen(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, nil)
		if _, err := Open(Config{Dir: w.cfg.Dir}); err == nil {
			t.Error("a second open of the directory gives no error")
		}
	})
}

func TestAnotherFormat(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, nil)
		for _, format := range []byte{formatVersion - 1, formatVersion + 1} {
			want := fmt.Sprintf("format %02x", format)
			w.edit(func(txn *badger.Txn) error { return txn.Set(checkpointKey, addChecksum(checkpointKey, []byte{format})) })
			dir := w.crashImage()
			if _, err := Open(Config{Dir: dir}); err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("open: error %v, want one about %s", err, want)
			}
		}
	})
}

func TestMetrics(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		reg := prometheus.NewPedanticRegistry()
		w := newWorld(t, func(c *Config) { c.Registerer = reg })
		w.insert(w.accept(message.Message{}))
		w.count()
		problems, err := testutil.GatherAndLint(reg)
		if err != nil || len(problems) > 0 {
			t.Errorf("lint: %v, error %v", problems, err)
		}
		if n, err := testutil.GatherAndCount(reg, "forebay_store_query_duration_seconds"); err != nil || n != 2 {
			t.Errorf("%d queries are measured, error %v, want an insert and a count", n, err)
		}
	})
}

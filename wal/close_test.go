package wal

import (
	"context"
	"errors"
	"io"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/dgraph-io/badger/v4"
	"github.com/prometheus/client_golang/prometheus"

	"forebay/appliance/test/testenv"
	"forebay/wal/message"
)

// TestCloseDuringConcurrentCallsOfAllMethods closes the WAL while calls are in progress. Every call
// must return, and none may read memory that Badger has unmapped.
//
// The test uses the real clock. Its goroutines loop without blocking, so synctest's virtual clock
// would never advance.
func TestCloseDuringConcurrentCallsOfAllMethods(t *testing.T) {
	t.Parallel()
	for range testenv.IterationCount(2, 30) {
		cfg := realTimeConfig(tempDir(t), 1<<20)
		cfg.PrefetchCapacity = 50
		registry := prometheus.NewPedanticRegistry()
		cfg.Registerer = registry
		l := mustOpen(t, cfg)
		firstReceipt := mustAppend(t, l, messageWithIdempotencyKey(1))
		var callers sync.WaitGroup
		started := make(chan struct{}, 100)
		callRepeatedly := func(name string, step func(i int) error) {
			for range 2 {
				callers.Go(func() {
					started <- struct{}{}
					for i := 0; ; i++ {
						err := step(i)
						if errors.Is(err, message.ErrClosed) {
							return
						}
						if err != nil && !errors.Is(err, message.ErrIdempotencyInProgress) &&
							!errors.Is(err, message.ErrNotFound) {
							t.Errorf("%s: %v", name, err)
							return
						}
					}
				})
			}
		}
		ctx := backgroundCtx()
		nextBatch := func() ([]message.Entry, error) { return l.NextBatch(ctx, 20, time.Millisecond) }
		appendsUnderWay := make(chan struct{}, 1)
		callRepeatedly("append", func(i int) error {
			r, err := l.Append(ctx, bigMessage(i, 2000))
			if r.Seq > 50 || err != nil {
				trySignal(appendsUnderWay)
			}
			return err
		})
		callRepeatedly("keyed", func(i int) error {
			_, err := l.Append(ctx, messageWithIdempotencyKey(i%50))
			return err
		})
		callRepeatedly("batch", func(i int) error {
			msgs := []*message.Message{testMessage(i), testMessage(i + 1)}
			return l.AppendBatch(ctx, msgs, make([]message.Receipt, 2))
		})
		callRepeatedly("complete", func(int) error {
			got, err := nextBatch()
			return errors.Join(err, l.Complete(ctx, got))
		})
		callRepeatedly("put state", func(int) error { return l.putState(ctx, firstReceipt.ID, []byte("state")) })
		callRepeatedly("lookup", func(int) error { _, err := l.LookupMessage(firstReceipt.ID); return err })
		callRepeatedly("backup", func(int) error { return l.Backup(ctx, io.Discard) })
		callRepeatedly("self-check", func(int) error { return l.CheckWriterAlive(ctx) })
		callRepeatedly("stats", func(int) error {
			l.Stats()
			l.ContainsSequence(1)
			l.FirstSequenceSince(time.Time{})
			_, err := registry.Gather()
			if _, lookupErr := l.LookupMessage(firstReceipt.ID); errors.Is(lookupErr, message.ErrClosed) {
				return lookupErr
			}
			return err
		})
		for range 18 {
			<-started
		}
		<-appendsUnderWay
		var closers sync.WaitGroup
		for range 3 {
			closers.Go(func() {
				if err := l.Close(); err != nil {
					t.Error(err)
				}
			})
		}
		closers.Wait()
		callers.Wait()
		l = mustOpen(t, realTimeConfig(cfg.Dir, cfg.MemTableSize))
		mustClose(t, l)
	}
}

func TestClosedWALReturnsErrClosed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := mustOpen(t, testConfig(t))
		r := mustAppend(t, l, testMessage(0))
		got := dequeueAll(t, l)
		mustClose(t, l)
		ctx := t.Context()
		_, appendErr := l.Append(ctx, testMessage(0))
		_, keyedAppendErr := l.Append(ctx, messageWithIdempotencyKey(0))
		_, nextBatchErr := l.NextBatch(ctx, 1, time.Second)
		_, lookupErr := l.LookupMessage(r.ID)
		for name, err := range map[string]error{
			"append": appendErr, "keyed append": keyedAppendErr, "next": nextBatchErr, "lookup": lookupErr,
			"batch":    l.AppendBatch(ctx, []*message.Message{testMessage(0)}, make([]message.Receipt, 1)),
			"complete": l.Complete(ctx, got),
			"backup":   l.Backup(ctx, io.Discard),
		} {
			if !errors.Is(err, message.ErrClosed) {
				t.Errorf("%s: %v", name, err)
			}
		}
		if err := l.Close(); err != nil {
			t.Errorf("second close: %v", err)
		}
		l.Stats()
	})
}

func TestNextBatchWaitsForMoreMessagesAndHonorsContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := mustOpen(t, testConfig(t))
		ctx, cancel := context.WithCancelCause(t.Context())
		cause := errors.New("test cancellation")
		errs := make(chan error, 2)
		for range 2 {
			go func() { _, err := l.NextBatch(ctx, 1, time.Hour); errs <- err }()
		}
		start := time.Now()
		synctest.Wait()
		cancel(cause)
		for range 2 {
			if err := <-errs; !errors.Is(err, cause) {
				t.Fatal(err)
			}
		}
		batchLen := make(chan int, 1)
		go func() {
			got, err := l.NextBatch(t.Context(), 3, time.Hour)
			if err != nil {
				t.Error(err)
			}
			batchLen <- len(got)
		}()
		for i := range 3 {
			mustAppend(t, l, testMessage(i))
		}
		if n := <-batchLen; n != 3 {
			t.Fatalf("got a batch of %d, want 3", n)
		}
		mustAppend(t, l, testMessage(3))
		if got, err := l.NextBatch(t.Context(), 3, time.Millisecond); err != nil || len(got) != 1 {
			t.Fatal(len(got), err)
		}
		if elapsed := time.Since(start); elapsed != time.Millisecond {
			t.Errorf("all calls took %v, want 1ms: only the partial batch waits", elapsed)
		}
		mustClose(t, l)
	})
}

func TestStopWaitingForFullBatchTakesEffectWhenEarlierBatchesAreComplete(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := mustOpen(t, testConfig(t))
		defer mustClose(t, l)
		appendAndRead := func(wantWait time.Duration) []message.Entry {
			t.Helper()
			mustAppend(t, l, testMessage(0))
			l.StopWaitingForFullBatch()
			start := time.Now()
			got, err := l.NextBatch(t.Context(), 3, time.Minute)
			if wait := time.Since(start); err != nil || len(got) != 1 || wait != wantWait {
				t.Fatalf("got %d messages and %v after %v, want 1 after %v", len(got), err, wait, wantWait)
			}
			return got
		}
		first := appendAndRead(0)
		time.AfterFunc(time.Second, func() { _ = l.Complete(t.Context(), first) })
		appendAndRead(time.Second)
		appendAndRead(time.Minute) // the second batch is never completed
	})
}

func TestOpenRejectsWALInUseOrFromAnotherNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		l := mustOpen(t, cfg)
		for i := range 100 {
			mustAppend(t, l, testMessage(i))
		}
		for _, useWAL := range []func() error{
			func() error { _, err := Open(cfg); return err },
			func() error { _, err := Verify(cfg.Dir); return err },
			func() error { _, err := Salvage(cfg.Dir); return err },
		} {
			if err := useWAL(); err == nil {
				t.Fatal("opened a WAL that is in use")
			} else if _, isCorrupt := err.(*CorruptError); isCorrupt {
				t.Fatal(err)
			}
		}
		mustAppend(t, l, testMessage(0))
		mustClose(t, l)
		otherNodeConfig := cfg
		otherNodeConfig.Node = 8
		if _, err := Open(otherNodeConfig); err == nil {
			t.Fatal("opened the WAL with a different node number")
		}
		l = mustOpen(t, cfg)
		if l.QueuedCount() != 101 {
			t.Fatalf("got %d queued messages, want 101", l.QueuedCount())
		}
		mustClose(t, l)
	})
}

// TestBatchSpanningTransactionsKeepsOrder appends a batch that is too large for one transaction.
// The messages must be written intact and in order.
func TestBatchSpanningTransactionsKeepsOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg, commits := testConfig(t), 0
		cfg.commit = func(txn *badger.Txn) error { commits++; return txn.Commit() }
		l := mustOpen(t, cfg)
		msgs, out := make([]*message.Message, 1000), make([]message.Receipt, 1000)
		want := expectedMessages{}
		for i := range msgs {
			msgs[i] = bigMessage(i, 3000)
			msgs[i].Priority = 2
		}
		if err := l.AppendBatch(t.Context(), msgs, out); err != nil {
			t.Fatal(err)
		}
		for i, r := range out {
			if r.Err != nil || r.Seq != uint64(i+1) {
				t.Fatalf("message %d: %+v", i, r)
			}
			want[r.ID] = msgs[i].AppendEncoded(nil)
		}
		if commits < 3 {
			t.Fatalf("got only %d commits; the batch must span at least 3 transactions", commits)
		}
		got := dequeueAll(t, l)
		if err := errors.Join(want.check(got), checkIDOrderPerPriority(got)); err != nil {
			t.Fatal(err)
		}
		if err := l.Complete(t.Context(), got); err != nil {
			t.Fatal(err)
		}
		if err := l.Complete(t.Context(), got[:10]); err != nil { // Complete is idempotent
			t.Fatal(err)
		}
		if l.writer.completions.completedMessageCount != 1000 || l.contentSummary.totalBlockBytes() != 0 ||
			l.QueuedCount() != 0 {
			t.Fatalf("got %d complete, %d block bytes, %d queued; want 1000, 0, 0",
				l.writer.completions.completedMessageCount, l.contentSummary.totalBlockBytes(), l.QueuedCount())
		}
		mustClose(t, l)
	})
}

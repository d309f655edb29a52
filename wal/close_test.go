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

	"forebay/appliance/testenv"
	"forebay/wal/message"
)

// TestCloseUnderLoadOfEveryMethod: whoever is inside when the log closes gets an
// answer, and nobody reads what Badger has unmapped. The callers never pause, so this
// test runs on real time.
func TestCloseUnderLoadOfEveryMethod(t *testing.T) {
	t.Parallel()
	for range testenv.Rounds(2, 30) {
		cfg := realTimeConfig(tempDir(t), 1<<20)
		cfg.Capacity = 50
		registry := prometheus.NewPedanticRegistry()
		cfg.Registerer = registry
		l := openTest(t, cfg)
		first := mustAppend(t, l, keyed(1))
		var all sync.WaitGroup
		begun := make(chan struct{}, 100)
		loop := func(name string, step func(i int) error) {
			for range 2 {
				all.Go(func() {
					begun <- struct{}{}
					for i := 0; ; i++ {
						err := step(i)
						if errors.Is(err, message.ErrClosed) {
							return
						}
						if err != nil && !errors.Is(err, message.ErrIdempotencyInProgress) && !errors.Is(err, message.ErrNotFound) {
							t.Errorf("%s: %v", name, err)
							return
						}
					}
				})
			}
		}
		ctx := background()
		take := func() ([]message.Entry, error) { return l.NextBatch(ctx, 20, time.Millisecond) }
		busy := make(chan struct{}, 1)
		loop("append", func(i int) error {
			r, err := l.Append(ctx, bigMessage(i, 2000))
			if r.Seq > 50 || err != nil {
				signal(busy)
			}
			return err
		})
		loop("keyed", func(i int) error { _, err := l.Append(ctx, keyed(i%50)); return err })
		loop("batch", func(i int) error {
			ms := []*message.Message{testMessage(i), testMessage(i + 1)}
			return l.AppendBatch(ctx, ms, make([]message.Receipt, 2))
		})
		loop("complete", func(int) error {
			got, err := take()
			return errors.Join(err, l.Complete(ctx, got))
		})
		loop("amend", func(int) error { return l.UpdateState(ctx, first.ID, []byte("state")) })
		loop("lookup", func(int) error { _, err := l.Lookup(first.ID); return err })
		loop("backup", func(int) error { return l.Backup(ctx, io.Discard) })
		loop("self-check", func(int) error { return l.SelfCheck(ctx) })
		loop("rest", func(int) error {
			l.Stats()
			l.ContainsSequence(1)
			l.FirstSequenceSince(time.Time{})
			_, err := registry.Gather()
			if _, closed := l.Lookup(first.ID); errors.Is(closed, message.ErrClosed) {
				return closed
			}
			return err
		})
		for range 18 {
			<-begun
		}
		<-busy
		var closers sync.WaitGroup
		for range 3 {
			closers.Go(func() {
				if err := l.Close(); err != nil {
					t.Error(err)
				}
			})
		}
		closers.Wait()
		all.Wait()
		l = openTest(t, realTimeConfig(cfg.Dir, cfg.MemTableSize))
		closeTest(t, l)
	}
}

func TestAClosedLogAnswersEverything(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := openTest(t, testConfig(t))
		r := mustAppend(t, l, testMessage(0))
		got := drain(t, l)
		closeTest(t, l)
		ctx := t.Context()
		_, appendErr := l.Append(ctx, testMessage(0))
		_, keyedErr := l.Append(ctx, keyed(0))
		_, nextErr := l.NextBatch(ctx, 1, time.Second)
		_, lookupErr := l.Lookup(r.ID)
		for name, err := range map[string]error{
			"append": appendErr, "keyed append": keyedErr, "next": nextErr, "lookup": lookupErr,
			"batch":    l.AppendBatch(ctx, []*message.Message{testMessage(0)}, make([]message.Receipt, 1)),
			"complete": l.Complete(ctx, got), "amend": l.UpdateState(ctx, r.ID, nil),
			"backup": l.Backup(ctx, io.Discard),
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

func TestNextWaitsLingersAndGivesUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := openTest(t, testConfig(t))
		ctx, cancel := context.WithCancelCause(t.Context())
		gone := errors.New("gone")
		waited := make(chan error, 2)
		for range 2 {
			go func() { _, err := l.NextBatch(ctx, 1, time.Hour); waited <- err }()
		}
		start := time.Now()
		synctest.Wait()
		cancel(gone)
		for range 2 {
			if err := <-waited; !errors.Is(err, gone) {
				t.Fatal(err)
			}
		}
		batch := make(chan int, 1)
		go func() {
			got, err := l.NextBatch(t.Context(), 3, time.Hour)
			if err != nil {
				t.Error(err)
			}
			batch <- len(got)
		}()
		for i := range 3 {
			mustAppend(t, l, testMessage(i))
		}
		if n := <-batch; n != 3 {
			t.Fatalf("a full batch has %d", n)
		}
		mustAppend(t, l, testMessage(3))
		if got, err := l.NextBatch(t.Context(), 3, time.Millisecond); err != nil || len(got) != 1 {
			t.Fatal(len(got), err)
		}
		mustAppend(t, l, testMessage(4))
		l.SkipLinger()
		if got, err := l.NextBatch(t.Context(), 3, time.Hour); err != nil || len(got) != 1 {
			t.Fatal(len(got), err)
		}
		if took := time.Since(start); took != time.Millisecond {
			t.Errorf("all calls took %v, want 1ms: only the partial batch waits", took)
		}
		closeTest(t, l)
	})
}

func TestASecondProcessIsRefusedAndDisturbsNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		l := openTest(t, cfg)
		for i := range 100 {
			mustAppend(t, l, testMessage(i))
		}
		for _, try := range []func() error{
			func() error { _, err := Open(cfg); return err },
			func() error { _, err := Verify(cfg.Dir); return err },
			func() error { _, err := Salvage(cfg.Dir); return err },
		} {
			if err := try(); err == nil {
				t.Fatal("a log that is in use was opened")
			} else if _, damaged := err.(*CorruptError); damaged {
				t.Fatal(err)
			}
		}
		mustAppend(t, l, testMessage(0))
		closeTest(t, l)
		other := cfg
		other.Node = 8
		if _, err := Open(other); err == nil {
			t.Fatal("another node opened the log")
		}
		l = openTest(t, cfg)
		if l.QueuedCount() != 101 {
			t.Fatalf("%d wait", l.QueuedCount())
		}
		closeTest(t, l)
	})
}

// TestAppendBatchLargerThanOneTransaction is atomic for each message, in order.
func TestAppendBatchLargerThanOneTransaction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg, commits := testConfig(t), 0
		cfg.commit = func(txn *badger.Txn) error { commits++; return txn.Commit() }
		l := openTest(t, cfg)
		ms, out := make([]*message.Message, 1000), make([]message.Receipt, 1000)
		want := held{}
		for i := range ms {
			ms[i] = bigMessage(i, 3000)
			ms[i].Priority = 2
		}
		if err := l.AppendBatch(t.Context(), ms, out); err != nil {
			t.Fatal(err)
		}
		for i, r := range out {
			if r.Err != nil || r.Seq != uint64(i+1) {
				t.Fatalf("message %d: %+v", i, r)
			}
			want[r.ID] = ms[i].AppendEncoded(nil)
		}
		if commits < 3 {
			t.Fatalf("%d commits: the batch fits a transaction, and proves nothing", commits)
		}
		got := drain(t, l)
		if err := errors.Join(want.check(got), inOrder(got)); err != nil {
			t.Fatal(err)
		}
		if err := l.Complete(t.Context(), got); err != nil {
			t.Fatal(err)
		}
		if err := l.Complete(t.Context(), got[:10]); err != nil { // again: harmless
			t.Fatal(err)
		}
		if err := l.UpdateState(t.Context(), got[20].ID, []byte("late")); !errors.Is(err, message.ErrNotFound) {
			t.Fatalf("amend a complete message: %v", err)
		}
		if l.writer.completions.completed != 1000 || l.contents.totalBlockBytes() != 0 || l.QueuedCount() != 0 {
			t.Fatalf("%d are complete, %d bytes live, %d wait", l.writer.completions.completed, l.contents.totalBlockBytes(), l.QueuedCount())
		}
		closeTest(t, l)
	})
}

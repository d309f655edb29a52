package wal

import (
	"bytes"
	"errors"
	"math"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/dgraph-io/badger/v4"
	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/wal/message"
)

// TestProperty02_PrefetchOverflowPreservesAllMessages appends more than the prefetch buffer holds,
// from several goroutines, while another goroutine dequeues and completes messages.
func TestProperty02_PrefetchOverflowPreservesAllMessages(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		testenv.CheckProperty(sim.TB(t), func(r *rapid.T) {
			cfg := tinyMemTableConfig(t)
			cfg.PrefetchCapacity = rapid.IntRange(1, 200).Draw(r, "capacity")
			cfg.PrefetchBytes = rapid.Int64Range(1, 1<<20).Draw(r, "prefetch bytes")
			count, writerCount := rapid.IntRange(1, 1500).Draw(r, "messages"), rapid.IntRange(1, 8).Draw(r, "writers")
			size, batch := rapid.IntRange(0, 2000).Draw(r, "size"), rapid.IntRange(1, 700).Draw(r, "batch")
			l := mustOpen(t, cfg)
			var mu sync.Mutex
			want, appenders := expectedMessages{}, sync.WaitGroup{}
			for w := range writerCount {
				appenders.Go(func() {
					for i := w; i < count; i += writerCount {
						m := bigMessage(i, size)
						receipt, err := l.Append(backgroundCtx(), m)
						if err != nil {
							t.Error(err)
							return
						}
						mu.Lock()
						want[receipt.ID] = m.AppendEncoded(nil)
						mu.Unlock()
					}
				})
			}
			var got []message.Entry
			for len(got) < count && !t.Failed() {
				entries, err := l.NextBatch(backgroundCtx(), batch, 0)
				if err != nil {
					r.Fatal(err)
				}
				got = append(got, entries...)
				if rapid.Bool().Draw(r, "complete") {
					if err := l.Complete(backgroundCtx(), entries); err != nil {
						r.Fatal(err)
					}
				}
			}
			appenders.Wait()
			if err := errors.Join(want.check(got), l.Close()); err != nil {
				r.Fatal(err)
			}
		})
	})
}

// TestProperty06_AppendIsDurableOrRejectedWhenFull fills the WAL to its disk limit. Every append
// must either fail with ErrWALFull or be present after a restart.
func TestProperty06_AppendIsDurableOrRejectedWhenFull(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		testenv.CheckProperty(sim.TB(t), func(r *rapid.T) {
			cfg := tinyMemTableConfig(t)
			cfg.PrefetchCapacity = rapid.IntRange(1, 50).Draw(r, "capacity")
			// emptyWALBytes is the disk usage of an empty WAL, which consists of the files that
			// Badger memory-maps.
			const emptyWALBytes = 3<<20 + 2*tinyMemTableSize
			cfg.MaxDiskBytes = emptyWALBytes + message.Size(rapid.Int64Range(64<<10, 1<<20).Draw(r, "free bytes"))
			size := rapid.IntRange(100, 25_000).Draw(r, "size")
			l := mustOpen(t, cfg)
			want, rejected := expectedMessages{}, 0
			for i := 0; rejected < 3; i++ {
				m := bigMessage(i, size)
				receipt, err := l.Append(backgroundCtx(), m)
				switch {
				case err == nil:
					want[receipt.ID] = m.AppendEncoded(nil)
				case errors.Is(err, message.ErrWALFull):
					rejected++
					// Give the WAL time to measure its disk space again. It may then accept more
					// messages.
					time.Sleep(maintenanceInterval)
					synctest.Wait()
				default:
					r.Fatal(err)
				}
				if message.Size(len(want)*size) > 2*cfg.MaxDiskBytes {
					r.Fatalf("accepted %d messages of %d bytes despite a limit of %d",
						len(want), size, cfg.MaxDiskBytes)
				}
			}
			if len(want) == 0 {
				r.Fatal("the WAL was full from the start")
			}
			if err := l.Close(); err != nil {
				r.Fatal(err)
			}
			l = mustOpen(t, cfg)
			if err := errors.Join(want.check(dequeueAll(t, l)), l.Close()); err != nil {
				r.Fatal(err)
			}
		})
	})
}

// TestProperty17_IDsAreUniqueValidAndAscending issues IDs while the clock jumps arbitrarily and the
// writer restarts.
func TestProperty17_IDsAreUniqueValidAndAscending(t *testing.T) {
	testenv.CheckProperty(t, func(r *rapid.T) {
		w := writer{log: &Log{cfg: Config{Node: uint16(rapid.IntRange(1, 65535).Draw(r, "node"))}}}
		for range rapid.IntRange(1, 50).Draw(r, "clock readings") {
			now := rapid.Uint64Range(1, 1<<41).Draw(r, "now")
			for i := range rapid.SampledFrom([]int{1, 3, 5000}).Draw(r, "count") {
				previousID, priority := w.lastID, message.Priority(i%message.NumPriorities)
				id := w.nextID(now, priority)
				if id.Compare(previousID) <= 0 || !id.Valid() || id.Node() != w.log.cfg.Node ||
					id.Priority() != priority {
					r.Fatalf("%s (node %d, priority %s) after %s", id, id.Node(), id.Priority(), previousID)
				}
				if parsed, err := message.ParseID(id.String()); err != nil || parsed != id {
					r.Fatalf("%s does not parse: %v", id, err)
				}
			}
			if rapid.Bool().Draw(r, "restart") {
				w = writer{log: w.log, lastID: w.lastID}
			}
		}
	})
}

func TestProperty17_IDsAscendOverRestartsWithTheClockSetBack(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		testenv.CheckProperty(sim.TB(t), func(r *rapid.T) {
			cfg := tinyMemTableConfig(t)
			var lastReceipt message.Receipt
			for range rapid.IntRange(1, 5).Draw(r, "restarts") {
				newFakeClock(&cfg).wallTime = time.UnixMilli(rapid.Int64Range(1, math.MaxInt32).Draw(r, "ms"))
				l := mustOpen(t, cfg)
				for i := range rapid.IntRange(0, 20).Draw(r, "appends") {
					receipt, err := l.Append(backgroundCtx(), testMessage(i))
					if err != nil {
						r.Fatal(err)
					}
					if receipt.ID.Compare(lastReceipt.ID) <= 0 || receipt.Seq != lastReceipt.Seq+1 {
						r.Fatalf("%+v after %+v", receipt, lastReceipt)
					}
					lastReceipt = receipt
				}
				if err := l.Close(); err != nil {
					r.Fatal(err)
				}
			}
		})
	})
}

// TestProperty03_ConcurrentAppendsNeedFewCommits checks that up to 10,000 concurrent appends finish
// within 25 commits, which is half a second on a disk that takes 20 ms per commit. BenchmarkSurge
// measures real commit times.
func TestProperty03_ConcurrentAppendsNeedFewCommits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		cfg.MemTableSize = 4 << 20
		var commits atomic.Int64
		hangNextCommit := make(chan chan struct{}, 1)
		cfg.commit = func(txn *badger.Txn) error {
			commits.Add(1)
			select {
			case unblock := <-hangNextCommit:
				<-unblock
			default:
			}
			time.Sleep(20 * time.Millisecond)
			return txn.Commit()
		}
		l := mustOpen(t, cfg)
		testenv.CheckProperty(sim.TB(t), func(r *rapid.T) {
			n, size := rapid.IntRange(1, 10_000).Draw(r, "concurrency"), rapid.IntRange(0, 300).Draw(r, "size")
			var appends sync.WaitGroup
			send := func(i int) {
				if _, err := l.Append(backgroundCtx(), bigMessage(i, size)); err != nil {
					t.Error(err)
				}
			}
			release := make(chan struct{})
			hangNextCommit <- release
			appends.Go(func() { send(n) })
			synctest.Wait()
			commits.Store(0)
			for i := range n {
				appends.Go(func() { send(i) })
			}
			synctest.Wait()
			start := time.Now()
			close(release)
			appends.Wait()
			if n, elapsed := commits.Load(), time.Since(start); n > 25 ||
				elapsed != time.Duration(n+1)*20*time.Millisecond {
				r.Fatalf("got %d commits after the blocked commit, taking %v in total", n, elapsed)
			}
		})
	})
}

// TestProperty21_HigherPrioritiesFirstThenOrderOfAcceptance interleaves appends and NextBatch calls
// with a small prefetch buffer, so that messages spill to disk and are read back.
func TestProperty21_HigherPrioritiesFirstThenOrderOfAcceptance(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		testenv.CheckProperty(sim.TB(t), func(r *rapid.T) {
			cfg := tinyMemTableConfig(t)
			cfg.PrefetchCapacity = rapid.IntRange(1, 60).Draw(r, "capacity")
			l := mustOpen(t, cfg)
			var waitingIDsByPriority [message.NumPriorities][]message.ID
			r.Repeat(map[string]func(*rapid.T){
				"append": func(r *rapid.T) {
					n := rapid.IntRange(1, 100).Draw(r, "n")
					msgs, out := make([]*message.Message, n), make([]message.Receipt, n)
					for i := range msgs {
						msgs[i] = testMessage(i)
						msgs[i].Priority = message.Priority(rapid.IntRange(0, 3).Draw(r, "priority"))
					}
					if err := l.AppendBatch(backgroundCtx(), msgs, out); err != nil {
						r.Fatal(err)
					}
					for i, receipt := range out {
						waitingIDsByPriority[msgs[i].Priority] = append(waitingIDsByPriority[msgs[i].Priority],
							receipt.ID)
					}
				},
				"next": func(r *rapid.T) {
					if l.QueuedCount() == 0 {
						r.Skip("no queued messages")
					}
					got, err := l.NextBatch(backgroundCtx(), rapid.IntRange(1, 150).Draw(r, "max"), 0)
					if err != nil {
						r.Fatal(err)
					}
					for _, e := range got {
						priority := e.ID.Priority()
						for higherPriority := range priority {
							if len(waitingIDsByPriority[higherPriority]) > 0 {
								r.Fatalf("priority %s was returned before priority %s", priority, higherPriority)
							}
						}
						if waitingIDsByPriority[priority][0] != e.ID {
							r.Fatalf("priority %s: %s was returned before %s",
								priority, e.ID, waitingIDsByPriority[priority][0])
						}
						waitingIDsByPriority[priority] = waitingIDsByPriority[priority][1:]
					}
				},
			})
			if err := l.Close(); err != nil {
				r.Fatal(err)
			}
		})
	})
}

// TestProperty21_StarvingPriorityGetsTenthOfBatch checks the protection against starvation. Once
// the oldest message of a priority has waited more than 30 s, a tenth of each batch must go to that
// priority. This must hold whether the priority's messages are in memory or on disk.
func TestProperty21_StarvingPriorityGetsTenthOfBatch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		testenv.CheckProperty(sim.TB(t), func(r *rapid.T) {
			cfg := tinyMemTableConfig(t)
			cfg.PrefetchCapacity = rapid.IntRange(1, 500).Draw(r, "capacity")
			clock := newFakeClock(&cfg)
			l := mustOpen(t, cfg)
			appendMessages := func(n int, p message.Priority) {
				msgs := make([]*message.Message, n)
				for i := range msgs {
					msgs[i] = testMessage(i)
					msgs[i].Priority = p
				}
				if err := l.AppendBatch(backgroundCtx(), msgs, make([]message.Receipt, n)); err != nil {
					r.Fatal(err)
				}
			}
			lowPriority := message.Priority(rapid.IntRange(1, 3).Draw(r, "low"))
			appendMessages(100, lowPriority)
			age := rapid.SampledFrom([]time.Duration{29 * time.Second, 31 * time.Second}).Draw(r, "age")
			clock.advance(age)
			// A jump of the wall clock must not affect the ages of messages.
			clock.stepWallClock(time.Duration(rapid.Int64Range(-1e15, 1e15).Draw(r, "step")))
			starved := age > starvationThreshold
			appendMessages(400, 0)
			// A new message must not reset how long lowPriority has been waiting.
			appendMessages(1, lowPriority)
			n := rapid.IntRange(10, 300).Draw(r, "max")
			got, err := l.NextBatch(backgroundCtx(), n, 0)
			if err != nil || len(got) != n {
				r.Fatal(len(got), err)
			}
			lowPriorityCount := 0
			for _, e := range got {
				if e.ID.Priority() == lowPriority {
					lowPriorityCount++
				}
			}
			want := 0
			if starved {
				want = (n + starvedPriorityBatchDivisor - 1) / starvedPriorityBatchDivisor
			}
			if lowPriorityCount != want {
				r.Fatalf("%d of %d messages have priority %s, want %d", lowPriorityCount, n, lowPriority, want)
			}
			if err := l.Close(); err != nil {
				r.Fatal(err)
			}
		})
	})
}

func TestBatchOfLargeMessagesIsLimitedByBytes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		cfg.MemTableSize = 4 << 20
		cfg.PrefetchBytes = 4 << 20
		l := mustOpen(t, cfg)
		want := expectedMessages{}
		for i := range 60 {
			m := bigMessage(i, 200_000)
			want[mustAppend(t, l, m).ID] = m.AppendEncoded(nil)
		}
		var allEntries []message.Entry
		for l.QueuedCount() > 0 {
			got, err := l.NextBatch(t.Context(), 1000, 0)
			if err != nil {
				t.Fatal(err)
			}
			total := 0
			for _, e := range got {
				total += len(e.Payload)
			}
			if total > 1<<20+message.NumPriorities*210_000 {
				t.Fatalf("a batch of %d bytes", total)
			}
			allEntries = append(allEntries, got...)
		}
		if err := want.check(allEntries); err != nil {
			t.Fatal(err)
		}
		mustClose(t, l)
	})
}

func TestRecordAndStateSizeLimits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, memTableSize := range []int64{1 << 20, 4 << 20, 16 << 20} {
			cfg := testConfig(t)
			cfg.MemTableSize = memTableSize
			l := mustOpen(t, cfg)
			m := testMessage(2)
			m.IdempotencyKey = string(bytes.Repeat([]byte("k"), 1900))
			m.Body = ""
			m.Body = string(bytes.Repeat([]byte("b"),
				MaxRecordSize(memTableSize)-recordHeaderSize-len(m.AppendEncoded(nil))-4))
			r := mustAppend(t, l, m)
			m.IdempotencyKey, m.Body = "", m.Body+string(make([]byte, 2000))
			if _, err := l.Append(t.Context(), m); !errors.Is(err, message.ErrTooLarge) {
				t.Fatalf("a message above the limit: %v", err)
			}
			if e, err := l.LookupMessage(r.ID); err != nil || len(e.Payload) < len(m.Body)-2000 {
				t.Fatal(len(e.Payload), err)
			}
			mustClose(t, l)
		}
	})
}

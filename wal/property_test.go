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

	"forebay/appliance/testenv/sim"
	"forebay/wal/message"
)

// TestProperty02_OverCapacityNothingIsLostOrChanged appends more than the prefetch buffer
// holds, from several goroutines, while another takes and completes.
func TestProperty02_OverCapacityNothingIsLostOrChanged(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		rapid.Check(sim.TB(t), func(r *rapid.T) {
			cfg := tinyConfig(t)
			cfg.Capacity = rapid.IntRange(1, 200).Draw(r, "capacity")
			cfg.PrefetchBytes = rapid.Int64Range(1, 1<<20).Draw(r, "window bytes")
			count, writers := rapid.IntRange(1, 1500).Draw(r, "messages"), rapid.IntRange(1, 8).Draw(r, "writers")
			size, batch := rapid.IntRange(0, 2000).Draw(r, "size"), rapid.IntRange(1, 700).Draw(r, "batch")
			l := openTest(t, cfg)
			var mu sync.Mutex
			want, appended := held{}, sync.WaitGroup{}
			for w := range writers {
				appended.Go(func() {
					for i := w; i < count; i += writers {
						m := bigMessage(i, size)
						receipt, err := l.Append(background(), m)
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
				some, err := l.NextBatch(background(), batch, 0)
				if err != nil {
					r.Fatal(err)
				}
				got = append(got, some...)
				if rapid.Bool().Draw(r, "complete") {
					if err := l.Complete(background(), some); err != nil {
						r.Fatal(err)
					}
				}
			}
			appended.Wait()
			if err := errors.Join(want.check(got), l.Close()); err != nil {
				r.Fatal(err)
			}
		})
	})
}

// TestProperty06_FullMeansOnDiskOrRefused fills the log to its disk limit: every
// append is either refused with ErrWALFull or there after a restart.
func TestProperty06_FullMeansOnDiskOrRefused(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		rapid.Check(sim.TB(t), func(r *rapid.T) {
			cfg := tinyConfig(t)
			cfg.Capacity = rapid.IntRange(1, 50).Draw(r, "capacity")
			const emptyLog = 3<<20 + 2*tinyMemTable // the size of the files that Badger maps
			cfg.MaxDiskBytes = emptyLog + message.Size(rapid.Int64Range(64<<10, 1<<20).Draw(r, "free bytes"))
			size := rapid.IntRange(100, 25_000).Draw(r, "size")
			l := openTest(t, cfg)
			want, refused := held{}, 0
			for i := 0; refused < 3; i++ {
				m := bigMessage(i, size)
				receipt, err := l.Append(background(), m)
				switch {
				case err == nil:
					want[receipt.ID] = m.AppendEncoded(nil)
				case errors.Is(err, message.ErrWALFull):
					refused++
					time.Sleep(maintenanceInterval) // the disk is measured again, which may end the rejections
					synctest.Wait()
				default:
					r.Fatal(err)
				}
				if message.Size(len(want)*size) > 2*cfg.MaxDiskBytes {
					r.Fatalf("%d messages of %d bytes within a limit of %d", len(want), size, cfg.MaxDiskBytes)
				}
			}
			if len(want) == 0 {
				r.Fatal("the log was full from the start")
			}
			if err := l.Close(); err != nil {
				r.Fatal(err)
			}
			l = openTest(t, cfg)
			if err := errors.Join(want.check(drain(t, l)), l.Close()); err != nil {
				r.Fatal(err)
			}
		})
	})
}

// TestProperty17_IDsAreUniqueValidAndAscending issues ids by a clock that jumps
// as it likes, over restarts.
func TestProperty17_IDsAreUniqueValidAndAscending(t *testing.T) {
	rapid.Check(t, func(r *rapid.T) {
		w := writer{log: &Log{cfg: Config{Node: uint16(rapid.IntRange(1, 65535).Draw(r, "node"))}}}
		for range rapid.IntRange(1, 50).Draw(r, "moments") {
			now := rapid.Uint64Range(1, 1<<41).Draw(r, "now")
			for i := range rapid.SampledFrom([]int{1, 3, 5000}).Draw(r, "count") {
				before, lane := w.lastID, message.Priority(i%message.NumPriorities)
				id := w.nextID(now, lane)
				if id.Compare(before) <= 0 || !id.Valid() || id.Node() != w.log.cfg.Node || id.Priority() != lane {
					r.Fatalf("%s (node %d, lane %s) after %s", id, id.Node(), id.Priority(), before)
				}
				if back, err := message.ParseID(id.String()); err != nil || back != id {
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
		rapid.Check(sim.TB(t), func(r *rapid.T) {
			cfg := tinyConfig(t)
			var last message.Receipt
			for range rapid.IntRange(1, 5).Draw(r, "restarts") {
				newMovedClock(&cfg).wall = time.UnixMilli(rapid.Int64Range(1, math.MaxInt32).Draw(r, "ms"))
				l := openTest(t, cfg)
				for i := range rapid.IntRange(0, 20).Draw(r, "appends") {
					receipt, err := l.Append(background(), testMessage(i))
					if err != nil {
						r.Fatal(err)
					}
					if receipt.ID.Compare(last.ID) <= 0 || receipt.Seq != last.Seq+1 {
						r.Fatalf("%+v after %+v", receipt, last)
					}
					last = receipt
				}
				if err := l.Close(); err != nil {
					r.Fatal(err)
				}
			}
		})
	})
}

// TestProperty03_AnyLoadIsAnsweredWithinFewCommits: however many append at once, the last has its
// answer after 25 commits at most, which are half a second on a disk that takes 20 ms for each.
// How long real ones take is measured (BenchmarkAccept).
func TestProperty03_AnyLoadIsAnsweredWithinFewCommits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		cfg.MemTableSize = 4 << 20
		var commits atomic.Int64
		hang := make(chan chan struct{}, 1)
		cfg.commit = func(txn *badger.Txn) error {
			commits.Add(1)
			select {
			case until := <-hang:
				<-until
			default:
			}
			time.Sleep(20 * time.Millisecond)
			return txn.Commit()
		}
		l := openTest(t, cfg)
		rapid.Check(sim.TB(t), func(r *rapid.T) {
			n, size := rapid.IntRange(1, 10_000).Draw(r, "at once"), rapid.IntRange(0, 300).Draw(r, "size")
			var answered sync.WaitGroup
			send := func(i int) {
				if _, err := l.Append(background(), bigMessage(i, size)); err != nil {
					t.Error(err)
				}
			}
			all := make(chan struct{})
			hang <- all
			answered.Go(func() { send(n) })
			synctest.Wait()
			commits.Store(0)
			for i := range n {
				answered.Go(func() { send(i) })
			}
			synctest.Wait()
			start := time.Now()
			close(all)
			answered.Wait()
			if n, took := commits.Load(), time.Since(start); n > 25 || took != time.Duration(n+1)*20*time.Millisecond {
				r.Fatalf("%d commits after the blocked one, which took %v in all", n, took)
			}
		})
	})
}

// TestProperty21_HigherLanesFirstThenOrderOfAcceptance takes batches while more
// is appended, with little memory, so that lanes spill and are read back.
func TestProperty21_HigherLanesFirstThenOrderOfAcceptance(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		rapid.Check(sim.TB(t), func(r *rapid.T) {
			cfg := tinyConfig(t)
			cfg.Capacity = rapid.IntRange(1, 60).Draw(r, "capacity")
			l := openTest(t, cfg)
			var waiting [message.NumPriorities][]message.ID
			r.Repeat(map[string]func(*rapid.T){
				"append": func(r *rapid.T) {
					n := rapid.IntRange(1, 100).Draw(r, "n")
					ms, out := make([]*message.Message, n), make([]message.Receipt, n)
					for i := range ms {
						ms[i] = testMessage(i)
						ms[i].Priority = message.Priority(rapid.IntRange(0, 3).Draw(r, "lane"))
					}
					if err := l.AppendBatch(background(), ms, out); err != nil {
						r.Fatal(err)
					}
					for i, receipt := range out {
						waiting[ms[i].Priority] = append(waiting[ms[i].Priority], receipt.ID)
					}
				},
				"next": func(r *rapid.T) {
					if l.QueuedCount() == 0 {
						r.Skip("nothing waits")
					}
					got, err := l.NextBatch(background(), rapid.IntRange(1, 150).Draw(r, "max"), 0)
					if err != nil {
						r.Fatal(err)
					}
					for _, e := range got {
						lane := e.ID.Priority()
						for higher := range lane {
							if len(waiting[higher]) > 0 {
								r.Fatalf("lane %s before lane %s", lane, higher)
							}
						}
						if waiting[lane][0] != e.ID {
							r.Fatalf("lane %s: %s before %s", lane, e.ID, waiting[lane][0])
						}
						waiting[lane] = waiting[lane][1:]
					}
				},
			})
			if err := l.Close(); err != nil {
				r.Fatal(err)
			}
		})
	})
}

// TestProperty21_AStarvingLaneGetsATenth: a lane whose oldest message has waited
// 30 s gets a tenth of each batch, wherever its messages are.
func TestProperty21_AStarvingLaneGetsATenth(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		rapid.Check(sim.TB(t), func(r *rapid.T) {
			cfg := tinyConfig(t)
			cfg.Capacity = rapid.IntRange(1, 500).Draw(r, "capacity")
			clock := newMovedClock(&cfg)
			l := openTest(t, cfg)
			fill := func(n int, p message.Priority) {
				ms := make([]*message.Message, n)
				for i := range ms {
					ms[i] = testMessage(i)
					ms[i].Priority = p
				}
				if err := l.AppendBatch(background(), ms, make([]message.Receipt, n)); err != nil {
					r.Fatal(err)
				}
			}
			low := message.Priority(rapid.IntRange(1, 3).Draw(r, "low"))
			fill(100, low)
			age := rapid.SampledFrom([]time.Duration{29 * time.Second, 31 * time.Second}).Draw(r, "age")
			clock.advance(age)
			clock.set(time.Duration(rapid.Int64Range(-1e15, 1e15).Draw(r, "step"))) // which makes nobody wait longer
			starved := age > starvationAge
			fill(400, 0)
			fill(1, low) // a new one does not make the lane any younger
			n := rapid.IntRange(10, 300).Draw(r, "max")
			got, err := l.NextBatch(background(), n, 0)
			if err != nil || len(got) != n {
				r.Fatal(len(got), err)
			}
			lows := 0
			for _, e := range got {
				if e.ID.Priority() == low {
					lows++
				}
			}
			want := 0
			if starved {
				want = (n + starvationDivisor - 1) / starvationDivisor
			}
			if lows != want {
				r.Fatalf("%d of %d from lane %s, want %d", lows, n, low, want)
			}
			if err := l.Close(); err != nil {
				r.Fatal(err)
			}
		})
	})
}

func TestABatchOfLargeMessagesEndsByBytes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		cfg.MemTableSize = 4 << 20
		cfg.PrefetchBytes = 4 << 20
		l := openTest(t, cfg)
		want := held{}
		for i := range 60 {
			m := bigMessage(i, 200_000)
			want[mustAppend(t, l, m).ID] = m.AppendEncoded(nil)
		}
		var all []message.Entry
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
			all = append(all, got...)
		}
		if err := want.check(all); err != nil {
			t.Fatal(err)
		}
		closeTest(t, l)
	})
}

func TestRecordsAtTheLimitAreTakenAndAbovePolitelyRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, memTable := range []int64{1 << 20, 4 << 20, 16 << 20} {
			cfg := testConfig(t)
			cfg.MemTableSize = memTable
			l := openTest(t, cfg)
			m := testMessage(2)
			m.IdempotencyKey = string(bytes.Repeat([]byte("k"), 1900))
			m.Body = ""
			m.Body = string(bytes.Repeat([]byte("b"), MaxRecordSize(memTable)-recordHeaderSize-len(m.AppendEncoded(nil))-4))
			r := mustAppend(t, l, m)
			m.IdempotencyKey, m.Body = "", m.Body+string(make([]byte, 2000))
			if _, err := l.Append(t.Context(), m); !errors.Is(err, message.ErrTooLarge) {
				t.Fatalf("a message above the limit: %v", err)
			}
			if err := l.UpdateState(t.Context(), r.ID, make([]byte, MaxStateSize+1)); !errors.Is(err, message.ErrTooLarge) {
				t.Fatalf("a state above the limit: %v", err)
			}
			if err := l.UpdateState(t.Context(), r.ID, make([]byte, MaxStateSize)); err != nil {
				t.Fatalf("record and state at their limits: %v", err)
			}
			if e, err := l.Lookup(r.ID); err != nil || len(e.Progress) != MaxStateSize || len(e.Payload) < len(m.Body)-2000 {
				t.Fatal(len(e.Progress), len(e.Payload), err)
			}
			closeTest(t, l)
		}
	})
}

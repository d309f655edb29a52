package wal

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

func TestDiskGuardHasHysteresis(t *testing.T) {
	const mib = 1 << 20
	c, full := Limits{MaxDiskBytes: 100 * mib, MinFreeDiskBytes: 200 * mib}, false
	for i, step := range []struct {
		used, free int64
		full       bool
	}{
		{0, 1000 * mib, false}, {99 * mib, 201 * mib, false}, {100 * mib, 1000 * mib, true}, {96 * mib, 1000 * mib, true},
		{94 * mib, 1000 * mib, false}, {0, 199 * mib, true}, {0, 205 * mib, true}, {0, 210 * mib, false},
	} {
		if full = c.isFull(full, step.used, step.free); full != step.full {
			t.Errorf("step %d: used %d MiB, free %d MiB: full is %v", i, step.used/mib, step.free/mib, full)
		}
	}
}

// hog fills the disk but for some bytes, as another program would.
func hog(t *testing.T, at string, leave int64) (free func()) {
	t.Helper()
	path := filepath.Join(at, "hog")
	avail, err := badgerfile.FreeBytes(at)
	if err != nil {
		t.Fatal(err)
	}
	f, err := os.Create(path)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	taken := int64(0)
	for step := avail; step >= 4096; { // the file's own map needs some blocks
		if step = min(step, avail-leave-taken); step <= 0 || unix.Fallocate(int(f.Fd()), 0, taken, step) != nil {
			step /= 2
			continue
		}
		taken += step
	}
	return func() {
		if err := os.Remove(path); err != nil {
			t.Fatal(err)
		}
	}
}

// TestAFullDiskIsRefusedBeforeItIsFull runs on a small disk of its own: appends
// until ErrFull, completes everything while it is full, is filled further from
// outside, resumes by itself, and opens after a stop on a disk with nothing left.
func TestAFullDiskIsRefusedBeforeItIsFull(t *testing.T) {
	t.Parallel()
	d := newLoopDisk(t, 80)
	cfg := Config{Dir: filepath.Join(d.at, "wal"), Node: 7, MemTable: 1 << 20, Limits: Limits{Capacity: 1000}, often: time.Second}
	l := openTest(t, cfg)
	want := held{}
	fill := func() {
		t.Helper()
		var mu sync.Mutex
		var wg sync.WaitGroup
		for w := range 8 {
			wg.Go(func() {
				for i := w; ; i += 8 {
					m := bigMessage(i, 20_000)
					r, err := l.Append(t.Context(), m)
					if errors.Is(err, message.ErrFull) {
						return
					}
					if err != nil {
						t.Error(err)
						return
					}
					mu.Lock()
					want[r.ID] = m.Append(nil)
					mu.Unlock()
				}
			})
		}
		wg.Wait()
		if t.Failed() {
			t.FailNow()
		}
	}
	fill()
	var free int64
	var err error
	eventually(t, "half of the reserve is free, whatever compactions need for a while", func() bool {
		free, err = badgerfile.FreeBytes(d.at)
		return err != nil || free >= cfg.withDefaults().reserve()/2
	})
	t.Logf("full at %d messages, %d MiB free", len(want), free>>20)
	if err != nil || len(want) < 300 { // it refuses for a moment before it has looked again
		t.Fatalf("full at %d messages, %d MiB free, %v", len(want), free>>20, err)
	}
	// Another program takes more; the drain goes on all the same.
	release := hog(t, d.at, cfg.withDefaults().reserve()/2)
	got := drain(t, l)
	if err := want.check(got); err != nil {
		t.Fatal(err)
	}
	for len(got) > 0 {
		n := min(len(got), 100)
		if err := l.Complete(t.Context(), got[:n]); err != nil {
			t.Fatal(err)
		}
		for _, e := range got[:n] {
			delete(want, e.ID)
		}
		got = got[n:]
	}
	release()
	eventually(t, "appends resume by themselves", func() bool { return !l.Full() })
	for i := range 100 {
		m := bigMessage(i, 20_000)
		eventually(t, "room for one more", func() bool { // it may be full again in between
			r, err := l.Append(t.Context(), m)
			if err == nil {
				want[r.ID] = m.Append(nil)
			} else if !errors.Is(err, message.ErrFull) {
				t.Fatal(err)
			}
			return err == nil
		})
	}
	// Stopped, which leaves the ballast, and the disk filled to the last block.
	closeTest(t, l)
	release = hog(t, d.at, 0)
	if free, err = badgerfile.FreeBytes(d.at); err != nil || free > 1<<20 {
		t.Fatal(free, err)
	}
	l = openTest(t, cfg)
	if err := want.check(drain(t, l)); err != nil {
		t.Fatal(err)
	}
	if _, err := l.Append(t.Context(), testMessage(0)); err != nil && !errors.Is(err, message.ErrFull) {
		t.Fatal(err)
	}
	eventually(t, "a full disk is found full", func() bool { return l.Full() })
	release()
	eventually(t, "appends resume by themselves", func() bool {
		_, err := l.Append(t.Context(), testMessage(0))
		return err == nil
	})
	closeTest(t, l)
}

// TestOpenOnAFullDiskSaysSo: there was no room for the ballast when the log was closed.
func TestOpenOnAFullDiskSaysSo(t *testing.T) {
	d := newLoopDisk(t, 64)
	cfg := Config{Dir: filepath.Join(d.at, "wal"), Node: 7, MemTable: 1 << 20}
	l := openTest(t, cfg)
	mustAppend(t, l, testMessage(0))
	closeTest(t, l)
	removeAll(t, cfg.Dir, "db/*.mem")
	release := hog(t, d.at, 0)
	if _, err := tryOpen(t, cfg); err == nil || !strings.Contains(err.Error(), "is full") {
		t.Fatal(err)
	}
	release()
	l = openTest(t, cfg)
	if l.Waiting() != 1 {
		t.Fatalf("%d wait", l.Waiting())
	}
	closeTest(t, l)
}

// TestDiskAndMemoryComeBack runs a queue at a small backlog for a long way: many
// times the limit goes through it, and neither disk nor memory grows.
func TestDiskAndMemoryComeBack(t *testing.T) {
	t.Parallel()
	cfg := smallConfig(t)
	cfg.often = 100 * time.Millisecond
	l := openTest(t, cfg)
	const rounds, batch, size = 60, 100, 12_000 // 72 MB
	bound := 3 * cfg.withDefaults().reserve()
	most := int64(0)
	for range rounds {
		for i := range batch {
			mustAppend(t, l, bigMessage(i, size))
		}
		if err := l.Complete(t.Context(), drain(t, l)); err != nil {
			t.Fatal(err)
		}
		used, err := usedBytes(cfg.Dir)
		if err != nil {
			t.Fatal(err)
		}
		most = max(most, used)
	}
	if most > bound {
		t.Errorf("%d MiB on disk at the most, the bound is %d", most>>20, bound>>20)
	}
	t.Logf("%d MiB went through, %d MiB on disk at the most", rounds*batch*size>>20, most>>20)
	closeTest(t, l)
}

// TestABacklogThatWasDrainedGivesItsSpaceBack, without another append.
func TestABacklogThatWasDrainedGivesItsSpaceBack(t *testing.T) {
	t.Parallel()
	cfg := smallConfig(t)
	cfg.often = time.Second
	l := openTest(t, cfg)
	for i := range 320 {
		ms, out := make([]*message.Message, 20), make([]message.Receipt, 20)
		for j := range ms {
			ms[j] = bigMessage(i*20+j, 12_000)
		}
		if err := l.AppendBatch(t.Context(), ms, out); err != nil {
			t.Fatal(err)
		}
	}
	// Less than the slack is not worth a compaction, and where one comes amid the drain
	// as much may be left; and there are the memtables' files.
	bound := cfg.withDefaults().reserve() + 4*cfg.MemTable
	full, err := usedBytes(cfg.Dir)
	if err != nil || full < 2*bound {
		t.Fatalf("%d MiB with the backlog, %v: nothing is proved below %d", full>>20, err, 2*bound>>20)
	}
	for l.Waiting() > 0 {
		got, err := l.Next(t.Context(), 500, 0)
		if err != nil {
			t.Fatal(err)
		}
		if err := l.Complete(t.Context(), got); err != nil {
			t.Fatal(err)
		}
	}
	eventually(t, fmt.Sprintf("less than %d MiB on disk", bound>>20), func() bool {
		used, err := usedBytes(cfg.Dir)
		return err == nil && used < bound
	})
	used, _ := usedBytes(cfg.Dir)
	t.Logf("%d MiB with the backlog, %d MiB after", full>>20, used>>20)
	closeTest(t, l)
}

// TestALogThatReachedItsLimitResumesOnceDrained, though nothing is written then
// that would flush the deletions: few, for the messages are large.
func TestALogThatReachedItsLimitResumesOnceDrained(t *testing.T) {
	t.Parallel()
	cfg := smallConfig(t)
	cfg.MaxDiskBytes = 12 << 20
	cfg.often = 100 * time.Millisecond
	l := openTest(t, cfg)
	for i := 0; !l.Full(); i++ {
		if _, err := l.Append(t.Context(), bigMessage(i, 50_000)); err != nil && !errors.Is(err, message.ErrFull) {
			t.Fatal(err)
		}
	}
	if err := l.Complete(t.Context(), drain(t, l)); err != nil {
		t.Fatal(err)
	}
	eventually(t, "appends resume by themselves", func() bool {
		_, err := l.Append(t.Context(), testMessage(0))
		return err == nil
	})
	closeTest(t, l)
	l = openTest(t, cfg) // pads are no foreign keys
	if l.Waiting() != 1 {
		t.Fatalf("%d wait", l.Waiting())
	}
	closeTest(t, l)
}

// TestALogThatDrainsBetweenTheStepsGivesItsSpaceBack: what is completed after the memtable was
// filled still stands in the tables when they have been merged, and goes with the next merge.
func TestALogThatDrainsBetweenTheStepsGivesItsSpaceBack(t *testing.T) {
	t.Parallel()
	cfg := smallConfig(t)
	cfg.MaxDiskBytes, cfg.often = 24<<20, time.Hour // the test calls reclaim
	l := openTest(t, cfg)
	defer closeTest(t, l)
	measure := func() {
		if _, err := l.space.measure(false); err != nil {
			t.Fatal(err)
		}
	}
	for i := 0; messageBytes(l.db) < 17<<20; i++ {
		if _, err := l.Append(t.Context(), bigMessage(i, 50_000)); errors.Is(err, message.ErrFull) {
			measure()
		} else if err != nil {
			t.Fatal(err)
		}
	}
	complete := func(n int) {
		for range n {
			got, err := l.Next(t.Context(), 1, 0)
			if err == nil {
				err = l.Complete(t.Context(), got)
			}
			if err != nil {
				t.Fatal(err)
			}
		}
	}
	r := upkeepOf(l)
	round := func() {
		measure()
		if err := r.reclaim(t.Context()); err != nil {
			t.Fatal(err)
		}
	}
	complete(l.Waiting() / 3)
	round()
	if !r.flushed {
		t.Fatal("a third of the log is dead, and nothing is done about it")
	}
	complete(l.Waiting())
	for i := 0; i < 20 && l.space.short(); i++ {
		round()
		<-time.After(100 * time.Millisecond) // Badger makes a table of the memtable
		measure()
	}
	if l.space.short() {
		t.Errorf("%d KiB are still used by an empty log", l.space.used.Load()>>10)
	}
}

func TestReclaimingIsWorthIt(t *testing.T) {
	const mib = 1 << 20
	for _, c := range []struct {
		tables, live int64
		short, want  bool
	}{
		{500 * mib, 0, false, true}, {490 * mib, 0, false, false}, {2000 * mib, 500 * mib, false, false}, {2500 * mib, 500 * mib, false, true},
		{100 * mib, 60 * mib, true, true}, {100 * mib, 90 * mib, true, false}, {30 * mib, 0, true, false},
	} {
		if got := worthMerging(Config{MemTable: 16 * mib}, c.tables, c.live, c.short); got != c.want {
			t.Errorf("%+v: %v", c, got)
		}
	}
}

// TestMemoryIsBoundedAtAnyBacklog holds 80 MB of messages with a few in memory.
// Badger's own memory, for memtables and the tables it builds, is most of the
// heap: some 100 MiB, whatever it holds.
func TestMemoryIsBoundedAtAnyBacklog(t *testing.T) {
	cfg := smallConfig(t)
	cfg.Capacity = 1000
	l := openTest(t, cfg)
	ms, out := make([]*message.Message, 100), make([]message.Receipt, 100)
	for j := range ms {
		ms[j] = bigMessage(j, 4000)
	}
	const n = 20_000
	for range n / len(ms) {
		if err := l.AppendBatch(t.Context(), ms, out); err != nil {
			t.Fatal(err)
		}
	}
	if l.prefetch.count > cfg.Capacity || l.Waiting() != n {
		t.Errorf("%d of %d messages are in memory, want %d waiting", l.prefetch.count, l.Waiting(), n)
	}
	// Tables in the making need as much again for a moment.
	eventually(t, "the backlog is not in memory", func() bool { return heapBytes() <= 120<<20 })
	closeTest(t, l)
	l = openTest(t, cfg)
	eventually(t, "the backlog is not in memory after it was opened", func() bool { return heapBytes() <= 60<<20 })
	closeTest(t, l)
}

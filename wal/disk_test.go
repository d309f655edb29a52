package wal

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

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

// TestDiskAndMemoryComeBack runs a queue at a small backlog for a long way: many
// times the limit goes through it, and neither disk nor memory grows.
func TestDiskAndMemoryComeBack(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := tinyConfig(t)
		l := openTest(t, cfg)
		const rounds, batch, size = 60, 50, 12_000 // 36 MB
		bound := 3 * cfg.withDefaults().reservedBytes()
		most := int64(0)
		for range rounds {
			for i := range batch {
				mustAppend(t, l, bigMessage(i, size))
			}
			if err := l.Complete(t.Context(), drain(t, l)); err != nil {
				t.Fatal(err)
			}
			time.Sleep(time.Second)
			synctest.Wait()
			used, err := allocatedBytes(cfg.Dir)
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
	})
}

// reclaimTime covers two rounds of reclaiming, one to flush and one to compact, and the
// measurement after them.
const reclaimTime = 2*defaultReclaimInterval + maintenanceInterval + idleMaintenanceInterval

// TestABacklogThatWasDrainedGivesItsSpaceBack, without another append.
func TestABacklogThatWasDrainedGivesItsSpaceBack(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := tinyConfig(t)
		l := openTest(t, cfg)
		for i := range 110 {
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
		bound := cfg.withDefaults().reservedBytes() + 4*cfg.MemTableSize
		full, err := allocatedBytes(cfg.Dir)
		if err != nil || full < 2*bound {
			t.Fatalf("%d MiB with the backlog, %v: nothing is proved below %d", full>>20, err, 2*bound>>20)
		}
		for l.QueuedCount() > 0 {
			got, err := l.NextBatch(t.Context(), 500, 0)
			if err != nil {
				t.Fatal(err)
			}
			if err := l.Complete(t.Context(), got); err != nil {
				t.Fatal(err)
			}
		}
		time.Sleep(reclaimTime)
		used, err := allocatedBytes(cfg.Dir)
		if err != nil || used >= bound {
			t.Errorf("%d KiB on disk after %v, want less than %d KiB: %v", used>>10, reclaimTime, bound>>10, err)
		}
		t.Logf("%d MiB with the backlog, %d MiB after", full>>20, used>>20)
		closeTest(t, l)
	})
}

// TestALogThatReachedItsLimitResumesOnceDrained, though nothing is written then
// that would flush the deletions: few, for the messages are large.
func TestALogThatReachedItsLimitResumesOnceDrained(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		cfg.MaxDiskBytes = 12 << 20
		l := openTest(t, cfg)
		for i := 0; !l.IsFull(); i++ {
			if _, err := l.Append(t.Context(), bigMessage(i, 50_000)); err != nil && !errors.Is(err, message.ErrWALFull) {
				t.Fatal(err)
			}
			if l.IsFull() { // so far by an estimate; a measurement must confirm it
				time.Sleep(maintenanceInterval)
				synctest.Wait()
			}
		}
		if err := l.Complete(t.Context(), drain(t, l)); err != nil {
			t.Fatal(err)
		}
		// All tables of so small a log are on level 0, which Badger compacts only once it has levelZeroTables
		// of them. Every second round of reclaiming adds one.
		time.Sleep(2 * levelZeroTables * defaultReclaimInterval)
		mustAppend(t, l, testMessage(0))
		closeTest(t, l)
		l = openTest(t, cfg) // pads are no foreign keys
		if l.QueuedCount() != 1 {
			t.Fatalf("%d wait", l.QueuedCount())
		}
		closeTest(t, l)
	})
}

// TestALogThatDrainsBetweenTheStepsGivesItsSpaceBack: what is completed after the memtable was
// filled still stands in the tables when they have been merged, and goes with the next merge.
func TestALogThatDrainsBetweenTheStepsGivesItsSpaceBack(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		cfg.MaxDiskBytes, cfg.reclaimInterval = 24<<20, time.Hour // the test calls reclaim
		l := openTest(t, cfg)
		defer closeTest(t, l)
		measure := func() {
			if _, err := l.space.measure(false); err != nil {
				t.Fatal(err)
			}
		}
		for i := 0; messageTableBytes(l.db) < 17<<20; i++ {
			if _, err := l.Append(t.Context(), bigMessage(i, 50_000)); errors.Is(err, message.ErrWALFull) {
				measure()
			} else if err != nil {
				t.Fatal(err)
			}
		}
		complete := func(n int) {
			for range n {
				got, err := l.NextBatch(t.Context(), 1, 0)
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
			if err := r.reclaimSpace(t.Context()); err != nil {
				t.Fatal(err)
			}
		}
		complete(l.QueuedCount() / 3)
		round()
		if !r.deletesFlushed {
			t.Fatal("a third of the log is dead, and nothing is done about it")
		}
		complete(l.QueuedCount())
		for i := 0; i < 20 && l.space.isLow(); i++ {
			round()
			synctest.Wait() // Badger makes a table of the memtable
			measure()
		}
		if l.space.isLow() {
			t.Errorf("%d KiB are still used by an empty log", l.space.usedBytes.Load()>>10)
		}
	})
}

func TestReclaimingIsWorthIt(t *testing.T) {
	const mib = 1 << 20
	for _, c := range []struct {
		tables, live   int64
		lowSpace, want bool
	}{
		{500 * mib, 0, false, true}, {490 * mib, 0, false, false}, {2000 * mib, 500 * mib, false, false}, {2500 * mib, 500 * mib, false, true},
		{100 * mib, 60 * mib, true, true}, {100 * mib, 90 * mib, true, false}, {30 * mib, 0, true, false},
	} {
		if got := shouldCompact(Config{MemTableSize: 16 * mib}, c.tables, c.live, c.lowSpace); got != c.want {
			t.Errorf("%+v: %v", c, got)
		}
	}
}

// TestMemoryIsBoundedAtAnyBacklog holds 80 MB of messages with a few in memory.
// Badger's own memory, for memtables and the tables it builds, is most of the
// heap: some 100 MiB, whatever it holds.
func TestMemoryIsBoundedAtAnyBacklog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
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
		if l.prefetch.queuedCount > cfg.Capacity || l.QueuedCount() != n {
			t.Errorf("%d of %d messages are in memory, want %d waiting", l.prefetch.queuedCount, l.QueuedCount(), n)
		}
		// Tables in the making need as much again for a moment.
		time.Sleep(defaultReclaimInterval)
		if heap := heapBytes(); heap > 120<<20 {
			t.Errorf("the heap has %d MiB", heap>>20)
		}
		closeTest(t, l)
		l = openTest(t, cfg)
		synctest.Wait()
		if heap := heapBytes(); heap > 60<<20 {
			t.Errorf("after reopening, the heap has %d MiB", heap>>20)
		}
		closeTest(t, l)
	})
}

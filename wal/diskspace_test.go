package wal

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/wal/message"
)

func TestWALDiskLimitHasHysteresis(t *testing.T) {
	const mib = 1 << 20
	c, full := Limits{MaxDiskBytes: 100 * mib, MinFreeDiskBytes: 200 * mib}, false
	for i, step := range []struct {
		usedBytes, freeBytes int64
		full                 bool
	}{
		{0, 1000 * mib, false}, {99 * mib, 201 * mib, false}, {100 * mib, 1000 * mib, true},
		{96 * mib, 1000 * mib, true},
		{94 * mib, 1000 * mib, false}, {0, 199 * mib, true}, {0, 205 * mib, true}, {0, 210 * mib, false},
	} {
		if full = c.isWALFull(full, step.usedBytes, step.freeBytes); full != step.full {
			t.Errorf("step %d: used %d MiB, free %d MiB: got full = %v",
				i, step.usedBytes/mib, step.freeBytes/mib, full)
		}
	}
}

// TestDiskUsageIsBoundedUnderSteadyLoad keeps appending and completing messages, so that the
// backlog stays small. Disk usage must stay within a fixed bound, no matter how much has been
// written in total.
func TestDiskUsageIsBoundedUnderSteadyLoad(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := tinyMemTableConfig(t)
		l := mustOpen(t, cfg)
		const rounds, batch, size = 60, 50, 12_000 // 36 MB in total
		maxDiskBytes := 3 * cfg.withDefaults().diskReserveBytes()
		peakDiskBytes := int64(0)
		for range rounds {
			for i := range batch {
				mustAppend(t, l, bigMessage(i, size))
			}
			if err := l.Complete(t.Context(), dequeueAll(t, l)); err != nil {
				t.Fatal(err)
			}
			time.Sleep(time.Second)
			synctest.Wait()
			used, err := allocatedBytes(cfg.Dir)
			if err != nil {
				t.Fatal(err)
			}
			peakDiskBytes = max(peakDiskBytes, used)
		}
		if peakDiskBytes > maxDiskBytes {
			t.Errorf("peak disk usage is %d MiB, want at most %d", peakDiskBytes>>20, maxDiskBytes>>20)
		}
		t.Logf("%d MiB written, peak disk usage %d MiB", rounds*batch*size>>20, peakDiskBytes>>20)
		mustClose(t, l)
	})
}

// spaceReclaimDuration is how long the WAL needs to free the space of deleted messages: two runs of
// reclaimDiskSpace (one to flush, one to compact) and the next measurement of disk usage.
const spaceReclaimDuration = 2*defaultSpaceReclaimInterval + maintenanceInterval + idleMaintenanceInterval

// TestDrainedBacklogFreesDiskSpace checks that the disk space of a drained backlog is reclaimed
// even if nothing more is appended to the WAL.
func TestDrainedBacklogFreesDiskSpace(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := tinyMemTableConfig(t)
		l := mustOpen(t, cfg)
		for i := range 110 {
			msgs, out := make([]*message.Message, 20), make([]message.Receipt, 20)
			for j := range msgs {
				msgs[j] = bigMessage(i*20+j, 12_000)
			}
			if err := l.AppendBatch(t.Context(), msgs, out); err != nil {
				t.Fatal(err)
			}
		}
		// After all messages have been drained, up to diskReserveBytes of deleted data may remain
		// on disk, because that amount is too small to trigger a compaction. The term
		// 4*cfg.MemTableSize allows for the log files that Badger keeps for its memtables.
		maxBytesAfterDrain := cfg.withDefaults().diskReserveBytes() + 4*cfg.MemTableSize
		backlogBytes, err := allocatedBytes(cfg.Dir)
		if err != nil || backlogBytes < 2*maxBytesAfterDrain {
			t.Fatalf("the backlog uses %d MiB (error %v); the test needs at least %d",
				backlogBytes>>20, err, 2*maxBytesAfterDrain>>20)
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
		time.Sleep(spaceReclaimDuration)
		usedBytes, err := allocatedBytes(cfg.Dir)
		if err != nil || usedBytes >= maxBytesAfterDrain {
			t.Errorf("%d KiB on disk after %v, want less than %d KiB: %v",
				usedBytes>>10, spaceReclaimDuration, maxBytesAfterDrain>>10, err)
		}
		t.Logf("%d MiB with the backlog, %d MiB after", backlogBytes>>20, usedBytes>>20)
		mustClose(t, l)
	})
}

// TestFullWALResumesOnceDrained checks that a full WAL accepts appends again after all of its
// messages have been drained. The test fills the WAL with a few large messages. Badger can free
// their disk space only after it has flushed the memtable that holds their tombstones. So few
// tombstones do not fill a memtable, so the WAL must force that flush.
func TestFullWALResumesOnceDrained(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		cfg.MaxDiskBytes = 12 << 20
		l := mustOpen(t, cfg)
		for i := 0; !l.IsFull(); i++ {
			if _, err := l.Append(t.Context(), bigMessage(i, 50_000)); err != nil &&
				!errors.Is(err, message.ErrWALFull) {
				t.Fatal(err)
			}
			// At this point IsFull is based on an estimate. Wait until the WAL has measured its
			// real disk usage.
			if l.IsFull() {
				time.Sleep(maintenanceInterval)
				synctest.Wait()
			}
		}
		if err := l.Complete(t.Context(), dequeueAll(t, l)); err != nil {
			t.Fatal(err)
		}
		// In such a small WAL, all of Badger's tables are on level 0, and Badger does not compact
		// that level until it has levelZeroCompactionThreshold tables. Wait until reclaimDiskSpace
		// has added that many. It runs every defaultSpaceReclaimInterval, and every second run adds
		// a table.
		time.Sleep(2 * levelZeroCompactionThreshold * defaultSpaceReclaimInterval)
		mustAppend(t, l, testMessage(0))
		mustClose(t, l)
		// The WAL has written padding entries to force memtable flushes. Open must not mistake
		// those entries for corruption.
		l = mustOpen(t, cfg)
		if l.QueuedCount() != 1 {
			t.Fatalf("got %d queued messages, want 1", l.QueuedCount())
		}
		mustClose(t, l)
	})
}

// TestSpaceIsReclaimedForMessagesCompletedBetweenFlushAndCompaction calls Complete in the middle of
// a reclaimDiskSpace run: after the memtable flush, but before the compaction. That compaction
// cannot free the space of the completed messages, so a later compaction must.
func TestSpaceIsReclaimedForMessagesCompletedBetweenFlushAndCompaction(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		// The long interval prevents background runs of reclaimDiskSpace, so that it runs only when
		// the test calls it.
		cfg.MaxDiskBytes, cfg.spaceReclaimInterval = 24<<20, time.Hour
		l := mustOpen(t, cfg)
		defer mustClose(t, l)
		measureSpace := func() {
			if _, err := l.spaceMonitor.measureDiskUsage(false); err != nil {
				t.Fatal(err)
			}
		}
		for i := 0; l.messageTableBytes() < 17<<20; i++ {
			if _, err := l.Append(t.Context(), bigMessage(i, 50_000)); errors.Is(err, message.ErrWALFull) {
				measureSpace()
			} else if err != nil {
				t.Fatal(err)
			}
		}
		completeMessages := func(n int) {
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
		r := newTestMaintenanceRunner(l)
		runReclaimRound := func() {
			measureSpace()
			if err := r.reclaimDiskSpace(t.Context()); err != nil {
				t.Fatal(err)
			}
		}
		completeMessages(l.QueuedCount() / 3)
		runReclaimRound()
		if !r.deletesFlushed {
			t.Fatal("a third of the WAL is garbage, but reclaiming did not start")
		}
		completeMessages(l.QueuedCount())
		for i := 0; i < 20 && l.spaceMonitor.isLowOnSpace(); i++ {
			runReclaimRound()
			synctest.Wait() // let Badger flush the memtable
			measureSpace()
		}
		if l.spaceMonitor.isLowOnSpace() {
			t.Errorf("the empty WAL still uses %d KiB", l.Stats().DiskBytes>>10)
		}
	})
}

func TestShouldCompact(t *testing.T) {
	const mib = 1 << 20
	for _, c := range []struct {
		tableBytes, liveBytes int64
		lowSpace, want        bool
	}{
		{500 * mib, 0, false, true}, {490 * mib, 0, false, false}, {2000 * mib, 500 * mib, false, false},
		{2500 * mib, 500 * mib, false, true},
		{100 * mib, 60 * mib, true, true}, {100 * mib, 90 * mib, true, false}, {30 * mib, 0, true, false},
	} {
		if got := shouldCompact(Config{MemTableSize: 16 * mib}, c.tableBytes, c.liveBytes, 0,
			c.lowSpace); got != c.want {
			t.Errorf("%+v: %v", c, got)
		}
	}
}

// TestMemoryIsBoundedAtAnyBacklog queues 80 MB of messages, of which the WAL keeps only a few in
// memory. Badger's memtables and table builders make up most of the heap: about 100 MiB, regardless
// of the backlog.
func TestMemoryIsBoundedAtAnyBacklog(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		cfg.PrefetchCapacity = 1000
		l := mustOpen(t, cfg)
		msgs, out := make([]*message.Message, 100), make([]message.Receipt, 100)
		for j := range msgs {
			msgs[j] = bigMessage(j, 4000)
		}
		const n = 20_000
		for range n / len(msgs) {
			if err := l.AppendBatch(t.Context(), msgs, out); err != nil {
				t.Fatal(err)
			}
		}
		if l.prefetch.queuedMessageCount > cfg.PrefetchCapacity || l.QueuedCount() != n {
			t.Errorf("%d of %d queued messages are in memory; want %d queued",
				l.prefetch.queuedMessageCount, l.QueuedCount(), n)
		}
		// Wait until Badger's flushes and compactions have finished, because the heap is twice as
		// large while they run.
		time.Sleep(defaultSpaceReclaimInterval)
		if heapSize := heapBytes(); heapSize > 120<<20 {
			t.Errorf("the heap has %d MiB", heapSize>>20)
		}
		mustClose(t, l)
		l = mustOpen(t, cfg)
		synctest.Wait()
		if heapSize := heapBytes(); heapSize > 60<<20 {
			t.Errorf("after reopening, the heap has %d MiB", heapSize>>20)
		}
		mustClose(t, l)
	})
}

package wal

import (
	"context"
	"errors"
	"fmt"
	"time"

	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// maintenanceRunner runs the WAL's periodic background tasks.
type maintenanceRunner struct {
	log *Log

	highWaterSeq uint64 // sequence number last written to the HIGHWATER file

	// runsSinceCompaction counts the calls to reclaimDiskSpace since the last compaction.
	runsSinceCompaction int
	// deletesFlushed means that reclaimDiskSpace has forced a memtable flush, which moves Badger's
	// tombstones into a table. A compaction sees only tombstones that are in tables, so
	// reclaimDiskSpace flushes in one call and compacts in a later call.
	deletesFlushed bool
}

const (
	defaultSpaceReclaimInterval = 10 * time.Second
	// maxReclaimRunsWithoutCompaction applies only while disk space is low. If reclaimDiskSpace has
	// run this many times without a compaction, it forces a compaction to purge expired idempotency
	// keys.
	maxReclaimRunsWithoutCompaction = 360

	// maxDiskToLiveDataRatio determines when Badger's tables are compacted. As long as disk space
	// is not low, compaction starts when the total size of the tables reaches:
	//
	//	maxDiskToLiveDataRatio * (size of live data) + Config.diskReserveBytes
	//
	// The tables of a busy WAL always contain some recently deleted messages. A threshold close to
	// the size of the live data would therefore trigger compactions constantly.
	maxDiskToLiveDataRatio = 4
	// Disk space counts as low once either of these ratios reaches lowSpaceUsageRatio:
	//   - used bytes / MaxDiskBytes
	//   - MinFreeDiskBytes / free bytes
	//
	// The threshold is well below the point at which appends are rejected. Otherwise, deleted data
	// that has not been compacted yet could keep even an empty WAL over its limit.
	//
	// While space is low, a compaction runs if it would free at least a fifth of the total size of
	// Badger's tables, and at least twice the memtable size.
	lowSpaceUsageRatio          = 0.6
	tableToReclaimableSizeRatio = 5
	minMemTablesFreedToCompact  = 2
)

// reclaimDiskSpaceLoop periodically reclaims disk space. It runs in its own goroutine, because a
// compaction can take a long time.
func (m *maintenanceRunner) reclaimDiskSpaceLoop(ctx context.Context) {
	for {
		sleepUnlessWoken(ctx, m.log.cfg.spaceReclaimInterval, nil)
		if ctx.Err() != nil {
			return
		}
		m.log.db.PauseCompactorsIfIdle()
		if m.log.fatalErr.Load() == nil {
			m.logTaskError(ctx, "reclaim disk space", m.reclaimDiskSpace(ctx))
		}
	}
}

// shouldCompact reports whether a full compaction would free enough space to be worthwhile.
func shouldCompact(cfg Config, tableBytes, liveBytes int64, lowSpace bool) bool {
	deadBytes := tableBytes - liveBytes
	if lowSpace {
		minReclaimedBytes := max(tableBytes/tableToReclaimableSizeRatio,
			minMemTablesFreedToCompact*cfg.MemTableSize)
		return deadBytes >= minReclaimedBytes
	}
	return deadBytes >= (maxDiskToLiveDataRatio-1)*liveBytes+cfg.diskReserveBytes()
}

// reclaimDiskSpace runs a full compaction when most of the data in Badger's tables has been
// deleted. This is needed because Badger itself rarely compacts the levels that hold the deleted
// data.
//
// Freeing the space takes two calls of reclaimDiskSpace. The first call forces a memtable flush,
// and the second call compacts. The flush is necessary because the latest tombstones are still in
// the memtable, and a compaction applies only tombstones that are in tables.
func (m *maintenanceRunner) reclaimDiskSpace(ctx context.Context) error {
	l := m.log
	if err := l.db.Acquire(); err != nil {
		return err
	}
	defer l.db.Release()
	m.runsSinceCompaction++
	lowSpace := l.spaceMonitor.isLowOnSpace()
	purgeExpiredKeys := lowSpace && m.runsSinceCompaction >= maxReclaimRunsWithoutCompaction
	if !purgeExpiredKeys && !shouldCompact(l.cfg, messageTableBytes(l.db),
		l.contentSummary.totalBlockBytes(), lowSpace) {
		return nil
	}
	if !m.deletesFlushed {
		m.deletesFlushed = true
		return m.fillMemtable(ctx)
	}
	m.deletesFlushed = false
	m.runsSinceCompaction = 0
	if err := l.db.Flatten(); err != nil {
		return fmt.Errorf("compact WAL: %w", err)
	}
	return nil
}

// fillMemtable forces a flush by filling the memtable with padding entries. Badger's own flush
// function is not used, because it blocks all writes.
//
// The first padding key sorts before all idempotency keys. As a result, the flushed table's key
// range overlaps the tables that hold expired idempotency keys. Without that overlap, the
// compaction after the flush would skip those tables.
func (m *maintenanceRunner) fillMemtable(ctx context.Context) error {
	padding := make([]byte, min(256<<10, badgerfile.MaxTransactionSize(m.log.cfg.MemTableSize)/2))
	ops := make([]op, m.log.cfg.MemTableSize/int64(len(padding))+1)
	for i := range ops {
		ops[i] = op{kind: opPadMemtable, seq: uint64(i), payload: padding}
	}
	return m.log.queue.commitOps(ctx, ops...)
}

// messageTableBytes returns the total size of the Badger tables that contain message blocks. The
// keys of message blocks sort before all other keys, so it is enough to check each table's first
// key.
func messageTableBytes(db *badgerfile.DB) (n int64) {
	for _, t := range db.Tables() {
		if t.Left[0] == keyPrefixBlock {
			n += int64(t.OnDiskSize)
		}
	}
	return n
}

const (
	// maintenanceInterval is the time between maintenance runs while the WAL is being written to.
	maintenanceInterval = time.Second
	// idleMaintenanceInterval is the time between maintenance runs while the WAL is idle. A commit
	// ends the wait early.
	idleMaintenanceInterval = 10 * time.Second
)

// run does periodic maintenance until ctx is done. It measures disk usage, updates the HIGHWATER
// file and checks whether the wall clock has jumped. wasFull is true if the WAL was already at its
// disk limit when Open was called.
func (m *maintenanceRunner) run(ctx context.Context, wasFull bool) {
	l := m.log
	for {
		if err := l.db.Err(); err != nil {
			l.enterFailedState(err)
		}
		if l.fatalErr.Load() == nil {
			var err error
			wasFull, err = l.spaceMonitor.measureDiskUsage(wasFull)
			m.logTaskError(ctx, "measure disk usage", err)
			if l.spaceMonitor.commitBlocked.Load() {
				// Appends do not reach the writer while the WAL is full, so make it try again.
				m.logTaskError(ctx, "retry a commit", l.CheckWriterAlive(ctx))
			}
			m.logTaskError(ctx, "write the high-water mark", m.updateHighWaterMark())
			m.logTaskError(ctx, "refresh the checkpoint", m.refreshCheckpoint(ctx))
		}
		sleepUnlessWoken(ctx, maintenanceInterval, nil)
		if !l.IsFull() {
			sleepUnlessWoken(ctx, idleMaintenanceInterval, l.maintenanceSignal)
		}
		if ctx.Err() != nil {
			return
		}
	}
}

// updateHighWaterMark rewrites the high-water mark if new sequence numbers have been committed.
func (m *maintenanceRunner) updateHighWaterMark() error {
	cp := m.log.contentSummary.durableCheckpoint()
	if cp.Seq == m.highWaterSeq {
		return nil
	}
	if err := writeHighWaterMark(m.log.cfg.Dir, m.log.cfg.Node, cp); err != nil {
		return err
	}
	m.highWaterSeq = cp.Seq
	return nil
}

// logTaskError logs the failure of a periodic task, unless the WAL is closing.
func (m *maintenanceRunner) logTaskError(ctx context.Context, task string, err error) {
	if err != nil && ctx.Err() == nil && !errors.Is(err, message.ErrClosed) {
		const text = "WAL maintenance task failed; will retry"
		m.log.cfg.Logger.Error(text, "task", task, "err", err)
	}
}

// sleepUnlessWoken waits until d has passed, ctx is done, or wake receives a value.
func sleepUnlessWoken(ctx context.Context, d time.Duration, wake <-chan struct{}) {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-ctx.Done():
	case <-timer.C:
	case <-wake:
	}
}

// refreshCheckpoint commits a new checkpoint if either of these has happened since the last commit:
//   - The embedded store's position (see SetStoreChangeCounter) has changed.
//   - The wall clock has jumped. Open computes the node's downtime from the wall clock time in the
//     last checkpoint. Without a new checkpoint, Open would count the jump as downtime.
func (m *maintenanceRunner) refreshCheckpoint(ctx context.Context) error {
	const minClockStep = time.Second // smaller jumps of the wall clock are not worth a commit
	now, lastCheckpoint := m.log.Now(), m.log.contentSummary.durableCheckpoint()
	wallElapsed := time.Duration(now.Wall-lastCheckpoint.Time.Wall) * time.Millisecond
	wallClockStep := wallElapsed - now.Node.Sub(lastCheckpoint.Time.Node)
	if wallClockStep.Abs() >= minClockStep {
		const text = "wall clock was stepped; message delays and TTLs are not affected"
		m.log.cfg.Logger.Warn(text, "by", wallClockStep.String())
	} else if lastCheckpoint.StorePosition == m.log.contentSummary.storeChangeCounter.Load() {
		return nil
	}
	return m.log.queue.commitOps(ctx)
}

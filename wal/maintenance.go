package wal

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// maintenanceRunner runs the WAL's periodic background tasks.
type maintenanceRunner struct {
	log *Log

	highWaterSeq uint64 // sequence number last written to the HIGHWATER file

	// deletesFlushed means that reclaimDiskSpace has forced a memtable flush, which moves Badger's
	// tombstones into a table. A compaction sees only tombstones that are in tables, so
	// reclaimDiskSpace flushes in one call and compacts in a later call.
	deletesFlushed bool
}

const (
	defaultSpaceReclaimInterval = 10 * time.Second

	// The tables of expired idempotency keys that one call to purgeExpiredKeys rewrites have a size
	// between these multiples of the memtable size. The minimum makes up for the level 0 compaction
	// that each call causes. The maximum keeps the output within the disk reserve.
	minPurgeInMemTables, maxPurgeInMemTables = 4, 16

	// maxDiskToLiveDataRatio determines when Badger's tables are compacted. As long as disk space
	// is not low, compaction starts when the total size of the tables reaches:
	//
	//	maxDiskToLiveDataRatio * (size of live data) + Config.diskReserveBytes
	//
	// The tables of a busy WAL always contain some recently deleted messages. A threshold close to
	// the size of the live data would therefore trigger compactions constantly.
	maxDiskToLiveDataRatio = 4
	// Disk space counts as low once either of these ratios reaches lowSpaceUsageRatio:
	//   - counted bytes / MaxDiskBytes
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
			m.logTaskError(ctx, "purge expired idempotency keys", m.purgeExpiredKeys())
			m.logTaskError(ctx, "reclaim disk space", m.reclaimDiskSpace(ctx))
		}
	}
}

// purgeExpiredKeys rewrites the tables of the last level that hold mostly expired idempotency keys.
// Badger drops expired keys only where it merges new ones, so it can keep those of an inactive
// account, and those that begin with the time. The other levels need no purge, because Badger keeps
// them at a tenth of the size of the last.
func (m *maintenanceRunner) purgeExpiredKeys() error {
	l := m.log
	if err := l.db.Acquire(); err != nil {
		return err
	}
	defer l.db.Release()
	lastLevel, now := l.db.Opts().MaxLevels-1, uint64(time.Now().Unix()) // Badger's clock
	var expired []badger.TableInfo
	var size int64
	for _, t := range l.db.Tables() {
		if t.Level != lastLevel || t.Left[0] != keyPrefixIdempotency {
			continue
		}
		if u, ok := l.spaceMonitor.keyTables.usage(t.ID); ok && u.ExpiresAt <= now {
			expired = append(expired, t)
			size += int64(t.OnDiskSize)
		}
		if size >= maxPurgeInMemTables*l.cfg.MemTableSize {
			break
		}
	}
	isWorthwhile := size >= minPurgeInMemTables*l.cfg.MemTableSize || (size > 0 && l.IsFull())
	if !isWorthwhile {
		return nil
	}
	return l.db.RewriteTables(expired)
}

// keyRewriteCost returns how many bytes a full compaction must free to be worth rewriting the
// idempotency keys as well. The result is at most a fifth of the disk limit that applies, so that
// deleted messages alone never bring the WAL near that limit.
func (m *maintenanceRunner) keyRewriteCost() int64 {
	s, limits := m.log.spaceMonitor, m.log.limits.Load()
	size := s.lastSize()
	countedKeyBytes := size.keys - (size.total - size.counted)
	limit := max(int64(limits.MaxDiskBytes)-countedKeyBytes, 0)
	if s.isLowOnFreeSpace() {
		limit = min(limit, int64(limits.MinFreeDiskBytes))
	}
	return min(size.keys, limit) / tableToReclaimableSizeRatio
}

// shouldCompact reports whether a full compaction would free enough space to be worthwhile.
// tableBytes and liveBytes do not include idempotency keys; see keyRewriteCost for keyCost.
func shouldCompact(cfg Config, tableBytes, liveBytes, keyCost int64, lowSpace bool) bool {
	deadBytes := tableBytes - liveBytes
	if lowSpace {
		minReclaimedBytes := max(tableBytes/tableToReclaimableSizeRatio,
			minMemTablesFreedToCompact*cfg.MemTableSize, keyCost)
		return deadBytes >= minReclaimedBytes
	}
	return deadBytes >= (maxDiskToLiveDataRatio-1)*liveBytes+cfg.diskReserveBytes()+keyCost
}

// reclaimDiskSpace runs a full compaction when most of the messages in Badger's tables are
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
	keyCost := m.keyRewriteCost()
	if !shouldCompact(l.cfg, l.messageTableBytes(), l.contentSummary.totalBlockBytes(), keyCost,
		l.spaceMonitor.isLowOnSpace()) {
		return nil
	}
	if !m.deletesFlushed {
		m.deletesFlushed = true
		return m.fillMemtable(ctx)
	}
	m.deletesFlushed = false
	// A full compaction ends when all tables are in one level. If a pass over the idempotency keys
	// takes longer than filling a memtable, that never happens, so stop once little is left.
	shouldStop := func() bool {
		deadBytes := max(l.messageTableBytes()-l.contentSummary.totalBlockBytes(), 0)
		return ctx.Err() != nil || deadBytes < keyCost/2
	}
	if _, err := l.db.FlattenUntil(shouldStop); err != nil {
		return fmt.Errorf("compact WAL: %w", err)
	}
	return nil
}

// fillMemtable forces a flush by filling the memtable with padding entries. Badger's own flush
// function is not used, because it blocks all writes.
func (m *maintenanceRunner) fillMemtable(ctx context.Context) error {
	padding := make([]byte, min(256<<10, badgerfile.MaxTransactionSize(m.log.cfg.MemTableSize)/2))
	ops := make([]op, m.log.cfg.MemTableSize/int64(len(padding))+1)
	for i := range ops {
		ops[i] = op{kind: opPadMemtable, seq: uint64(i), payload: padding}
	}
	return m.log.queue.commitOps(ctx, ops...)
}

// messageTableBytes returns the total size of the Badger tables that contain message blocks, less
// the idempotency keys in those tables. The keys of message blocks sort before all other keys, so
// it is enough to check each table's first key.
func (l *Log) messageTableBytes() (n int64) {
	for _, t := range l.db.Tables() {
		if t.Left[0] == keyPrefixBlock {
			keys, _ := l.spaceMonitor.keyTables.usage(t.ID)
			n += int64((1 - keys.Share) * float64(t.OnDiskSize))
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

package wal

import (
	"context"
	"errors"
	"fmt"
	"time"

	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// maintainer runs the WAL's periodic background tasks.
type maintainer struct {
	log *Log

	highWaterSeq uint64 // sequence number last written to the HIGHWATER file

	// State of reclaimSpace.
	runsSinceCompaction int
	deletesFlushed      bool // tombstones were flushed to a table, so the next call can compact
}

const (
	defaultReclaimInterval = 10 * time.Second
	// If disk space is low and reclaimSpace has run this many times without compacting, it compacts
	// anyway, to purge expired idempotency keys.
	expiredKeyCompactionRuns = 360

	// While there is enough disk space, the tables are compacted when their size reaches
	// reclaimFactor times the live data, plus Config.reservedBytes. The margin is needed because
	// the tables of a busy WAL always contain some recently deleted messages.
	reclaimFactor = 4
	// When disk space is low, a compaction runs if it would free at least a fifth of the tables'
	// size and at least twice the memtable size. Space counts as low well before appends are
	// rejected. Otherwise deleted data alone could keep an empty WAL over its limit.
	// Space is low if used/MaxDiskBytes or MinFreeDiskBytes/free reaches this.
	lowSpaceRatio            = 0.6
	lowSpaceGainDivisor      = 5
	lowSpaceMinGainMemTables = 2
)

// reclaimLoop periodically reclaims disk space. It runs in its own goroutine, because a compaction
// can take a long time.
func (m *maintainer) reclaimLoop(ctx context.Context) {
	for {
		sleepOrWake(ctx, m.log.cfg.reclaimInterval, nil)
		if ctx.Err() != nil {
			return
		}
		m.log.db.PauseCompactorsIfIdle()
		if m.log.failure.Load() == nil {
			m.logTaskError(ctx, "reclaim disk space", m.reclaimSpace(ctx))
		}
	}
}

// shouldCompact reports whether a full compaction would free enough space to be worthwhile.
func shouldCompact(cfg Config, tableBytes, liveBytes int64, lowSpace bool) bool {
	deadBytes := tableBytes - liveBytes
	if lowSpace {
		minGain := max(tableBytes/lowSpaceGainDivisor, lowSpaceMinGainMemTables*cfg.MemTableSize)
		return deadBytes >= minGain
	}
	return deadBytes >= (reclaimFactor-1)*liveBytes+cfg.reservedBytes()
}

// reclaimSpace runs a full compaction when most of the tables' data has been deleted, because
// Badger rarely compacts the levels that hold that data. A compaction only applies the tombstones
// that are already in tables, and the latest tombstones are still in the memtable. Reclaiming
// therefore takes two calls: the first forces a memtable flush, and the second compacts.
func (m *maintainer) reclaimSpace(ctx context.Context) error {
	l := m.log
	if err := l.db.Acquire(); err != nil {
		return err
	}
	defer l.db.Release()
	m.runsSinceCompaction++
	lowSpace := l.space.isLow()
	purgeExpiredKeys := lowSpace && m.runsSinceCompaction >= expiredKeyCompactionRuns
	if !purgeExpiredKeys &&
		!shouldCompact(l.cfg, messageTableBytes(l.db), l.contents.totalBlockBytes(), lowSpace) {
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

// fillMemtable forces a flush by filling the memtable with padding, because Badger's own flush
// function blocks all writes. The first padding key sorts before all idempotency keys, so that the
// new table's key range covers them. Otherwise the compaction would skip the tables that hold
// expired idempotency keys.
func (m *maintainer) fillMemtable(ctx context.Context) error {
	pad := make([]byte, min(256<<10, badgerfile.MaxTransactionSize(m.log.cfg.MemTableSize)/2))
	ops := make([]op, m.log.cfg.MemTableSize/int64(len(pad))+1)
	for i := range ops {
		ops[i] = op{kind: opPad, seq: uint64(i), payload: pad}
	}
	return m.log.queue.commitOps(ctx, ops...)
}

// messageTableBytes returns the total size of the tables that contain blocks. Block keys sort
// first, so such a table starts with a block key.
func messageTableBytes(db *badgerfile.DB) (n int64) {
	for _, t := range db.Tables() {
		if t.Left[0] == prefixBlock {
			n += int64(t.OnDiskSize)
		}
	}
	return n
}

const (
	maintenanceInterval     = time.Second      // while the WAL is being written to
	idleMaintenanceInterval = 10 * time.Second // while it is idle; a commit wakes the maintainer
)

// run periodically measures disk usage, updates the HIGHWATER file and checks for wall clock steps,
// until ctx is done. full says whether the WAL was at its disk limit when it was opened.
func (m *maintainer) run(ctx context.Context, full bool) {
	l := m.log
	for {
		if err := l.db.Err(); err != nil {
			l.fail(err)
		}
		if l.failure.Load() == nil {
			var err error
			full, err = l.space.measure(full)
			m.logTaskError(ctx, "measure disk usage", err)
			m.logTaskError(ctx, "write the high-water mark", m.updateHighWaterMark())
			m.logTaskError(ctx, "refresh the checkpoint", m.refreshCheckpoint(ctx))
		}
		sleepOrWake(ctx, maintenanceInterval, nil)
		if !l.IsFull() {
			sleepOrWake(ctx, idleMaintenanceInterval, l.maintenanceWake)
		}
		if ctx.Err() != nil {
			return
		}
	}
}

// updateHighWaterMark rewrites the high-water mark if new sequence numbers have been committed.
func (m *maintainer) updateHighWaterMark() error {
	cp := m.log.contents.durableCheckpoint()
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
func (m *maintainer) logTaskError(ctx context.Context, task string, err error) {
	if err != nil && ctx.Err() == nil && !errors.Is(err, message.ErrClosed) {
		const text = "WAL maintenance task failed; will retry"
		m.log.cfg.Logger.Error(text, "task", task, "err", err)
	}
}

// sleepOrWake waits until d has passed, ctx is done, or wake receives a value.
func sleepOrWake(ctx context.Context, d time.Duration, wake <-chan struct{}) {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-ctx.Done():
	case <-timer.C:
	case <-wake:
	}
}

// refreshCheckpoint commits a new checkpoint if, since the last commit, SetStorePosition has set a
// new value or the wall clock was stepped. Open computes the downtime from the checkpoint's wall
// clock reading, so it would mistake an unrecorded step for elapsed time.
func (m *maintainer) refreshCheckpoint(ctx context.Context) error {
	const minClockStep = time.Second // smaller steps are not worth a commit
	now, last := m.log.Now(), m.log.contents.durableCheckpoint()
	wallElapsed := time.Duration(now.Wall-last.Time.Wall) * time.Millisecond
	step := wallElapsed - now.Node.Sub(last.Time.Node)
	if step.Abs() >= minClockStep {
		const text = "wall clock was stepped; message delays and TTLs are not affected"
		m.log.cfg.Logger.Warn(text, "by", step.String())
	} else if last.StorePosition == m.log.contents.storePosition.Load() {
		return nil
	}
	return m.log.queue.commitOps(ctx)
}

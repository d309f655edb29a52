package wal

import (
	"context"
	"errors"
	"fmt"
	"time"

	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// maintainer is what a log has to do regularly, beside its writer.
type maintainer struct {
	log *Log

	highWaterSeq uint64 // last number in the high-water mark

	// Where reclaim stands:
	roundsSinceCompaction int  // since the last compaction
	deletesFlushed        bool // the deletions are in tables, too
}

const (
	defaultReclaimInterval = 10 * time.Second
	// After so many rounds without a compaction, one may be worth it for expired idempotency keys
	// alone.
	expiredKeyCompactionRounds = 360

	// The tables are compacted when they are four times as large as the messages in them that are
	// not complete, and at least the reserve would be gained. A busy log always has some messages
	// that were completed just now.
	reclaimFactor = 4
	// When space is short, it is enough if a fifth of the tables is gained, and two memtables'
	// worth. Space counts as short from a level below the one at which clients are refused: else an
	// empty log could go on refusing them.
	lowSpaceRatio            = 0.6 // of MaxDiskBytes, or MinFreeDiskBytes of what is free
	lowSpaceGainDivisor      = 5
	lowSpaceMinGainMemTables = 2
)

// reclaimLoop gives disk space back. It has a goroutine of its own, as that can take long.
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

// shouldCompact reports whether a compaction of all tables would gain enough.
func shouldCompact(cfg Config, tableBytes, liveBytes int64, lowSpace bool) bool {
	deadBytes := tableBytes - liveBytes
	if lowSpace {
		return deadBytes >= max(tableBytes/lowSpaceGainDivisor, lowSpaceMinGainMemTables*cfg.MemTableSize)
	}
	return deadBytes >= (reclaimFactor-1)*liveBytes+cfg.reservedBytes()
}

// reclaimSpace compacts all tables when most of what is in them was deleted: Badger by itself seldom
// looks at the levels where that is. It can free only what is deleted in tables, and the latest
// deletions are in the memtable. So first that is filled, to make Badger write it to a table; the
// compaction follows in the next round.
func (m *maintainer) reclaimSpace(ctx context.Context) error {
	l := m.log
	if err := l.db.Acquire(); err != nil {
		return err
	}
	defer l.db.Release()
	m.roundsSinceCompaction++
	lowSpace := l.space.isLow()
	purgeExpiredKeys := lowSpace && m.roundsSinceCompaction >= expiredKeyCompactionRounds
	if !purgeExpiredKeys && !shouldCompact(l.cfg, messageTableBytes(l.db), l.contents.totalBlockBytes(), lowSpace) {
		return nil
	}
	if !m.deletesFlushed {
		m.deletesFlushed = true
		return m.fillMemtable(ctx)
	}
	m.deletesFlushed = false
	m.roundsSinceCompaction = 0
	if err := l.db.Flatten(); err != nil {
		return fmt.Errorf("compact the log: %w", err)
	}
	return nil
}

// fillMemtable makes Badger write the memtable to a table. Its own function for that blocks all
// writes. The first of the keys comes before all idempotency keys, so that the new table's range
// covers these, too: otherwise a compaction would leave those that have expired where they are.
func (m *maintainer) fillMemtable(ctx context.Context) error {
	pad := make([]byte, min(256<<10, badgerfile.MaxTransactionSize(m.log.cfg.MemTableSize)/2))
	ops := make([]op, m.log.cfg.MemTableSize/int64(len(pad))+1)
	for i := range ops {
		ops[i] = op{kind: opPad, seq: uint64(i), payload: pad}
	}
	return m.log.queue.commitOps(ctx, ops...)
}

// messageTableBytes is the size of the tables with messages, whose keys come before all others.
func messageTableBytes(db *badgerfile.DB) (n int64) {
	for _, t := range db.Tables() {
		if t.Left[0] == prefixBlock {
			n += int64(t.OnDiskSize)
		}
	}
	return n
}

const (
	maintenanceInterval     = time.Second      // while something is written
	idleMaintenanceInterval = 10 * time.Second // otherwise; the next commit ends the rest
)

// run measures the disk, writes the high-water mark and follows the clock. full is what the last
// measurement has found.
func (m *maintainer) run(ctx context.Context, full bool) {
	l := m.log
	for {
		if err := l.db.Err(); err != nil {
			l.fail(err)
		}
		if l.failure.Load() == nil {
			var err error
			full, err = l.space.measure(full)
			m.logTaskError(ctx, "measure the disk", err)
			m.logTaskError(ctx, "write the high-water mark", m.updateHighWaterMark())
			m.logTaskError(ctx, "write down the time", m.refreshCheckpoint(ctx))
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

// updateHighWaterMark writes the high-water mark, if the log has come further.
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

// logTaskError logs that a duty has failed, unless the log closes.
func (m *maintainer) logTaskError(ctx context.Context, task string, err error) {
	if err != nil && ctx.Err() == nil && !errors.Is(err, message.ErrClosed) {
		const text = "a regular duty of the log failed; it is tried again"
		m.log.cfg.Logger.Error(text, "task", task, "err", err)
	}
}

// sleepOrWake waits for d, for the end of ctx, or to be woken.
func sleepOrWake(ctx context.Context, d time.Duration, wake <-chan struct{}) {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-ctx.Done():
	case <-timer.C:
	case <-wake:
	}
}

// refreshCheckpoint has the head written if the wall clock was set since the last commit, as the next
// Open would take that for time that has passed, or if the store has come further.
func (m *maintainer) refreshCheckpoint(ctx context.Context) error {
	const minClockStep = time.Second // to be worth a commit
	now, last := m.log.Now(), m.log.contents.durableCheckpoint()
	wallElapsed := time.Duration(now.Wall-last.Time.Wall) * time.Millisecond
	step := wallElapsed - now.Node.Sub(last.Time.Node)
	if step.Abs() >= minClockStep {
		const text = "the wall clock was set; messages live and wait as long as they would have"
		m.log.cfg.Logger.Warn(text, "by", step.String())
	} else if last.StorePosition == m.log.contents.storePosition.Load() {
		return nil
	}
	return m.log.queue.commitOps(ctx)
}

package wal

import (
	"context"
	"errors"
	"fmt"
	"time"

	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// upkeep is what a log has to do regularly, beside its writer.
type upkeep struct {
	log *Log

	marked uint64 // last number in the high-water mark

	// Where reclaim stands:
	rounds  int  // since the last compaction
	flushed bool // the deletions are in tables, too
}

const (
	reclaimEvery = 10 * time.Second
	// After so many rounds without a compaction, one may be worth it for expired idempotency keys
	// alone.
	keysAfter = 360

	// The tables are compacted when they are four times as large as the messages in them that are
	// not complete, and at least the reserve would be gained. A busy log always has some messages
	// that were completed just now.
	reclaimFactor = 4
	// When space is short, it is enough if a fifth of the tables is gained, and two memtables'
	// worth. Space counts as short from a level below the one at which clients are refused: else an
	// empty log could go on refusing them.
	shortOf    = 0.6 // of MaxDiskBytes, or MinFreeDiskBytes of what is free
	shortShare = 5
	shortSlack = 2
)

// reclaimLoop gives disk space back. It has a goroutine of its own, as that can take long.
func (u *upkeep) reclaimLoop(ctx context.Context) {
	for {
		pause(ctx, u.log.cfg.often, nil)
		if ctx.Err() != nil {
			return
		}
		u.log.db.PauseCompactorsIfIdle()
		if u.log.failure.Load() == nil {
			u.report(ctx, "reclaim disk space", u.reclaim(ctx))
		}
	}
}

// worthMerging reports whether a compaction of all tables would gain enough.
func worthMerging(cfg Config, tables, live int64, short bool) bool {
	dead := tables - live
	if short {
		return dead >= max(tables/shortShare, shortSlack*cfg.MemTable)
	}
	return dead >= (reclaimFactor-1)*live+cfg.reserve()
}

// reclaim compacts all tables when most of what is in them was deleted: Badger by itself seldom
// looks at the levels where that is. It can free only what is deleted in tables, and the latest
// deletions are in the memtable. So first that is filled, to make Badger write it to a table; the
// compaction follows in the next round.
func (u *upkeep) reclaim(ctx context.Context) error {
	l := u.log
	if err := l.db.Acquire(); err != nil {
		return err
	}
	defer l.db.Release()
	u.rounds++
	short := l.space.short()
	expired := short && u.rounds >= keysAfter
	if !expired && !worthMerging(l.cfg, messageBytes(l.db), l.contents.live(), short) {
		return nil
	}
	if !u.flushed {
		u.flushed = true
		return u.fillMemtable(ctx)
	}
	u.flushed = false
	u.rounds = 0
	if err := l.db.Flatten(); err != nil {
		return fmt.Errorf("compact the log: %w", err)
	}
	return nil
}

// fillMemtable makes Badger write the memtable to a table. Its own function for that blocks all
// writes. The first of the keys comes before all idempotency keys, so that the new table's range
// covers these, too: otherwise a compaction would leave those that have expired where they are.
func (u *upkeep) fillMemtable(ctx context.Context) error {
	pad := make([]byte, min(256<<10, badgerfile.MaxTransactionSize(u.log.cfg.MemTable)/2))
	ops := make([]op, u.log.cfg.MemTable/int64(len(pad))+1)
	for i := range ops {
		ops[i] = op{kind: opPad, seq: uint64(i), payload: pad}
	}
	return u.log.inbox.do(ctx, ops...)
}

// messageBytes is the size of the tables with messages, whose keys come before all others.
func messageBytes(db *badgerfile.DB) (n int64) {
	for _, t := range db.Tables() {
		if t.Left[0] == prefixBlock {
			n += int64(t.OnDiskSize)
		}
	}
	return n
}

const (
	upkeepEvery = time.Second      // while something is written
	restEvery   = 10 * time.Second // otherwise; the next commit ends the rest
)

// run measures the disk, writes the high-water mark and follows the clock. full is what the last
// measurement has found.
func (u *upkeep) run(ctx context.Context, full bool) {
	l := u.log
	for {
		if err := l.db.Err(); err != nil {
			l.fail(err)
		}
		if l.failure.Load() == nil {
			var err error
			full, err = l.space.measure(full)
			u.report(ctx, "measure the disk", err)
			u.report(ctx, "write the high-water mark", u.mark())
			u.report(ctx, "write down the time", u.followClock(ctx))
		}
		pause(ctx, upkeepEvery, nil)
		if !l.Full() {
			pause(ctx, restEvery, l.duty)
		}
		if ctx.Err() != nil {
			return
		}
	}
}

// mark writes the high-water mark, if the log has come further.
func (u *upkeep) mark() error {
	h := u.log.contents.highWater()
	if h.Seq == u.marked {
		return nil
	}
	if err := writeHighWater(u.log.cfg.Dir, u.log.cfg.Node, h); err != nil {
		return err
	}
	u.marked = h.Seq
	return nil
}

// report logs that a duty has failed, unless the log closes.
func (u *upkeep) report(ctx context.Context, duty string, err error) {
	if err != nil && ctx.Err() == nil && !errors.Is(err, message.ErrClosed) {
		const text = "a regular duty of the log failed; it is tried again"
		u.log.cfg.Logger.Error(text, "task", duty, "err", err)
	}
}

// pause waits for d, for the end of ctx, or to be woken.
func pause(ctx context.Context, d time.Duration, wake <-chan struct{}) {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-ctx.Done():
	case <-timer.C:
	case <-wake:
	}
}

// followClock has the head written if the wall clock was set since the last commit, as the next
// Open would take that for time that has passed, or if the store has come further.
func (u *upkeep) followClock(ctx context.Context) error {
	const atLeast = time.Second // to be worth a commit
	now, last := u.log.Now(), u.log.contents.highWater()
	byWall := time.Duration(now.Wall-last.At.Wall) * time.Millisecond
	step := byWall - now.Node.Sub(last.At.Node)
	if step.Abs() >= atLeast {
		const text = "the wall clock was set; messages live and wait as long as they would have"
		u.log.cfg.Logger.Warn(text, "by", step.String())
	} else if last.Store == u.log.contents.store.Load() {
		return nil
	}
	return u.log.inbox.do(ctx)
}

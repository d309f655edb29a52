package wal

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"path/filepath"
	"sync/atomic"
	"syscall"
	"time"

	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// How much space Badger needs, in memtables:
const (
	// newTables is how many new tables Badger collects before it compacts them. The later it does,
	// the more messages are complete by then, and need not be written again; but a compaction takes
	// more space at once.
	newTables   = 10
	flushTables = 4 // are written while a compaction begins

	// reserveTables is how much Badger may write before it can delete anything: 5 for the log files
	// of two memtables, each of twice its size, and a table; 2*newTables for what a compaction
	// makes of the new tables, as Badger collects no more of them until it has ended; the rest for
	// what it writes again of the level below.
	reserveTables = 5 + 2*newTables + newTables - flushTables

	openTables = 5 // are needed to open the log: two log files and a table
)

func (c Config) reserve() int64 { return reserveTables * c.MemTable }

// usedBytes adds up what the files below dir take of the disk. Badger's files are sparse: their
// lengths say nothing. The spare log file, which is empty, does not count.
func usedBytes(dir string) (total int64, err error) {
	err = filepath.WalkDir(dir, func(_ string, d fs.DirEntry, err error) error {
		if err == nil && !d.IsDir() {
			var info fs.FileInfo
			if info, err = d.Info(); err == nil && info.Size() > 0 {
				total += info.Sys().(*syscall.Stat_t).Blocks * 512
			}
		}
		if errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		return err
	})
	return total, err
}

// isFull reports whether appends must be refused. If they were refused before (was), they resume
// only when there is a twentieth more room than the limits ask for, so that they don't stop again
// at once.
func (l *Limits) isFull(was bool, used, free int64) bool {
	const resumeShare = 20
	maxUsed, minFree := int64(l.MaxDiskBytes), int64(l.MinFreeDiskBytes)
	if was {
		maxUsed -= maxUsed / resumeShare
		minFree += minFree / resumeShare
	}
	return used >= maxUsed || free < minFree
}

// space watches how much of the disk the log takes, and says when appends must be refused.
type space struct {
	log      *Log
	full     atomic.Bool
	measured atomic.Bool  // the disk has been measured once
	used     atomic.Int64 // bytes of the log, as last measured
	free     atomic.Int64 // bytes that its file system had left then
	written  atomic.Int64 // bytes that were committed since
}

// Full reports whether appends are refused for want of disk space.
func (l *Log) Full() bool { return l.space.full.Load() }

// measure looks at the disk, and decides whether appends are refused. was is what the last
// measurement decided.
func (s *space) measure(was bool) (full bool, err error) {
	used, err := usedBytes(dbDir(s.log.cfg.Dir))
	if err != nil {
		return was, fmt.Errorf("measure the log: %w", err)
	}
	free, err := badgerfile.FreeBytes(s.log.cfg.Dir)
	if err != nil {
		return was, err
	}
	s.used.Store(used)
	s.free.Store(free)
	s.measured.Store(true)
	full = s.log.limits.Load().isFull(was, used, free)
	s.setFull(full)
	s.written.Store(0)
	return full, nil
}

func (s *space) setFull(full bool) {
	if s.full.Swap(full) == full {
		return
	}
	limits := s.log.limits.Load()
	attrs := []any{"used_bytes", s.used.Load(), "free_bytes", s.free.Load(),
		"max_disk_bytes", int64(limits.MaxDiskBytes),
		"min_free_disk_bytes", int64(limits.MinFreeDiskBytes)}
	if full {
		const text = "the log's disk limit is reached: nothing is accepted until space is free"
		s.log.cfg.Logger.Error(text, attrs...)
	} else {
		s.log.cfg.Logger.Info("the log has space again: accepting", attrs...)
	}
}

// wrote counts what the writer has written since the last measurement. Each byte counts three
// times, as for a while it may be in a memtable's log file, in a table, and in what a compaction
// makes of that.
func (s *space) wrote(n int64) {
	since := 3 * s.written.Add(n)
	if s.full.Load() || !s.measured.Load() {
		return
	}
	used, free := s.used.Load()+since, s.free.Load()-since
	if s.log.limits.Load().isFull(false, used, free) {
		s.setFull(true)
		s.log.wakeUpkeep()
	}
}

// short reports whether the log has reached its limits of space, or is near them.
func (s *space) short() bool {
	limits := s.log.limits.Load()
	nearMax := float64(s.used.Load()) >= shortOf*float64(limits.MaxDiskBytes)
	nearMin := shortOf*float64(s.free.Load()) <= float64(limits.MinFreeDiskBytes)
	return s.full.Load() || nearMax || nearMin
}

// stall notices when the disk hangs, so that a commit neither succeeds nor fails. The commit goes
// on waiting. But after Config.CommitLimit its callers are told that the outcome is unknown, and
// new requests are refused, until the disk answers.
type stall struct {
	limit time.Duration
	log   *slog.Logger
	timer *time.Timer // runs during each commit

	// late is closed when a commit takes too long, and replaced when that has ended.
	late atomic.Pointer[chan struct{}]
}

func newStall(cfg Config) *stall {
	s := &stall{limit: cfg.CommitLimit, log: cfg.Logger}
	s.renew()
	s.timer = time.AfterFunc(time.Hour, func() {
		const text = "the log's disk does not answer: nothing is accepted until it does"
		s.log.Error(text, "waited", s.limit)
		close(*s.late.Load())
	})
	s.timer.Stop()
	return s
}

func (s *stall) renew() {
	late := make(chan struct{})
	s.late.Store(&late)
}

// over returns a channel that is closed when a commit takes too long.
func (s *stall) over() <-chan struct{} { return *s.late.Load() }

// begin and end must be called around each commit.
func (s *stall) begin() { s.timer.Reset(s.limit) }

func (s *stall) end() {
	if s.timer.Stop() {
		return
	}
	<-s.over() // the timer's function may only just have begun
	s.renew()
	s.log.Warn("the log's disk answers again: accepting")
}

// Stalled reports whether appends are refused because the disk does not answer.
func (l *Log) Stalled() bool { return isClosed(l.stall.over()) }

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

// TableSize is about how large the files of a log with these memtables are, in bytes.
func TableSize(memTable int64) int64 { return min(max(memTable/2, 1<<20), 2<<20) }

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

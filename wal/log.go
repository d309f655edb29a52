package wal

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"

	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// ErrFailed is returned by all methods that write, once a write or a sync has failed. Package
// message has the other errors.
var ErrFailed = errors.New("the log has failed and takes nothing more")

// Log is the durable buffer. All methods are safe for concurrent use.
type Log struct {
	cfg      Config
	limits   atomic.Pointer[Limits] // what Configure was called with last; those of cfg before that
	db       *badgerfile.DB
	timeline timeline
	failure  atomic.Pointer[error]

	// The parts, each with its own state and lock:
	queue    *requestQueue
	writer   *writer
	contents *contents
	prefetch *prefetchBuffer
	space    *spaceMonitor
	stall    *stallDetector

	maintenanceWake chan struct{} // wakes the upkeep; capacity 1
	stop            context.CancelCauseFunc
	goroutines      sync.WaitGroup
	closeOnce       sync.Once
	closeErr        error
}

// start makes the parts of a log from what Open has found on disk, and starts their goroutines.
func (l *Log) start(insp *inspection) {
	var ctx context.Context
	ctx, l.stop = context.WithCancelCause(context.Background())
	l.limits.Store(&l.cfg.Limits)
	l.timeline = resumeTimeline(l.cfg.clock, insp.checkpoint.Time)

	l.queue = &requestQueue{wake: make(chan struct{}, 1)}
	l.contents = newContents(l, insp)
	l.prefetch = newPrefetch(l, insp, ctx.Done())
	l.space = &spaceMonitor{log: l}
	l.stall = newStallDetector(l.cfg)
	l.writer = newWriter(l, insp.checkpoint.ID)

	// Stats must be right from the start. The upkeep measures again, and logs an error.
	full, _ := l.space.measure(false)
	scanStarted := make(chan struct{})
	l.goroutines.Go(func() { l.contents.scanBlockSizes(ctx, l.db, insp.completedBlocks, scanStarted) })
	<-scanStarted // what the writer changes is not in that count
	l.goroutines.Go(l.writer.run)
	m := &maintainer{log: l}
	l.goroutines.Go(func() { m.run(ctx, full) })
	l.goroutines.Go(func() { m.reclaimLoop(ctx) })
}

// fail must be called before anything is answered that may be wrong now. From then on the log
// refuses everything.
func (l *Log) fail(err error) {
	if !l.failure.CompareAndSwap(nil, &err) {
		return
	}
	l.cfg.Logger.Error("the log has failed; nothing more is accepted, "+
		"the process must restart and verify it", "err", err)
	if l.cfg.OnFatal != nil {
		l.cfg.OnFatal(l.Err())
	}
}

// Err returns why the log has failed, or nil.
func (l *Log) Err() error {
	if p := l.failure.Load(); p != nil {
		return fmt.Errorf("%w: %w", ErrFailed, *p)
	}
	return nil
}

func (l *Log) wakeMaintainer() { signal(l.maintenanceWake) }

// Now is the present moment, by the wall clock and on the log's timeline.
func (l *Log) Now() message.ClockReading { return l.timeline.now() }

// Limits returns what is in force.
func (l *Log) Limits() Limits { return *l.limits.Load() }

// MemTableSize is larger than configured if a message that waits needs it.
func (l *Log) MemTableSize() int64 { return l.cfg.MemTableSize }

// Configure changes the limits. If Capacity shrinks, the messages that are in memory stay there
// until they are handed out.
func (l *Log) Configure(limits Limits) {
	limits = Config{Limits: limits, MemTableSize: l.cfg.MemTableSize}.withDefaults().Limits
	l.limits.Store(&limits)
	l.prefetch.configure(limits)
	l.wakeMaintainer() // the new limits may allow appends again
}

// Close commits and answers what was appended before; later calls return ErrClosed. It waits for
// everybody who still reads, such as a Backup. Closing twice is harmless.
func (l *Log) Close() error {
	l.closeOnce.Do(func() { l.closeErr = l.close() })
	return l.closeErr
}

func (l *Log) close() error {
	l.queue.close()
	l.stop(message.ErrClosed)
	l.goroutines.Wait()
	l.queue.callbacks.Wait()
	highWaterErr := writeHighWaterMark(l.cfg.Dir, l.cfg.Node, l.contents.durableCheckpoint())
	err := errors.Join(l.db.Close(), l.db.Err())
	if failure := l.Err(); failure != nil {
		// Badger flushes what it has in memory when it closes. That this may have worked now does
		// not change the error: what the failed write has left on disk is unknown until the next
		// start has checked it.
		return errors.Join(failure, highWaterErr)
	}
	if err != nil {
		return errors.Join(fmt.Errorf("close the log's database: %w", err), highWaterErr)
	}
	badgerfile.ReserveBallast(dbDir(l.cfg.Dir), l.cfg.MemTableSize)
	return highWaterErr
}

func dbDir(dir string) string { return filepath.Join(dir, "db") }

// Open opens the log in cfg.Dir, or makes a new one there. First it checks that every message that
// must be there is there and whole: if not, the error is a *CorruptError, and nothing was changed.
// Only one process can have the log open.
func Open(cfg Config) (*Log, error) {
	cfg = cfg.withDefaults()
	if err := os.MkdirAll(dbDir(cfg.Dir), 0o700); err != nil {
		return nil, fmt.Errorf("make the log's directory: %w", err)
	}
	insp, err := cfg.checkBeforeOpen()
	if err != nil {
		return nil, err
	}
	sizeBeforeCrash := badgerfile.MemTableSizeBeforeCrash(dbDir(cfg.Dir))
	sizeForLargest := badgerfile.MinMemTableSize(int64(insp.largestRecord))
	if minSize := max(sizeBeforeCrash, sizeForLargest); minSize > cfg.MemTableSize {
		cfg.MemTableSize = minSize
		cfg.MinFreeDiskBytes = max(cfg.MinFreeDiskBytes, message.Size(cfg.reservedBytes()))
	}
	if err := writeHighWaterMark(cfg.Dir, cfg.Node, insp.checkpoint); err != nil {
		return nil, err
	}
	l := &Log{cfg: cfg, maintenanceWake: make(chan struct{}, 1)}
	options := badgerOptions(dbDir(cfg.Dir), cfg.MemTableSize)
	l.db, err = badgerfile.Open(options, cfg.Logger, func(error) { l.wakeMaintainer() })
	if err != nil {
		return nil, fmt.Errorf("open the log's database: %w", err)
	}
	l.start(insp)
	return l, nil
}

// checkBeforeOpen checks the log before Badger opens its files, since Badger would drop what is damaged
// without a word.
func (c Config) checkBeforeOpen() (*inspection, error) {
	unlock, err := lockWAL(c.Dir)
	if err != nil {
		return nil, err
	}
	defer unlock()
	if err := badgerfile.RemoveEmptyLogFiles(dbDir(c.Dir)); err != nil {
		return nil, err
	}
	// On a full disk Badger would wait for ever, without saying for what.
	free, err := badgerfile.FreeBytes(c.Dir)
	if err != nil {
		return nil, err
	}
	if need := memTablesToOpen * c.MemTableSize; free < need {
		return nil, fmt.Errorf("the disk of %s is full: %d MiB free, "+
			"%d MiB needed to open the log; free some space, start again",
			c.Dir, free>>20, need>>20)
	}
	insp, err := inspect(c.Dir, false)
	switch {
	case err != nil:
		return nil, err
	case insp.highWater.Node != 0 && insp.highWater.Node != c.Node: // 0 means there is no log yet
		const advice = "set node back. If the log is there by mistake, " +
			"move it to where it belongs, or its messages are not delivered; " +
			"then `forebay restore FILE --component wal` restores this node's"
		return nil, fmt.Errorf("the log in %s belongs to node %d, "+
			"the configuration says node %d: %s", c.Dir, insp.highWater.Node, c.Node, advice)
	case len(insp.findings) > 0:
		return nil, &CorruptError{Dir: c.Dir, Findings: insp.findings}
	}
	return insp, nil
}

// lockWAL takes the lock that a process holds while it has the log open.
func lockWAL(dir string) (unlock func(), err error) {
	unlock, err = badgerfile.LockDir(dbDir(dir))
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil, fmt.Errorf("there is no log in %s", dir)
	case errors.Is(err, badgerfile.ErrInUse):
		return nil, fmt.Errorf("the log in %s is %w", dir, err)
	}
	return unlock, err
}

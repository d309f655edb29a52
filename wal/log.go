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
	inbox    *inbox
	writer   *writer
	contents *contents
	prefetch *prefetch
	space    *space
	stall    *stall

	duty     chan struct{} // wakes the upkeep; capacity 1
	stop     context.CancelCauseFunc
	running  sync.WaitGroup
	closing  sync.Once
	closeErr error
}

// start makes the parts of a log from what Open has found on disk, and starts their goroutines.
func (l *Log) start(rec *recovered) {
	var ctx context.Context
	ctx, l.stop = context.WithCancelCause(context.Background())
	l.limits.Store(&l.cfg.Limits)
	l.timeline = resume(l.cfg.clock, rec.head.At)

	l.inbox = &inbox{wake: make(chan struct{}, 1)}
	l.contents = newContents(l, rec)
	l.prefetch = newPrefetch(l, rec, ctx.Done())
	l.space = &space{log: l}
	l.stall = newStall(l.cfg)
	l.writer = newWriter(l, rec.head.ID)

	// Stats must be right from the start. The upkeep measures again, and logs an error.
	full, _ := l.space.measure(false)
	begun := make(chan struct{})
	l.running.Go(func() { l.contents.count(ctx, l.db, rec.done, begun) })
	<-begun // what the writer changes is not in that count
	l.running.Go(l.writer.run)
	u := &upkeep{log: l}
	l.running.Go(func() { u.run(ctx, full) })
	l.running.Go(func() { u.reclaimLoop(ctx) })
}

// fail must be called before anything is answered that may be wrong now. From then on the log
// refuses everything.
func (l *Log) fail(err error) {
	if !l.failure.CompareAndSwap(nil, &err) {
		return
	}
	l.cfg.Logger.Error("the log has failed; nothing more is accepted, "+
		"the process must restart and verify it", "err", err)
	if l.cfg.Fatal != nil {
		l.cfg.Fatal(l.Err())
	}
}

// Err returns why the log has failed, or nil.
func (l *Log) Err() error {
	if p := l.failure.Load(); p != nil {
		return fmt.Errorf("%w: %w", ErrFailed, *p)
	}
	return nil
}

func (l *Log) wakeUpkeep() { signal(l.duty) }

// Now is the present moment, by the wall clock and on the log's timeline.
func (l *Log) Now() message.ClockReading { return l.timeline.now() }

// Limits returns what is in force.
func (l *Log) Limits() Limits { return *l.limits.Load() }

// MemTable is larger than configured if a message that waits needs it.
func (l *Log) MemTable() int64 { return l.cfg.MemTable }

// Configure changes the limits. If Capacity shrinks, the messages that are in memory stay there
// until they are handed out.
func (l *Log) Configure(limits Limits) {
	limits = Config{Limits: limits, MemTable: l.cfg.MemTable}.withDefaults().Limits
	l.limits.Store(&limits)
	l.prefetch.configure(limits)
	l.wakeUpkeep() // the new limits may allow appends again
}

// Close commits and answers what was appended before; later calls return ErrClosed. It waits for
// everybody who still reads, such as a Backup. Closing twice is harmless.
func (l *Log) Close() error {
	l.closing.Do(func() { l.closeErr = l.close() })
	return l.closeErr
}

func (l *Log) close() error {
	l.inbox.close()
	l.stop(message.ErrClosed)
	l.running.Wait()
	l.inbox.answering.Wait()
	marked := writeHighWater(l.cfg.Dir, l.cfg.Node, l.contents.highWater())
	err := errors.Join(l.db.Close(), l.db.Err())
	if failed := l.Err(); failed != nil {
		// Badger flushes what it has in memory when it closes. That this may have worked now does
		// not change the error: what the failed write has left on disk is unknown until the next
		// start has checked it.
		return errors.Join(failed, marked)
	}
	if err != nil {
		return errors.Join(fmt.Errorf("close the log's database: %w", err), marked)
	}
	badgerfile.ReserveBallast(dbDir(l.cfg.Dir), l.cfg.MemTable)
	return marked
}

func dbDir(dir string) string { return filepath.Join(dir, "db") }

// Open opens the log in cfg.Dir, or makes a new one there. First it checks that every message that
// must be there is there and whole: if not, the error is a *DamagedError, and nothing was changed.
// Only one process can have the log open.
func Open(cfg Config) (*Log, error) {
	cfg = cfg.withDefaults()
	if err := os.MkdirAll(dbDir(cfg.Dir), 0o700); err != nil {
		return nil, fmt.Errorf("make the log's directory: %w", err)
	}
	rec, err := cfg.examine()
	if err != nil {
		return nil, err
	}
	beforeKill := badgerfile.MemTableSizeBeforeCrash(dbDir(cfg.Dir))
	forLargest := badgerfile.MinMemTableSize(int64(rec.largest))
	if least := max(beforeKill, forLargest); least > cfg.MemTable {
		cfg.MemTable = least
		cfg.MinFreeDiskBytes = max(cfg.MinFreeDiskBytes, message.Size(cfg.reserve()))
	}
	if err := writeHighWater(cfg.Dir, cfg.Node, rec.head); err != nil {
		return nil, err
	}
	l := &Log{cfg: cfg, duty: make(chan struct{}, 1)}
	options := badgerOptions(dbDir(cfg.Dir), cfg.MemTable)
	l.db, err = badgerfile.Open(options, cfg.Logger, func(error) { l.wakeUpkeep() })
	if err != nil {
		return nil, fmt.Errorf("open the log's database: %w", err)
	}
	l.start(rec)
	return l, nil
}

// examine checks the log before Badger opens its files, since Badger would drop what is damaged
// without a word.
func (c Config) examine() (*recovered, error) {
	unlock, err := lockLog(c.Dir)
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
	if need := openTables * c.MemTable; free < need {
		return nil, fmt.Errorf("the disk of %s is full: %d MiB free, "+
			"%d MiB needed to open the log; free some space, start again",
			c.Dir, free>>20, need>>20)
	}
	rec, err := inspect(c.Dir, false)
	switch {
	case err != nil:
		return nil, err
	case rec.mark.Node != 0 && rec.mark.Node != c.Node: // 0 means there is no log yet
		const advice = "set node back. If the log is there by mistake, " +
			"move it to where it belongs, or its messages are not delivered; " +
			"then `forebay restore FILE --component wal` restores this node's"
		return nil, fmt.Errorf("the log in %s belongs to node %d, "+
			"the configuration says node %d: %s", c.Dir, rec.mark.Node, c.Node, advice)
	case len(rec.found) > 0:
		return nil, &DamagedError{Dir: c.Dir, Findings: rec.found}
	}
	return rec, nil
}

// lockLog takes the lock that a process holds while it has the log open.
func lockLog(dir string) (unlock func(), err error) {
	unlock, err = badgerfile.LockDir(dbDir(dir))
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil, fmt.Errorf("there is no log in %s", dir)
	case errors.Is(err, badgerfile.ErrInUse):
		return nil, fmt.Errorf("the log in %s is %w", dir, err)
	}
	return unlock, err
}

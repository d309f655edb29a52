package wal

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/dgraph-io/badger/v4"
	"github.com/dgraph-io/badger/v4/options"
	"github.com/prometheus/client_golang/prometheus"

	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// ErrFailed is returned by all methods that write, once a write or a sync has failed. Package
// message has the other errors.
var ErrFailed = errors.New("the log has failed and takes nothing more")

const defaultMemTable = 8 << 20 // bytes; the largest message fits

// Config says how a Log works. Zero fields take the defaults. Values are not checked here: package
// config has done that.
type Config struct {
	Dir  string // required; made if it is not there
	Node uint16 // required, 1–65535: part of every ID

	Limits

	// MemTable is the size of one memtable in bytes; default 8 MiB. A message can have a seventh of
	// that: see MaxRecord.
	MemTable int64
	// CommitLimit is how long a commit may take before its callers are told that the outcome is
	// unknown; default 10 s.
	CommitLimit time.Duration

	Logger     *slog.Logger          // default: discards
	Registerer prometheus.Registerer // default: no metrics

	// Fatal is called once, when a write or a sync has failed or messages are gone. It must have
	// the process end, without waiting for the log.
	Fatal func(error)

	// Copy is called before each commit, with the changes that another node needs for its copy of
	// this log (copies.go), and with the last number and id of the commit. It must not block. The
	// next commit begins after a pause at the earliest, so that more messages share it.
	Copy func(changes []byte, to message.SeqPosition) (pause time.Duration)
	// Keep leaves blocks on disk when all their messages are complete, until Drop: see Done.
	Keep bool

	// Tests replace these.
	commit func(*badger.Txn) error
	clock  func() (wall time.Time, elapsed time.Duration)
	often  time.Duration // how often space is reclaimed; default reclaimEvery
	slack  time.Duration // see claimSlack
	unsafe bool          // no syncs: shows that the test of power cuts notices lost messages
}

// Limits are the log's keys in the section buffer. Package config explains the tags.
type Limits struct {
	// Capacity is how many messages are kept in memory for Next.
	Capacity int `yaml:"capacity" default:"auto" range:"1 10000000" change:"live"`
	// Appends are refused once the log has MaxDiskBytes.
	MaxDiskBytes message.Size `yaml:"max_disk_bytes" default:"10GiB" range:"128MiB" change:"live"`
	// So they are if its file system has less free than MinFreeDiskBytes, or than Badger needs.
	MinFreeDiskBytes message.Size `yaml:"min_free_disk_bytes" default:"1GiB" change:"live"`
	// IdempotencyTTL applies to the keys that are claimed from now on.
	IdempotencyTTL time.Duration `yaml:"idempotency_ttl" default:"24h" range:"1s 30d" change:"live"`

	PrefetchBytes int64 `yaml:"-"` // the most that the messages in memory may take
}

// withDefaults fills in what a tool leaves out, which has no configuration.
func (c Config) withDefaults() Config {
	c.Capacity = cmp.Or(c.Capacity, 50_000)
	c.PrefetchBytes = cmp.Or(c.PrefetchBytes, 64<<20)
	c.MaxDiskBytes = cmp.Or(c.MaxDiskBytes, 10<<30)
	c.MemTable = cmp.Or(c.MemTable, defaultMemTable)
	c.IdempotencyTTL = cmp.Or(c.IdempotencyTTL, 24*time.Hour)
	c.CommitLimit = cmp.Or(c.CommitLimit, 10*time.Second)
	c.MinFreeDiskBytes = max(c.MinFreeDiskBytes, message.Size(c.reserve()))
	c.Logger = cmp.Or(c.Logger, slog.New(slog.DiscardHandler))
	c.often = cmp.Or(c.often, reclaimEvery)
	c.slack = cmp.Or(c.slack, claimSlack)
	if c.commit == nil {
		c.commit = (*badger.Txn).Commit
	}
	if c.clock == nil {
		c.clock = systemClock()
	}
	return c
}

// MaxRecord is the size in bytes of the largest encoded message that a log with memtables of this
// size takes.
func MaxRecord(memTable int64) int {
	return int(min(badgerfile.MaxTransactionSize(memTable), 1<<20)) - recordHead - 2*chunkSeqs/8 - 4096
}

const MaxState = 4 << 10 // the largest encoded state that Amend takes, in bytes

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

// badgerOptions has Badger use little memory, and keep all values in its tree: its value log loses
// errors.
func badgerOptions(dir string, memTable int64) badger.Options {
	o := badger.DefaultOptions(dir).
		WithDetectConflicts(false). // one writer
		WithCompression(options.None).
		WithBlockCacheSize(0).
		WithIndexCacheSize(0).
		WithMemTableSize(memTable).
		WithNumMemtables(2). // more would need more space on disk
		WithNumCompactors(2).
		// A compaction writes the new tables before it deletes the old ones. These sizes keep it
		// within reserveTables.
		WithNumLevelZeroTables(newTables).
		WithNumLevelZeroTablesStall(2 * newTables).
		WithBaseLevelSize((newTables - flushTables) * memTable).
		WithBaseTableSize(TableSize(memTable)).
		WithValueLogFileSize(1 << 20). // the smallest possible: it stays empty
		WithMetricsEnabled(false)
	// Badger makes up to eight tables in memory at once, and keeps that memory: so tables are small
	// on all levels.
	o.TableSizeMultiplier = 1
	// A transaction holds 15 % of a memtable: so no value ever reaches the value log.
	return o.WithValueThreshold(min(badgerfile.MaxTransactionSize(memTable), 1<<20))
}

// A timeline measures how long messages wait and live, whatever is done to the wall clock. While
// the log is open it advances with the monotonic clock. Each commit writes down where both clocks
// stand. The next Open goes on from there, and adds the time that has passed since by the wall
// clock, as no other clock has run meanwhile.
type timeline struct {
	clock func() (wall time.Time, elapsed time.Duration)
	start message.Instant // where the timeline is when elapsed is 0
}

// systemClock is the wall clock, and the time since this call by the monotonic clock.
func systemClock() func() (time.Time, time.Duration) {
	start := time.Now()
	return func() (time.Time, time.Duration) {
		now := time.Now()
		return now, now.Sub(start)
	}
}

// resume continues the timeline from the last reading on disk, or begins one if that is zero. If
// the wall clock has been set back since, no time counts as passed.
func resume(clock func() (time.Time, time.Duration), last message.ClockReading) timeline {
	wall, elapsed := clock()
	at := message.Instant(wall.UnixMilli())
	if last != (message.ClockReading{}) {
		at = last.Node + message.Instant(max(wall.UnixMilli()-last.Wall, 0))
	}
	return timeline{clock: clock, start: at.Add(-elapsed)}
}

func (t *timeline) now() message.ClockReading {
	wall, elapsed := t.clock()
	return message.ClockReading{Wall: max(wall.UnixMilli(), 1), Node: t.start.Add(elapsed)}
}

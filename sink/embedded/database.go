package embedded

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/dgraph-io/badger/v4"
	"github.com/dgraph-io/badger/v4/options"
	"github.com/dgraph-io/badger/v4/table"

	"forebay/sink"
	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// tree is Badger, which has all that the store keeps, and whether it can be used.
type tree struct {
	cfg     Config
	tuning  atomic.Pointer[sink.Settings]
	log     *slog.Logger
	metrics *sink.QueryMetrics

	db   atomic.Pointer[badgerfile.DB] // nil until it is open
	full atomic.Pointer[string]        // why the last look found no room; nil if there was room

	// failed ends when Badger has failed, with the reason. After that, nothing is written.
	failed context.Context
	fail   context.CancelCauseFunc

	sound atomic.Bool // all tables were checked after a message had been missing: see named

	turn    chan struct{}                     // held by the one writer, who alone may use what follows
	head    Head                              // as the next transaction will write it
	highest [message.NumPriorities]message.ID // that was inserted in each lane

	downSince atomic.Pointer[time.Time] // see sink.Health.DownSince; nil while up
}

// openFiles checks the files and then opens Badger, which would silently drop what follows damage
// in one. It checks them under Badger's lock, because a file that another process is writing would
// look damaged.
func (t *tree) openFiles(ctx context.Context) (db *badgerfile.DB, err error) {
	unlock, err := badgerfile.LockDir(t.cfg.Dir)
	if err != nil {
		return nil, err
	}
	var first error
	if err = badgerfile.RemoveEmptyLogFiles(t.cfg.Dir); err == nil {
		err = badgerfile.CheckDir(ctx, t.cfg.Dir, func(path string, fault error) {
			first = cmp.Or(first, damaged(fmt.Errorf("%s: %w", path, fault)))
		})
	}
	unlock()
	if err = cmp.Or(first, err); err != nil {
		return nil, err
	}
	memTable := max(t.cfg.MemTable, badgerfile.MemTableSizeBeforeCrash(t.cfg.Dir))
	db, err = badgerfile.Open(treeOptions(t.cfg.Dir, memTable), t.log, t.fail)
	if err != nil && !errors.Is(err, badgerfile.ErrInUse) && !errors.As(err, new(syscall.Errno)) {
		err = damaged(err)
	}
	return db, err
}

// damaged adds to an error that keeps the store from opening what to do about it.
func damaged(err error) error {
	return fmt.Errorf("%w; opening it would delete what can still be read, "+
		"so nothing was changed: "+
		"go on with all that can be read of it: `forebay restore --component store --as-is`, "+
		"or go back to a backup and lose what has changed since: "+
		"`forebay restore FILE --component store`. Both keep the damaged one beside it", err)
}

func treeOptions(dir string, memTable int64) badger.Options {
	o := badger.DefaultOptions(dir).
		WithDetectConflicts(false). // there is one writer at a time
		WithMemTableSize(memTable).
		WithNumMemtables(2).
		WithNumCompactors(2).
		// Every record is smaller than this: see MaxRecordBytes.
		WithValueThreshold(min(1<<20, badgerfile.MaxTransactionSize(memTable))).
		WithValueLogFileSize(1 << 20).
		WithCompression(options.None).    // our blocks are packed already
		WithBlockCacheSize(2 * memTable). // messages of many accounts are read in no order
		// Badger doubles its buffer for a block when a record does not fit. With its usual blocks
		// of 4 KiB, a table of larger messages took three times its size in memory.
		WithBlockSize(64 << 10).
		WithChecksumVerificationMode(options.OnBlockRead). // or damage may be taken for keys
		WithMetricsEnabled(false)
	// Badger makes several tables at once and keeps their memory, so they must not grow with their
	// level.
	o.TableSizeMultiplier = 1
	return o
}

// acquire returns Badger for a call that begins. It stays open until it is released.
func (t *tree) acquire(ctx context.Context) (*badgerfile.DB, error) {
	if ctx.Err() != nil {
		return nil, context.Cause(ctx)
	}
	db := t.db.Load()
	if db == nil {
		return nil, t.down()
	}
	return db, db.Acquire()
}

// look finds out whether there is room for more messages.
func (t *tree) look() (room bool) {
	var why *string
	if free, err := t.cfg.free(t.cfg.Dir); err != nil || uint64(free) < t.Tuning().MinFreeBytes {
		why = t.diskFull()
	} else if t.Tuning().MaxTables > 0 && t.tables() >= t.Tuning().MaxTables {
		why = new(fmt.Sprintf("the store has %d files, and the process may open "+
			"and map hardly more: raise LimitNOFILE and vm.max_map_count and restart it, "+
			"or lower database.retention", t.Tuning().MaxTables))
	}
	if before := t.full.Swap(why); before == nil && why != nil {
		t.log.Error("The store takes nothing more.", "err", *why)
	}
	return why == nil
}

func (t *tree) diskFull() *string {
	return new(fmt.Sprintf("less than %d MiB are free on the disk of %s; "+
		"free some, and it goes on by itself", t.Tuning().MinFreeBytes>>20, t.cfg.Dir))
}

// tables returns how many tables Badger has; 0 while it is not open.
func (t *tree) tables() (n int) {
	db, err := t.acquire(context.Background())
	if err != nil {
		return 0
	}
	defer db.Release()
	for _, level := range db.Levels() {
		n += level.NumTables
	}
	return n
}

// trouble says what is wrong with the store and what to do about it. It is empty if all is well.
func (t *tree) trouble(open bool) string {
	switch fault, full := context.Cause(t.failed), t.full.Load(); {
	case fault != nil:
		return "Badger has failed and nothing more is written; " +
			"see to the disk, then restart the appliance: " + fault.Error()
	case full != nil:
		return *full
	case !open:
		return "the files of the store are being checked for damage; it goes on by itself"
	}
	return ""
}

// down returns the error of a call that is not possible now.
func (t *tree) down() error { return &sink.UnavailableError{Err: errors.New(t.trouble(false))} }

func (t *tree) Health() sink.Health {
	detail := t.trouble(t.db.Load() != nil)
	if detail == "" {
		t.downSince.Store(nil)
		return sink.Health{Up: true, Kind: "embedded"}
	}
	since := t.downSince.Load()
	if since == nil {
		since = new(time.Now())
		t.downSince.Store(since)
	}
	return sink.Health{DownSince: *since, Kind: "embedded", Detail: detail}
}

// checkTables looks for damage in all tables that Badger has open. If one is damaged, the store has
// failed.
func (t *tree) checkTables(ctx context.Context) error {
	db, err := t.acquire(ctx)
	if err != nil {
		return err
	}
	defer db.Release()
	for _, file := range db.Tables() {
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		path := table.NewFilename(file.ID, t.cfg.Dir)
		err := badgerfile.CheckFile(path)
		there := func(now badger.TableInfo) bool { return now.ID == file.ID }
		switch {
		case err == nil:
		case !slices.ContainsFunc(db.Tables(), there): // it has been merged with others since
		case errors.Is(err, badgerfile.ErrCorrupt):
			t.fail(fmt.Errorf("%s: %w", path, err))
			return t.down()
		default:
			return err
		}
	}
	return nil
}

// Backup writes a consistent copy of the store while it runs. The copy has no checksum: whoever
// keeps it must add one.
func (t *tree) Backup(ctx context.Context, w io.Writer) error {
	db, err := t.acquire(ctx)
	if err != nil {
		return err
	}
	defer db.Release()
	if err := db.Backup(ctx, w); err != nil {
		return fmt.Errorf("back up embedded store: %w", err)
	}
	return nil
}

// Close implements sink.Store: it waits for the calls under way.
func (t *tree) Close() error {
	if db := t.db.Load(); db != nil {
		if err := db.Close(); err != nil {
			return fmt.Errorf("close embedded store: %w", err)
		}
	}
	return nil
}

// Configure changes the tuning. It never fails, unlike that of the store in PostgreSQL.
func (t *tree) Configure(n sink.Settings) error {
	t.tune(n)
	return nil
}

func (t *tree) tune(n sink.Settings) {
	if n.Retention > 0 { // a message must be there as long as it holds its key
		n.Retention = max(n.Retention, n.IdempotencyTTL)
	}
	t.tuning.Store(&n)
}

func (t *tree) Tuning() sink.Settings { return *t.tuning.Load() }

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

// database is Badger, which has all that the store keeps, and whether it can be used.
type database struct {
	cfg      Config
	settings atomic.Pointer[sink.Settings]
	logger   *slog.Logger
	metrics  *sink.QueryMetrics

	db         atomic.Pointer[badgerfile.DB] // nil until it is open
	fullReason atomic.Pointer[string]        // why the last look found no room; nil if there was room

	// failed ends when Badger has failed, with the reason. After that, nothing is written.
	failed context.Context
	fail   context.CancelCauseFunc

	tablesVerified atomic.Bool // all tables were checked after a message had been missing: see named

	writeLock  chan struct{}                     // held by the one writer, who alone may use what follows
	checkpoint Checkpoint                        // as the next transaction will write it
	highestID  [message.NumPriorities]message.ID // that was inserted in each lane

	downSince atomic.Pointer[time.Time] // see sink.Health.DownSince; nil while up
}

// checkAndOpen checks the files and then opens Badger, which would silently drop what follows damage
// in one. It checks them under Badger's lock, because a file that another process is writing would
// look damaged.
func (d *database) checkAndOpen(ctx context.Context) (db *badgerfile.DB, err error) {
	unlock, err := badgerfile.LockDir(d.cfg.Dir)
	if err != nil {
		return nil, err
	}
	var firstErr error
	if err = badgerfile.RemoveEmptyLogFiles(d.cfg.Dir); err == nil {
		err = badgerfile.CheckDir(ctx, d.cfg.Dir, func(path string, problem error) {
			firstErr = cmp.Or(firstErr, withRecoveryAdvice(fmt.Errorf("%s: %w", path, problem)))
		})
	}
	unlock()
	if err = cmp.Or(firstErr, err); err != nil {
		return nil, err
	}
	memTableSize := max(d.cfg.MemTableSize, badgerfile.MemTableSizeBeforeCrash(d.cfg.Dir))
	db, err = badgerfile.Open(badgerOptions(d.cfg.Dir, memTableSize), d.logger, d.fail)
	if err != nil && !errors.Is(err, badgerfile.ErrInUse) && !errors.As(err, new(syscall.Errno)) {
		err = withRecoveryAdvice(err)
	}
	return db, err
}

// withRecoveryAdvice adds to an error that keeps the store from opening what to do about it.
func withRecoveryAdvice(err error) error {
	return fmt.Errorf("%w; opening it would delete what can still be read, "+
		"so nothing was changed: "+
		"go on with all that can be read of it: `forebay restore --component store --as-is`, "+
		"or go back to a backup and lose what has changed since: "+
		"`forebay restore FILE --component store`. Both keep the damaged one beside it", err)
}

func badgerOptions(dir string, memTableSize int64) badger.Options {
	opts := badger.DefaultOptions(dir).
		WithDetectConflicts(false). // there is one writer at a time
		WithMemTableSize(memTableSize).
		WithNumMemtables(2).
		WithNumCompactors(2).
		// Every record is smaller than this: see MaxRecordBytes.
		WithValueThreshold(min(1<<20, badgerfile.MaxTransactionSize(memTableSize))).
		WithValueLogFileSize(1 << 20).
		WithCompression(options.None).        // our blocks are packed already
		WithBlockCacheSize(2 * memTableSize). // messages of many accounts are read in no order
		// Badger doubles its buffer for a block when a record does not fit. With its usual blocks
		// of 4 KiB, a table of larger messages took three times its size in memory.
		WithBlockSize(64 << 10).
		WithChecksumVerificationMode(options.OnBlockRead). // or damage may be taken for keys
		WithMetricsEnabled(false)
	// Badger makes several tables at once and keeps their memory, so they must not grow with their
	// level.
	opts.TableSizeMultiplier = 1
	return opts
}

// acquire returns Badger for a call that begins. It stays open until it is released.
func (d *database) acquire(ctx context.Context) (*badgerfile.DB, error) {
	if ctx.Err() != nil {
		return nil, context.Cause(ctx)
	}
	db := d.db.Load()
	if db == nil {
		return nil, d.unavailableError()
	}
	return db, db.Acquire()
}

// checkCapacity finds out whether there is room for more messages.
func (d *database) checkCapacity() (ok bool) {
	var reason *string
	if free, err := d.cfg.freeBytes(d.cfg.Dir); err != nil || uint64(free) < d.Settings().MinFreeBytes {
		reason = d.diskFullReason()
	} else if d.Settings().MaxTables > 0 && d.tableCount() >= d.Settings().MaxTables {
		reason = new(fmt.Sprintf("the store has %d files, and the process may open "+
			"and map hardly more: raise LimitNOFILE and vm.max_map_count and restart it, "+
			"or lower database.retention", d.Settings().MaxTables))
	}
	if previous := d.fullReason.Swap(reason); previous == nil && reason != nil {
		d.logger.Error("The store takes nothing more.", "err", *reason)
	}
	return reason == nil
}

func (d *database) diskFullReason() *string {
	return new(fmt.Sprintf("less than %d MiB are free on the disk of %s; "+
		"free some, and it goes on by itself", d.Settings().MinFreeBytes>>20, d.cfg.Dir))
}

// tableCount returns how many tables Badger has; 0 while it is not open.
func (d *database) tableCount() (n int) {
	db, err := d.acquire(context.Background())
	if err != nil {
		return 0
	}
	defer db.Release()
	for _, level := range db.Levels() {
		n += level.NumTables
	}
	return n
}

// unhealthyReason says what is wrong with the store and what to do about it. It is empty if all is well.
func (d *database) unhealthyReason(open bool) string {
	switch failure, full := context.Cause(d.failed), d.fullReason.Load(); {
	case failure != nil:
		return "Badger has failed and nothing more is written; " +
			"see to the disk, then restart the appliance: " + failure.Error()
	case full != nil:
		return *full
	case !open:
		return "the files of the store are being checked for damage; it goes on by itself"
	}
	return ""
}

// unavailableError returns the error of a call that is not possible now.
func (d *database) unavailableError() error {
	return &sink.UnavailableError{Err: errors.New(d.unhealthyReason(false))}
}

func (d *database) Health() sink.Health {
	detail := d.unhealthyReason(d.db.Load() != nil)
	if detail == "" {
		d.downSince.Store(nil)
		return sink.Health{Up: true, Kind: "embedded"}
	}
	since := d.downSince.Load()
	if since == nil {
		since = new(time.Now())
		d.downSince.Store(since)
	}
	return sink.Health{DownSince: *since, Kind: "embedded", Detail: detail}
}

// checkTables looks for damage in all tables that Badger has open. If one is damaged, the store has
// failed.
func (d *database) checkTables(ctx context.Context) error {
	db, err := d.acquire(ctx)
	if err != nil {
		return err
	}
	defer db.Release()
	for _, file := range db.Tables() {
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		path := table.NewFilename(file.ID, d.cfg.Dir)
		err := badgerfile.CheckFile(path)
		sameTable := func(info badger.TableInfo) bool { return info.ID == file.ID }
		switch {
		case err == nil:
		case !slices.ContainsFunc(db.Tables(), sameTable): // it has been merged with others since
		case errors.Is(err, badgerfile.ErrCorrupt):
			d.fail(fmt.Errorf("%s: %w", path, err))
			return d.unavailableError()
		default:
			return err
		}
	}
	return nil
}

// Backup writes a consistent copy of the store while it runs. The copy has no checksum: whoever
// keeps it must add one.
func (d *database) Backup(ctx context.Context, w io.Writer) error {
	db, err := d.acquire(ctx)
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
func (d *database) Close() error {
	if db := d.db.Load(); db != nil {
		if err := db.Close(); err != nil {
			return fmt.Errorf("close embedded store: %w", err)
		}
	}
	return nil
}

// Configure changes the tuning. It never fails, unlike that of the store in PostgreSQL.
func (d *database) Configure(settings sink.Settings) error {
	d.applySettings(settings)
	return nil
}

func (d *database) applySettings(settings sink.Settings) {
	if settings.Retention > 0 { // a message must be there as long as it holds its key
		settings.Retention = max(settings.Retention, settings.IdempotencyTTL)
	}
	d.settings.Store(&settings)
}

func (d *database) Settings() sink.Settings { return *d.settings.Load() }

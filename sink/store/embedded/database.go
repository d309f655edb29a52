package embedded

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/dgraph-io/badger/v4"
	"github.com/dgraph-io/badger/v4/options"

	"forebay/sink"
	"forebay/wal/badgerfile"
)

// database wraps the Badger database that holds all of the store's data. The wrapper also tracks
// whether Badger is healthy.
type database struct {
	cfg      Config
	settings atomic.Pointer[sink.Settings]
	logger   *slog.Logger
	metrics  *sink.QueryMetrics

	db atomic.Pointer[badgerfile.DB] // nil until Badger is open
	// insertRejectionReason says why inserts are currently rejected (see checkDiskCapacity). It is
	// nil while inserts are accepted.
	insertRejectionReason atomic.Pointer[string]

	// fatalErrorCtx is canceled when Badger fails, with Badger's error as the cause. Nothing is
	// written after that.
	fatalErrorCtx       context.Context
	cancelFatalErrorCtx context.CancelCauseFunc

	// tablesVerified is set once all Badger tables have been checked for corruption, so that the
	// check is not repeated. verifyTablesOnMissingMessage runs the check when an index entry points
	// to a message that cannot be found.
	tablesVerified atomic.Bool

	// largeInsertTurn lets only one large insert at a time hold or wait for writeLock. A message
	// that has passed the WAL's backlog thus waits for one of its batches, not for all of them.
	largeInsertTurn chan struct{}
	// writeLock is held by the single writer, and guards the fields up to expiry.
	writeLock        chan struct{}
	checkpoint       Checkpoint // the checkpoint that the next transaction will write
	highestIDs       highestIDs
	deferred, expiry timeIndex

	// committedBytes is the estimated size of all transactions since the store was opened.
	committedBytes atomic.Int64

	downSince atomic.Pointer[time.Time] // see sink.Health.DownSince; nil while up
	upSince   atomic.Pointer[time.Time] // nil until the first outage has ended
}

// checkFilesAndOpen checks Badger's files for corruption and then opens Badger.
//
// The check must come first, because on opening a corrupt file, Badger would silently drop
// everything after the corrupt spot. Badger's directory lock is held during the check to keep other
// processes out. A file that another process is still writing would look corrupt.
//
// If lazy is true, the blocks of each table are instead checked when the table is first used.
func (d *database) checkFilesAndOpen(
	ctx context.Context, lazy bool,
) (db *badgerfile.DB, err error) {
	checkDir, open := badgerfile.CheckDir, badgerfile.Open
	if lazy {
		checkDir, open = badgerfile.CheckDirExceptBlocks, badgerfile.OpenWithLazyCheck
	}
	unlock, err := badgerfile.LockDir(d.cfg.Dir)
	if err != nil {
		return nil, err
	}
	var firstErr error
	if err = badgerfile.RemoveEmptyLogFiles(d.cfg.Dir); err == nil {
		err = checkDir(ctx, d.cfg.Dir, func(path string, problem error) {
			firstErr = cmp.Or(firstErr, withRecoveryAdvice(fmt.Errorf("%s: %w", path, problem)))
		})
	}
	unlock()
	if err = cmp.Or(firstErr, err); err != nil {
		return nil, err
	}
	memTableSize := max(d.cfg.MemTableSize, badgerfile.MemTableSizeAtCrash(d.cfg.Dir))
	db, err = open(badgerOptions(d.cfg.Dir, memTableSize), d.logger, d.cancelFatalErrorCtx)
	if err != nil && !errors.Is(err, badgerfile.ErrInUse) &&
		!errors.Is(err, badgerfile.ErrUnflushedOnClose) && !errors.As(err, new(syscall.Errno)) {
		err = withRecoveryAdvice(err)
	}
	return db, err
}

// withRecoveryAdvice adds recovery instructions to an error that prevents the store from opening.
func withRecoveryAdvice(err error) error {
	return fmt.Errorf("%w; nothing was changed, because opening the store would delete data that "+
		"is still readable. To continue with the readable data, run "+
		"`forebay restore --component store --as-is`. "+
		"To restore a backup and lose all later changes, run "+
		"`forebay restore FILE --component store`. Both commands keep the corrupt store", err)
}

func badgerOptions(dir string, memTableSize int64) badger.Options {
	opts := badger.DefaultOptions(dir).
		WithDetectConflicts(false). // there is only one writer at a time
		WithMemTableSize(memTableSize).
		WithNumMemtables(2).
		WithNumCompactors(2).
		// Badger puts only values that reach this threshold in its value log. Every record is
		// smaller (see MaxRecordBytes), so the value log stays unused.
		WithValueThreshold(min(1<<20, badgerfile.MaxTransactionSize(memTableSize))).
		WithValueLogFileSize(1 << 20).
		WithCompression(options.None). // message blocks are already compressed
		// The block cache helps because reading the messages of many accounts accesses blocks in
		// random order.
		WithBlockCacheSize(2 * memTableSize).
		// Use large blocks, because Badger doubles its block buffer whenever a record does not fit.
		// With the default block size of 4 KiB and messages larger than that, building a table used
		// three times as much memory as the table's size.
		WithBlockSize(64 << 10).
		WithMetricsEnabled(false)
	// Verify checksums on every read. Otherwise Badger may interpret corrupt bytes as keys. The
	// patch does so in any case, and this option would make it verify a block twice.
	if !badgerfile.IsPatched() {
		opts.ChecksumVerificationMode = options.OnBlockRead
	}
	// Do not let tables grow larger on deeper levels of the LSM tree. Badger builds several tables
	// concurrently and keeps each one in memory while it does so.
	opts.TableSizeMultiplier = 1
	return opts
}

// acquireDB returns the Badger database for one operation. The database stays open until the caller
// calls Release.
func (d *database) acquireDB(ctx context.Context) (*badgerfile.DB, error) {
	if ctx.Err() != nil {
		return nil, context.Cause(ctx)
	}
	db := d.db.Load()
	if db == nil {
		return nil, d.unavailableError()
	}
	return db, db.Acquire()
}

// checkDiskCapacity reports whether the free disk space and the table count allow more inserts, and
// updates insertRejectionReason.
func (d *database) checkDiskCapacity() (ok bool) {
	var reason *string
	free, err := d.cfg.measureFreeDiskBytes(d.cfg.Dir)
	if err != nil || uint64(free) < d.Settings().MinFreeBytes || badgerfile.OutOfInodes(d.cfg.Dir) {
		reason = d.diskFullReason()
	} else if d.Settings().MaxBadgerTables > 0 && d.tableCount() >= d.Settings().MaxBadgerTables {
		reason = new(fmt.Sprintf("the store has %d files, close to the number that the process "+
			"may open and map: raise LimitNOFILE and vm.max_map_count and restart Forebay, or "+
			"lower database.retention", d.Settings().MaxBadgerTables))
	}
	if previous := d.insertRejectionReason.Swap(reason); previous == nil && reason != nil {
		d.logger.Error("The store cannot accept more messages.", "err", *reason)
	}
	return reason == nil
}

func (d *database) diskFullReason() *string {
	if badgerfile.OutOfInodes(d.cfg.Dir) {
		return new(d.cfg.Dir + ": " + badgerfile.OutOfInodesText)
	}
	return new(fmt.Sprintf("less than %d MiB is free on the disk of %s; free up space, and the "+
		"store resumes automatically", d.Settings().MinFreeBytes>>20, d.cfg.Dir))
}

// tableCount returns the number of Badger tables, or 0 if Badger is not open.
func (d *database) tableCount() (n int) {
	db, err := d.acquireDB(context.Background())
	if err != nil {
		return 0
	}
	defer db.Release()
	for _, level := range db.Levels() {
		n += level.NumTables
	}
	return n
}

// unhealthyReason returns why the store is down and what to do about it, or "" if the store is
// healthy.
func (d *database) unhealthyReason(open bool) string {
	failureErr, diskFullReason := context.Cause(d.fatalErrorCtx), d.insertRejectionReason.Load()
	switch {
	case failureErr != nil:
		return "Badger has failed, and writes have stopped; check the disk, then restart " +
			"Forebay: " + failureErr.Error()
	case diskFullReason != nil:
		return *diskFullReason
	case !open:
		return "the store's files are being checked for corruption; the store opens " +
			"automatically afterward"
	}
	return ""
}

// unavailableError returns the error for an operation that the store cannot run at the moment.
func (d *database) unavailableError() error {
	return &sink.UnavailableError{Err: errors.New(d.unhealthyReason(false))}
}

// Health implements sink.Store. The store is reported as down in three cases: it is not open yet,
// it has no space for new messages, or Badger has failed.
func (d *database) Health() sink.Health {
	detail := d.unhealthyReason(d.db.Load() != nil)
	if detail == "" {
		health := sink.Health{Up: true, Kind: "embedded"}
		if d.downSince.Load() != nil {
			d.upSince.Store(new(time.Now()))
			d.downSince.Store(nil)
		}
		if upSince := d.upSince.Load(); upSince != nil {
			health.UpSince = *upSince
		}
		return health
	}
	downSince := d.downSince.Load()
	if downSince == nil {
		downSince = new(time.Now())
		d.downSince.Store(downSince)
	}
	return sink.Health{DownSince: *downSince, Kind: "embedded", Detail: detail}
}

// checkTables checks all of Badger's open tables for corruption. A corrupt table marks the store as
// failed.
func (d *database) checkTables(ctx context.Context) error {
	db, err := d.acquireDB(ctx)
	if err != nil {
		return err
	}
	defer db.Release()
	return d.unlessCorrupt(db, db.CheckTables(ctx))
}

// unlessCorrupt returns err, which is the result of an operation that has read from db. But if a
// table is corrupt, the operation may have missed data, and so it fails whatever its result was.
func (d *database) unlessCorrupt(db *badgerfile.DB, err error) error {
	if db.CorruptionErr() != nil {
		return d.unavailableError()
	}
	return err
}

// Backup writes a consistent copy of the running store to w. The output has no checksum, so the
// caller must add one.
func (d *database) Backup(ctx context.Context, w io.Writer) error {
	db, err := d.acquireDB(ctx)
	if err != nil {
		return err
	}
	defer db.Release()
	if err := db.Backup(ctx, w); err != nil {
		return fmt.Errorf("back up embedded store: %w", err)
	}
	return nil
}

// Close implements sink.Store. It waits for operations in flight.
func (d *database) Close() error {
	if db := d.db.Load(); db != nil {
		if err := db.Close(); err != nil {
			return fmt.Errorf("close embedded store: %w", err)
		}
	}
	return nil
}

// Configure applies new settings. Unlike the PostgreSQL store's Configure, it never fails.
func (d *database) Configure(settings sink.Settings) error {
	d.applySettings(settings)
	return nil
}

func (d *database) applySettings(settings sink.Settings) {
	// Keep each message for at least as long as its idempotency key is valid.
	if settings.Retention > 0 {
		settings.Retention = max(settings.Retention, settings.IdempotencyTTL)
	}
	d.settings.Store(&settings)
}

// Settings returns the settings that are currently in effect.
func (d *database) Settings() sink.Settings { return *d.settings.Load() }

package embedded

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/sink"
	"forebay/sink/retry"
	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// ErrFailed means that Badger has failed. The process must restart, because Badger's in-memory
// state may not match the disk.
var ErrFailed = errors.New("embedded store has failed")

// Store implements sink.Store and sink.Queue on Badger.
type Store struct {
	*database
	openedAt time.Time

	queueOwnership atomic.Pointer[sink.QueueOwnership]
	// lastInterruption is nil until Badger is open.
	lastInterruption atomic.Pointer[interruption]
	// sequenceScanCursor is the position from which visitSequenceRange can resume scanning
	// messages.
	sequenceScanCursor atomic.Pointer[message.SeqPosition]
}

// Open opens the store in cfg.Dir. It returns an error if the directory is in use, is corrupt, or
// has another format version.
//
// If the disk has too little free space, or if checking the files for corruption takes more than a
// second, Open returns a store whose Badger database is still closed. Run opens the database later.
// Until then, the store reports itself as down.
func Open(cfg Config) (*Store, error) {
	cfg = cfg.withDefaults()
	if err := os.MkdirAll(cfg.Dir, 0o700); err != nil {
		return nil, fmt.Errorf("create directory of embedded store: %w", err)
	}
	s := newStore(cfg)
	s.applySettings(cfg.Settings)
	// The process owns no delivery queues until the store is open.
	s.queueOwnership.Store(&sink.QueueOwnership{})
	s.sequenceScanCursor.Store(&message.SeqPosition{})
	ctx, cancel := context.WithTimeout(context.Background(), cfg.corruptionCheckTimeout)
	defer cancel()
	if err := s.open(ctx); err != nil && ctx.Err() == nil {
		return nil, err
	}
	return s, nil
}

func newStore(cfg Config) *Store {
	d := &database{cfg: cfg, logger: cfg.Logger, writeLock: make(chan struct{}, 1),
		largeInsertTurn: make(chan struct{}, 1)}
	d.highestIDs.byAccount = map[string]*[message.NumPriorities]message.ID{}
	d.deferred.groupedKind = keyPrefixDeferredByGroup
	d.deferred.ungroupedKind = keyPrefixDeferredDelivery
	d.expiry.groupedKind, d.expiry.ungroupedKind = keyPrefixExpiryByGroup, keyPrefixDeliveryExpiry
	emptyPoolStats := func() sink.PoolStats { return sink.PoolStats{} }
	d.metrics = sink.NewQueryMetrics(cfg.Registerer, cfg.Logger, emptyPoolStats)
	d.fatalErrorCtx, d.cancelFatalErrorCtx = context.WithCancelCause(context.Background())

	return &Store{database: d, openedAt: time.Now()}
}

// open opens Badger if the disk has enough free space and the files are intact. It has two callers.
// The constructor Open calls it once. If Badger is still closed after that, Run retries until
// Badger is open.
func (s *Store) open(ctx context.Context) error {
	if !s.checkDiskCapacity() {
		return nil // Too little disk space is free. Run will call open again later.
	}
	db, err := s.checkFilesAndOpen(ctx, s.cfg.Node != 0)
	if err != nil {
		return fmt.Errorf("open embedded store in %s: %w", s.cfg.Dir, err)
	}
	cp, deliveryPaused, err := loadOrInitCheckpoint(db)
	if err == nil {
		err = s.loadLastInterruption(db, cp, deliveryPaused)
	}
	if db.CorruptionErr() != nil {
		err = withRecoveryAdvice(db.CorruptionErr())
	}
	if err != nil {
		err = fmt.Errorf("open embedded store in %s: %w", s.cfg.Dir, err)
		return errors.Join(err, db.Close())
	}
	s.checkpoint = cp
	s.highestIDs.atOpen = cp.ID
	s.db.Store(db)
	s.setQueueOwnership(deliveryPaused)
	return nil
}

// Run implements sink.Store. If Open could not open Badger, Run retries. Run also monitors free
// disk space, deletes messages whose retention period has ended, reclaims their space, and checks
// Badger's tables for corruption. If Badger fails, the returned error wraps ErrFailed.
func (s *Store) Run(ctx context.Context) error {
	var tableChecks sync.WaitGroup
	defer tableChecks.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	// A check takes minutes in a large store. The first one waits, so that it does not compete for
	// the disk with the deliveries that have waited during the restart.
	tableChecks.Go(func() {
		_ = retry.RunPeriodically(ctx, time.Minute, 24*time.Hour, func() {
			s.runTask(ctx, "check its files", s.checkTables)
		})
	})

	ticker := time.NewTicker(time.Second)
	defer ticker.Stop()
	var lastRetentionRunAt time.Time
	lastReclaimAt, committedAtLastReclaim := time.Now(), int64(0)
	reclaimIfIdle := func(ctx context.Context) error {
		defer func() { committedAtLastReclaim = s.committedBytes.Load() }()
		return s.reclaimDiskSpace(ctx, committedAtLastReclaim)
	}

	for {
		if s.db.Load() == nil {
			if err := s.open(ctx); err != nil && ctx.Err() == nil {
				return err
			}
			s.cfg.Hooks.RequestRescan()
		}

		s.checkDiskCapacity()
		if db := s.db.Load(); db != nil {
			db.PauseCompactorsIfIdle()
			s.runIfDue(ctx, &lastRetentionRunAt, time.Minute, "apply retention", s.enforceRetention)
			s.runIfDue(ctx, &lastReclaimAt, time.Minute, "reclaim disk space", reclaimIfIdle)
		}

		select {
		case <-ctx.Done():
			return nil
		case <-s.fatalErrorCtx.Done():
			return fmt.Errorf("%w: %s", ErrFailed, context.Cause(s.fatalErrorCtx))
		case <-ticker.C:
		}
	}
}

func (s *Store) enforceRetention(ctx context.Context) error {
	return errors.Join(s.deleteExpiredMessages(ctx), s.eraseExpiredContent(ctx))
}

// runIfDue runs task if at least interval has passed since lastRun.
func (s *Store) runIfDue(
	ctx context.Context, lastRun *time.Time, interval time.Duration, taskName string,
	task func(context.Context) error,
) {
	if time.Since(*lastRun) < interval {
		return
	}
	*lastRun = time.Now()
	s.runTask(ctx, taskName, task)
}

// runTask logs the task's error only if the store is up and ctx is not done.
func (s *Store) runTask(ctx context.Context, taskName string, task func(context.Context) error) {
	err := task(ctx)
	if err != nil && ctx.Err() == nil && !errors.As(err, new(*sink.UnavailableError)) {
		s.logger.Error("The store cannot "+taskName+".", "err", err)
	}
}

// ReadCheckpoint reads the checkpoint of the store in dir. No process may have the store open.
// ReadCheckpoint reads the files directly, without opening Badger or modifying anything, and is
// suitable for a store of any size. It returns the zero Checkpoint if the store is new or does not
// exist.
func ReadCheckpoint(dir string) (cp Checkpoint, err error) {
	newestVersion, value := uint64(0), []byte(nil)
	err = badgerfile.ScanFiles(dir, checkpointKey, false, func(e badgerfile.KeyVersion) {
		if bytes.Equal(e.Key, checkpointKey) && e.Version > newestVersion {
			newestVersion, value = e.Version, bytes.Clone(e.Value)
		}
	})
	switch {
	case errors.Is(err, fs.ErrNotExist) || (err == nil && newestVersion == 0):
		return cp, nil
	case err == nil:
		value, err = verifyChecksum(checkpointKey, value)
	}
	if err == nil {
		cp, err = decodeCheckpoint(value)
	}
	if isCorrupt(err) {
		err = withRecoveryAdvice(err)
	}
	if err != nil {
		err = fmt.Errorf("read embedded store in %s: %w", dir, err)
	}
	return cp, err
}

// IsPaused reports whether delivery is paused in the store in dir. It reads the files in the same
// way as ReadCheckpoint.
func IsPaused(dir string) (paused bool, err error) {
	newestVersion := uint64(0)
	err = badgerfile.ScanFiles(dir, deliveryPausedKey, false, func(e badgerfile.KeyVersion) {
		if bytes.Equal(e.Key, deliveryPausedKey) && e.Version > newestVersion {
			newestVersion, paused = e.Version, !e.Deleted
		}
	})
	if isCorrupt(err) {
		err = withRecoveryAdvice(err)
	}
	if err != nil {
		err = fmt.Errorf("read embedded store in %s: %w", dir, err)
	}
	return paused, err
}

// updater is a *badger.DB or a *badgerfile.DB.
type updater interface {
	Update(func(*badger.Txn) error) error
}

// loadOrInitCheckpoint returns the checkpoint of an open store, and whether delivery is paused. For
// a new store, it writes the initial checkpoint.
func loadOrInitCheckpoint(db updater) (cp Checkpoint, deliveryPaused bool, err error) {
	err = db.Update(func(txn *badger.Txn) error {
		data, err := getVerifiedValue(txn, checkpointKey)
		if errors.Is(err, sink.ErrNotFound) {
			data = cp.encode()
			err = txn.Set(checkpointKey, addChecksum(checkpointKey, data))
		}
		if err == nil {
			cp, err = decodeCheckpoint(data)
		}
		if err != nil {
			return err
		}
		if _, err = getVerifiedValue(txn, deliveryPausedKey); errors.Is(err, sink.ErrNotFound) {
			return nil
		}
		deliveryPaused = err == nil
		return err
	})
	return cp, deliveryPaused, err
}

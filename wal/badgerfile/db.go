package badgerfile

import (
	"cmp"
	"errors"
	"log/slog"
	"os"
	"sync"
	"sync/atomic"
	"time"
	_ "unsafe" // for go:linkname

	"github.com/dgraph-io/badger/v4"

	"forebay/wal/message"
)

// DB is an open Badger database with added safeguards against silent data loss, a full disk, and
// reads concurrent with Close. The package comment has the details.
type DB struct {
	*badger.DB
	unlock          func() // releases the directory lock, once Badger has closed
	log             *logger
	logPreallocator logFilePreallocator // used only by the goroutine that commits transactions

	closeMu          sync.RWMutex // guards the closed field; never held during I/O
	closed           bool         // once set, Acquire fails
	activeOperations sync.WaitGroup

	compactorMu      sync.Mutex // guards the fields below
	lastCommitAt     time.Time  // start time of the most recent commit
	compactorsPaused bool       // see PauseCompactorsIfIdle

	// firstCheckByTableID has the tables that OpenWithLazyCheck found. The map never changes.
	firstCheckByTableID map[uint64]*sync.Once
	failOnce            sync.Once // sets the fields below; see failOnBadTable
	withheldManifest    *os.File
	corruptionErr       atomic.Pointer[error]
}

// Open opens the database. It waits briefly for the directory lock (see LockDir), and blocks while
// the disk is full. onError is called at most once, with the first error that Badger logs.
func Open(opts badger.Options, log *slog.Logger, onError func(error)) (*DB, error) {
	d := &DB{log: &logger{log: log, dir: opts.Dir, onError: onError}}
	d.log.onUnreadableTable = func(path string, problem error) {
		d.failOnce.Do(func() { d.markCorrupt(path, problem) })
	}
	defer d.log.warnIfWaitingForSpace()()
	var err error
	if d.DB, d.unlock, err = openWithDirLock(opts.WithLogger(d.log), badger.Open); err != nil {
		return nil, err
	}
	if err = d.logPreallocator.open(opts); err != nil {
		return nil, errors.Join(err, d.closeAndUnlock())
	}
	return d, nil
}

// openWithDirLock takes the directory lock, bypassing Badger's own locking, and opens the database.
// The caller must call unlock after closing the database.
//
// Badger's own locking is unsuitable because Badger releases the lock only by closing the file
// descriptor. A child process that is forked just before the close inherits the descriptor, and so
// holds the lock until the child calls exec. The database could not be reopened in the meantime.
func openWithDirLock(
	opts badger.Options, open func(badger.Options) (*badger.DB, error),
) (db *badger.DB, unlock func(), err error) {
	if err := os.MkdirAll(opts.Dir, 0o700); err != nil {
		return nil, nil, err
	}
	release, err := LockDir(opts.Dir)
	if err != nil {
		return nil, nil, err
	}
	defer func() {
		if unlock == nil { // the call to open failed or panicked
			release()
		}
	}()
	if db, err = open(opts.WithBypassLockGuard(true)); err != nil {
		return nil, nil, err
	}
	return db, release, nil
}

func (d *DB) closeAndUnlock() error {
	defer d.unlock()
	d.returnManifestFile()
	return d.DB.Close()
}

// Err returns the first error that Badger has logged. After such an error, data in Badger's memory
// may be missing from the disk.
func (d *DB) Err() error { return d.log.err() }

// Acquire prevents the database from being closed until Release is called. Readers need this
// guarantee, because reading while Badger closes causes a segmentation fault. Acquire returns
// message.ErrClosed once Close has been called.
func (d *DB) Acquire() error {
	d.closeMu.RLock()
	defer d.closeMu.RUnlock()
	if d.closed {
		return message.ErrClosed
	}
	d.activeOperations.Add(1)
	return nil
}

// Release must be called exactly once for each successful Acquire.
func (d *DB) Release() { d.activeOperations.Done() }

// Read calls read with a read-only transaction that sees all earlier commits. Badger opens a
// transaction only after the commit in progress has finished, and that commit may never finish if
// the disk hangs. If cancel is closed during that wait, Read returns message.ErrDiskStalled.
// CorruptionErr takes precedence over the result of read.
func (d *DB) Read(cancel <-chan struct{}, read func(*badger.Txn) error) error {
	if err := d.Acquire(); err != nil {
		return err
	}
	openedTxn := make(chan *badger.Txn, 1)
	go func() { openedTxn <- d.NewTransaction(false) }()
	select {
	case txn := <-openedTxn:
		defer d.Release()
		defer txn.Discard()
		err := read(txn)
		return cmp.Or(d.CorruptionErr(), err)
	case <-cancel:
		go func() {
			(<-openedTxn).Discard()
			d.Release()
		}()
		return message.ErrDiskStalled
	}
}

// ErrUnflushedOnClose means that Close has given up waiting for the disk. No data is lost.
var ErrUnflushedOnClose = errors.New("disk is full or failing: unflushed data remains in " +
	"Badger's log file and will be recovered at the next start")

// closeTimeout is how long Close waits while the disk is full or failing.
const closeTimeout = 5 * time.Second

// Close waits until every Acquire has been released and then closes the database. If the final
// flush fails or the directory is gone, Badger retries forever. In that case Close returns an error
// after closeTimeout, while Badger keeps trying to close the database in the background.
func (d *DB) Close() error {
	d.closeMu.Lock()
	alreadyClosed := d.closed
	d.closed = true
	d.closeMu.Unlock()
	d.activeOperations.Wait()
	if alreadyClosed {
		return nil
	}
	d.logPreallocator.close()
	closeResult := make(chan error, 1)
	go func() { closeResult <- d.closeAndUnlock() }()
	ticker := time.NewTicker(closeTimeout / 10)
	defer ticker.Stop()
	for lastHealthyAt := time.Now(); ; {
		select {
		case err := <-closeResult:
			return err
		case <-ticker.C:
			if !WaitingForDiskSpace() && d.Err() == nil {
				lastHealthyAt = time.Now()
			} else if time.Since(lastHealthyAt) > closeTimeout {
				return ErrUnflushedOnClose
			}
		}
	}
}

// TryPrepareCommit reports whether a commit may start; false means that the disk is full. The
// committing goroutine must call TryPrepareCommit before each commit and Sync after each commit. A
// single commit must not fill more than one memtable.
func (d *DB) TryPrepareCommit() bool {
	d.resumeCompactors()
	return d.logPreallocator.ensureNextLogFile()
}

// Sync makes all committed data durable. After an error, it is unknown which commits are durable.
func (d *DB) Sync() error {
	if err := d.Err(); err != nil {
		return err
	}
	return d.logPreallocator.sync()
}

// compactorIdleTimeout is how much time must pass without a commit before Badger's compactors may
// be paused.
const compactorIdleTimeout = 2 * time.Second

//go:linkname stopCompactions github.com/dgraph-io/badger/v4.(*DB).stopCompactions
func stopCompactions(db *badger.DB)

//go:linkname startCompactions github.com/dgraph-io/badger/v4.(*DB).startCompactions
func startCompactions(db *badger.DB)

func (d *DB) resumeCompactors() {
	d.compactorMu.Lock()
	defer d.compactorMu.Unlock()
	d.lastCommitAt = time.Now()
	if d.compactorsPaused {
		startCompactions(d.DB)
		d.compactorsPaused = false
	}
}

// PauseCompactorsIfIdle stops Badger's compactors if nothing was committed for compactorIdleTimeout
// and no level needs compaction. It reports whether the compactors are paused. The next commit
// resumes the compactors.
//
// While they run, the compactors poll for work twenty times a second. That polling would account
// for most of an idle node's CPU use. The compactors are stopped and started with the same
// functions that Badger uses internally.
//
// PauseCompactorsIfIdle must not be called concurrently with itself or with Flatten.
func (d *DB) PauseCompactorsIfIdle() (paused bool) {
	d.compactorMu.Lock()
	lastCommit, paused := d.lastCommitAt, d.compactorsPaused
	d.compactorMu.Unlock()
	if paused || time.Since(lastCommit) < compactorIdleTimeout {
		return paused
	}
	for _, level := range d.Levels() {
		if level.Score >= 1 {
			return false
		}
	}
	// Lock compactorMu only after stopCompactions has returned. stopCompactions waits for any
	// running compaction, and holding the mutex during that wait would block commits.
	stopCompactions(d.DB)
	d.compactorMu.Lock()
	defer d.compactorMu.Unlock()
	// False if a commit started while compactorMu was unlocked.
	d.compactorsPaused = d.lastCommitAt == lastCommit
	if !d.compactorsPaused {
		startCompactions(d.DB)
	}
	return d.compactorsPaused
}

// Flatten compacts all tables into one level.
//
// It first resumes the compactors if they are paused. Badger's own Flatten always leaves the
// compactors running. If they were still marked as paused, the next commit would start a second set
// of compactors, and the first set would leak.
func (d *DB) Flatten() error {
	d.resumeCompactors()
	return d.DB.Flatten(1)
}

// errFlattenStopped is the panic value with which FlattenUntil leaves Badger's Flatten.
var errFlattenStopped = errors.New("flatten stopped")

// FlattenUntil is like Flatten, but calls shouldStop before each compaction of a few tables, and
// returns early once the result is true. finished reports whether all tables are in one level.
//
// Flattening a large database takes minutes, which would delay a shutdown. Badger offers no way to
// cancel Flatten, and exports no smaller unit of compaction. The only code of ours that Flatten
// calls is the logger, so logger.Infof panics and FlattenUntil recovers. The panic is safe because:
//   - Flatten logs that message on the caller's goroutine, and no other function logs it.
//   - At that point, Flatten holds no lock and has waited for the previous compaction.
//   - Flatten restarts Badger's compactors in a deferred call.
//
// Check these conditions when you upgrade Badger; TestFlattenUntilLeavesBadgerWorking helps.
// FlattenUntil must not be called concurrently with itself or with Flatten.
func (d *DB) FlattenUntil(shouldStop func() bool) (finished bool, err error) {
	d.log.shouldStopFlatten.Store(&shouldStop)
	defer func() {
		d.log.shouldStopFlatten.Store(nil)
		if v := recover(); v != nil && v != errFlattenStopped {
			panic(v)
		}
	}()
	err = d.Flatten()
	return err == nil, err
}

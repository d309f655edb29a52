package badgerfile

import (
	"errors"
	"log/slog"
	"os"
	"sync"
	"time"
	_ "unsafe" // for go:linkname

	"github.com/dgraph-io/badger/v4"

	"forebay/wal/message"
)

// DB is an open database.
type DB struct {
	*badger.DB
	unlock  func() // releases the directory lock, once Badger has closed
	log     *logger
	journal journal // used only by the goroutine that commits

	closeMu sync.RWMutex // guards closed; never held over I/O
	closed  bool         // Acquire fails from now on
	refs    sync.WaitGroup

	compactorMu      sync.Mutex // guards what follows
	lastCommit       time.Time  // when a commit last began
	compactorsPaused bool       // the compactors have stopped, see Rest
}

// Open waits for the lock, as Lock does, and for disk space. failed is called once, when Badger
// reports its first error.
func Open(opts badger.Options, log *slog.Logger, onError func(error)) (*DB, error) {
	d := &DB{log: &logger{log: log, dir: opts.Dir, onError: onError}}
	defer d.log.warnIfWaitingForSpace()()
	var err error
	if d.DB, d.unlock, err = openWithDirLock(opts.WithLogger(d.log), badger.Open); err != nil {
		return nil, err
	}
	if err = d.journal.open(opts); err != nil {
		return nil, errors.Join(err, d.closeAndUnlock())
	}
	return d, nil
}

// openWithDirLock takes the directory lock in place of Badger, and opens the database. The caller calls
// unlock after closing the database.
//
// Badger releases its own lock only by closing the file. A child process that was forked just
// before would keep that lock until its exec, and the database could not be reopened meanwhile.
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
		if unlock == nil { // Badger has failed or panicked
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
	return d.DB.Close()
}

// Err returns the first error that Badger has reported. After one, what it has in memory may not be
// on disk.
func (d *DB) Err() error { return d.log.err() }

// Acquire keeps the database open until Release, as a read during a close is a segmentation fault.
func (d *DB) Acquire() error {
	d.closeMu.RLock()
	defer d.closeMu.RUnlock()
	if d.closed {
		return message.ErrClosed
	}
	d.refs.Add(1)
	return nil
}

// Release is called once for each Acquire.
func (d *DB) Release() { d.refs.Done() }

// Read calls read with a transaction that sees everything committed before. Badger opens one only
// between two commits, and a commit may not end while the disk hangs. If over is closed meanwhile,
// Read returns message.ErrDiskStalled.
func (d *DB) Read(cancel <-chan struct{}, read func(*badger.Txn) error) error {
	if err := d.Acquire(); err != nil {
		return err
	}
	opened := make(chan *badger.Txn, 1)
	go func() { opened <- d.NewTransaction(false) }()
	select {
	case txn := <-opened:
		defer d.Release()
		defer txn.Discard()
		return read(txn)
	case <-cancel:
		go func() {
			(<-opened).Discard()
			d.Release()
		}()
		return message.ErrDiskStalled
	}
}

var errLeftOpen = errors.New("the disk is full or fails: " +
	"what the database has in memory stays in its log file, and is read at the next start")

const closeTimeout = 5 * time.Second // how long Close waits for a disk that takes nothing

// Close waits for all who use the database, and closes it. If the disk refuses its last flush, or
// the directory is gone, Badger tries again for ever. Close then returns an error, and the database
// closes once it can.
func (d *DB) Close() error {
	d.closeMu.Lock()
	alreadyClosed := d.closed
	d.closed = true
	d.closeMu.Unlock()
	d.refs.Wait()
	if alreadyClosed {
		return nil
	}
	d.journal.close()
	closeResult := make(chan error, 1)
	go func() { closeResult <- d.closeAndUnlock() }()
	ticker := time.NewTicker(closeTimeout / 10)
	defer ticker.Stop()
	for lastHealthy := time.Now(); ; {
		select {
		case err := <-closeResult:
			return err
		case <-ticker.C:
			if !WaitingForSpace() && d.Err() == nil {
				lastHealthy = time.Now()
			} else if time.Since(lastHealthy) > closeTimeout {
				return errLeftOpen
			}
		}
	}
}

// PrepareCommit reports whether a commit may begin; if not, the disk is full. The goroutine that commits
// calls it before each commit, and Sync after it. A commit fills one memtable at most.
func (d *DB) PrepareCommit() bool {
	d.resumeCompactors()
	return d.journal.ensureNextFile()
}

// Sync makes durable what was committed. After an error it is not known what is durable.
func (d *DB) Sync() error {
	if err := d.Err(); err != nil {
		return err
	}
	return d.journal.sync()
}

const compactorIdleTimeout = 2 * time.Second // how long after the last commit a database rests

//go:linkname stopCompactions github.com/dgraph-io/badger/v4.(*DB).stopCompactions
func stopCompactions(db *badger.DB)

//go:linkname startCompactions github.com/dgraph-io/badger/v4.(*DB).startCompactions
func startCompactions(db *badger.DB)

func (d *DB) resumeCompactors() {
	d.compactorMu.Lock()
	defer d.compactorMu.Unlock()
	d.lastCommit = time.Now()
	if d.compactorsPaused {
		startCompactions(d.DB)
		d.compactorsPaused = false
	}
}

// PauseCompactorsIfIdle stops the compactors if nothing has been committed for a while and they have nothing left to
// do. Looking for work twenty times a second was most of what an idle appliance did. Badger itself
// stops them in the same way for a while. Rest must not be called during Flatten, nor twice at
// once.
func (d *DB) PauseCompactorsIfIdle() (paused bool) {
	d.compactorMu.Lock()
	lastCommit, paused := d.lastCommit, d.compactorsPaused
	d.compactorMu.Unlock()
	if paused || time.Since(lastCommit) < compactorIdleTimeout {
		return paused
	}
	for _, level := range d.Levels() {
		if level.Score >= 1 {
			return false
		}
	}
	stopCompactions(d.DB) // waits for one that is still at work; commits must not wait with it
	d.compactorMu.Lock()
	defer d.compactorMu.Unlock()
	d.compactorsPaused = d.lastCommit == lastCommit // otherwise a commit has begun meanwhile
	if !d.compactorsPaused {
		startCompactions(d.DB)
	}
	return d.compactorsPaused
}

// Flatten merges all tables. Badger stops its compactors for that and starts them again. So they
// must not rest before: the next commit would start others beside them, which nobody stops.
func (d *DB) Flatten() error {
	d.resumeCompactors()
	return d.DB.Flatten(1)
}

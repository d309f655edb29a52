package badgerfile

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"
	_ "unsafe" // for go:linkname

	"github.com/dgraph-io/badger/v4"
	"github.com/dgraph-io/ristretto/v2/z"
	"golang.org/x/sys/unix"

	"forebay/wal/disk"
)

// journal looks after the log files of a database's memtables, for the goroutine that commits. It
// syncs what was committed, and makes room for the next file before a commit begins. The database
// is opened without SyncWrites: otherwise Badger would sync a second file at each commit, which is
// always empty, and take about half as long again.
//
// When its memtable is full, Badger continues in a new file. It makes that file during a commit,
// with its readers locked out, and does not survive a failure. So we make the file before: an empty
// one, which Badger takes for new, with blocks beyond its end. Another such file is the ballast. If
// the process is killed, RemoveEmptyLogFiles removes both at the next start, which so has space, even
// on a disk that others have filled. After a Close, ReserveBallast lays ballast for that.
type journal struct {
	dir            string
	memTableSize   int64
	current        *os.File // the file that Badger writes
	next           *os.File // the one that it takes next; nil means there was no room yet
	syncGuard      *disk.SyncGuard
	preallocateErr error // why next could not be made, if not because the disk is full
}

// open is called once Badger has opened the database.
func (j *journal) open(opts badger.Options) error {
	j.dir, j.memTableSize = opts.Dir, opts.MemTableSize
	_, path, err := newestLogFile(j.dir)
	if err == nil {
		err = z.SyncDir(j.dir) // Badger has made the file, but does not sync its name
	}
	if err != nil {
		return err
	}
	if j.syncGuard, err = disk.OpenSyncGuard(filepath.Join(j.dir, badger.ManifestFilename)); err != nil {
		return err
	}
	if j.current, err = os.OpenFile(path, os.O_RDWR, 0); err != nil {
		return errors.Join(err, j.syncGuard.Close())
	}
	return nil
}

func (j *journal) ensureNextFile() bool {
	if j.next != nil {
		return true
	}
	number, _, err := newestLogFile(j.dir)
	if err == nil {
		err = j.preallocateNextFile(filepath.Join(j.dir, fmt.Sprintf("%05d.mem", number+1)))
	}
	if err != nil && !isDiskFull(err) {
		j.preallocateErr = err // sync returns it
	}
	return !isDiskFull(err)
}

// preallocateNextFile makes the next file, and reserves room in the manifest for the names of its tables: half a
// change would make the manifest unreadable.
func (j *journal) preallocateNextFile(path string) error {
	const manifestReserveBytes = 64 << 10 // bytes, for some thousand
	manifest, err := os.OpenFile(filepath.Join(j.dir, badger.ManifestFilename), os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	defer manifest.Close()
	if err := preallocate(manifest, manifestReserveBytes); err != nil {
		return err
	}
	next, err := os.OpenFile(path, os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return err
	}
	if err := preallocate(next, nextFileMemTables*j.memTableSize); err != nil {
		return errors.Join(err, next.Close(), os.Remove(path))
	}
	j.next = next
	createBallast(j.dir, ballastMemTables*j.memTableSize)
	return nil
}

const (
	ballastFileName = "999999999.mem" // Badger never gets so far

	// Sizes in memtables:
	ballastMemTables  = 5 // with the next log file, what Badger may need to open
	nextFileMemTables = 2 // of the next log file: what Badger maps
)

// ReserveBallast reserves, after the database was closed, the space that a kill would leave for the
// next start.
func ReserveBallast(dir string, memTableSize int64) {
	unlock, err := LockDir(dir)
	if err != nil {
		return
	}
	defer unlock()
	createBallast(dir, (ballastMemTables+nextFileMemTables)*memTableSize)
}

// createBallast makes the ballast if there is room.
func createBallast(dir string, size int64) {
	path := filepath.Join(dir, ballastFileName)
	f, err := os.OpenFile(path, os.O_CREATE|os.O_EXCL|os.O_RDWR, 0o600)
	if err != nil { // it is there, as a rule
		return
	}
	defer f.Close()
	if preallocate(f, size) != nil {
		_ = os.Remove(path)
	}
}

// preallocate allocates blocks beyond the end of a file, if the file system can.
func preallocate(f *os.File, size int64) error {
	info, err := f.Stat()
	if err != nil {
		return err
	}
	if err = fallocate(int(f.Fd()), info.Size(), size); err == unix.EOPNOTSUPP {
		return nil
	}
	return err
}

func (j *journal) sync() error {
	if j.preallocateErr != nil {
		return fmt.Errorf("make the next log file: %w", j.preallocateErr)
	}
	if j.nextFileInUse() {
		_ = j.current.Close() // what is in it was synced before
		j.current, j.next = j.next, nil
	}
	if err := disk.SyncData(j.current); err != nil {
		return fmt.Errorf("sync %s: %w", j.current.Name(), err)
	}
	return j.syncGuard.Check() // fails if that success was false
}

// nextFileInUse reports whether Badger has begun to write the next file.
func (j *journal) nextFileInUse() bool {
	var st unix.Stat_t
	return j.next != nil && unix.Fstat(int(j.next.Fd()), &st) == nil && st.Size > 0
}

// close closes the files after the last commit.
func (j *journal) close() {
	_ = os.Remove(filepath.Join(j.dir, ballastFileName)) // the database may need the space to close
	if j.next != nil && !j.nextFileInUse() {
		_ = os.Remove(j.next.Name())
	}
	for _, f := range []*os.File{j.current, j.next} {
		if f != nil {
			_ = f.Close() // nothing was written through it
		}
	}
	_ = j.syncGuard.Close()
}

// newestLogFile finds the log file that Badger writes: it has the highest number.
func newestLogFile(dir string) (number int, path string, err error) {
	entries, err := os.ReadDir(dir)
	for _, e := range entries {
		var n int
		if _, err := fmt.Sscanf(e.Name(), "%d.mem", &n); err != nil || n <= number {
			continue
		}
		if info, err := e.Info(); err == nil && info.Size() > 0 {
			number, path = n, filepath.Join(dir, e.Name())
		}
	}
	return number, path, err
}

// Badger writes its files through memory: it makes a file without blocks, maps it, and writes to
// the mapping. If the disk has no block left then, that is no error, but ends the process (SIGBUS).
// To measure the free space before does not help, as another program may take it meanwhile. So a
// file gets its blocks before it is mapped, and the mapping waits for them. It must not fail: a
// compaction that can't make a table goes on without it (levels.go, subcompact), and the messages
// in it are gone.
//
// Its log files are also mapped so that a sync writes only the pages that have changed.
//
// Badger has no hook for either. But it maps through unix.Mmap, which calls a function in a
// variable. If a new version of either does not, TestAMappedFileHasItsBlocks fails.

const spacePollInterval = 50 * time.Millisecond // how often a full disk is asked again

// mapper has the layout of the type of this name in package unix.
type mapper struct {
	sync.Mutex
	_    map[*byte][]byte
	mmap func(addr, length uintptr, prot, flags, fd int, offset int64) (uintptr, error)
	_    func(addr uintptr, length uintptr) error
}

//go:linkname unixMapper golang.org/x/sys/unix.mapper
var unixMapper *mapper

// Before anything runs that may map a file: the variable has no lock.
func init() {
	mmap := unixMapper.mmap
	unixMapper.mmap = func(addr, length uintptr, prot, flags, fd int, offset int64) (uintptr, error) {
		if prot&unix.PROT_WRITE == 0 || flags&unix.MAP_SHARED == 0 || fd < 0 {
			return mmap(addr, length, prot, flags, fd, offset)
		}
		allocateBlocking(fd, offset, int64(length))
		addr, err := mmap(addr, length, prot, flags, fd, offset)
		name, _ := os.Readlink(fmt.Sprintf("/proc/self/fd/%d", fd))
		if err == nil && filepath.Ext(name) == ".mem" {
			disk.SmallPages(addr, length)
		}
		return addr, err
	}
}

var spaceWaiters atomic.Int32 // counts the mappings that wait for space, on any disk

// WaitingForSpace reports whether Badger waits for space on a full disk.
func WaitingForSpace() bool { return spaceWaiters.Load() > 0 }

// allocateBlocking returns once the file has its blocks, or if its file system can't allocate them ahead.
func allocateBlocking(fd int, offset, length int64) {
	err := fallocate(fd, offset, length)
	if !isDiskFull(err) {
		return
	}
	spaceWaiters.Add(1)
	defer spaceWaiters.Add(-1)
	for isDiskFull(err) {
		time.Sleep(spacePollInterval)
		err = fallocate(fd, offset, length)
	}
}

func fallocate(fd int, offset, length int64) error {
	for {
		if err := disk.Allocate(fd, offset, length); err != unix.EINTR {
			return err
		}
	}
}

// isDiskFull reports whether the error is that there is no space.
func isDiskFull(err error) bool { return errors.Is(err, unix.ENOSPC) || errors.Is(err, unix.EDQUOT) }

// FreeBytes returns what a process without privileges may still write on the file system of dir.
func FreeBytes(dir string) (int64, error) {
	var st unix.Statfs_t
	if err := unix.Statfs(dir, &st); err != nil {
		return 0, fmt.Errorf("measure the free space of %s: %w", dir, err)
	}
	return int64(st.Bavail) * int64(st.Bsize), nil
}

package badgerfile

import (
	"errors"
	"os"
	"time"

	"golang.org/x/sys/unix"
)

// ErrInUse means that a process has the database open.
var ErrInUse = errors.New("in use by another process; stop the appliance first")

// lockTimeout is how long a lock is waited for: the process that holds it may be exiting, or may
// only be checking whether the directory is in use.
const lockTimeout = 250 * time.Millisecond

// LockDir takes the lock on the directory of an open database. Badger's own tools take the same lock.
// The error wraps ErrInUse if a process has it, fs.ErrNotExist if there is no directory.
func LockDir(dir string) (unlock func(), err error) {
	f, err := os.Open(dir)
	if err != nil {
		return nil, err
	}
	deadline := time.Now().Add(lockTimeout)
	for {
		err = unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB)
		if !errors.Is(err, unix.EWOULDBLOCK) || time.Now().After(deadline) {
			break
		}
		time.Sleep(lockTimeout / 50) // flock has no time limit
	}
	if errors.Is(err, unix.EWOULDBLOCK) {
		err = ErrInUse
	}
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	// Unlocked, and not only closed: a child would go on holding it.
	return func() {
		_ = unix.Flock(int(f.Fd()), unix.LOCK_UN)
		f.Close()
	}, nil
}

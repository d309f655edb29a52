package badgerfile

import (
	"errors"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/dgraph-io/badger/v4"
	"golang.org/x/sys/unix"
)

// TestLockDirIsExclusiveAndWaitsBriefly checks that LockDir times out on a directory that is
// already locked, unless the lock is released within lockTimeout.
func TestLockDirIsExclusiveAndWaitsBriefly(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		unlock, err := LockDir(dir)
		if err != nil {
			t.Fatal(err)
		}
		start := time.Now()
		if _, err := LockDir(dir); !errors.Is(err, ErrInUse) || time.Since(start) != lockTimeout+lockTimeout/50 {
			t.Fatalf("second LockDir: got %v after %v, want ErrInUse after the timeout", err, time.Since(start))
		}
		time.AfterFunc(lockTimeout/10, unlock)
		unlock, err = LockDir(dir)
		if err != nil {
			t.Fatalf("LockDir did not wait for the lock to be released: %v", err)
		}
		unlock()
	})
}

// TestCloseReleasesLockDespiteInheritedDescriptor duplicates the lock's file descriptor, as a fork
// does. Close must still release the lock.
func TestCloseReleasesLockDespiteInheritedDescriptor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		o := badger.DefaultOptions(dir).WithMemTableSize(1 << 20).WithValueThreshold(64 << 10).
			WithValueLogFileSize(1 << 20)
		db, err := Open(o, slog.New(slog.DiscardHandler), func(error) {})
		if err != nil {
			t.Fatal(err)
		}
		if _, err := LockDir(dir); !errors.Is(err, ErrInUse) {
			t.Errorf("lock an open database: %v, want ErrInUse", err)
		}
		holdDuplicateDescriptors(t, dir)
		if err := db.Close(); err != nil {
			t.Fatal(err)
		}
		unlock, err := LockDir(dir)
		if err != nil {
			t.Fatalf("lock a closed database: %v", err)
		}
		unlock()
	})
}

// holdDuplicateDescriptors holds a duplicate of every open descriptor of path until the test ends.
func holdDuplicateDescriptors(t *testing.T, path string) {
	t.Helper()
	var want, got unix.Stat_t
	if err := unix.Stat(path, &want); err != nil {
		t.Fatal(err)
	}
	var found []int
	for fd := range 1024 {
		if unix.Fstat(fd, &got) == nil && got.Dev == want.Dev && got.Ino == want.Ino {
			found = append(found, fd)
		}
	}
	if len(found) == 0 {
		t.Fatalf("%s is not open", path)
	}
	for _, fd := range found {
		duplicate, err := unix.Dup(fd)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = unix.Close(duplicate) })
	}
}

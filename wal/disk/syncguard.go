package disk

import (
	"errors"
	"fmt"
	"os"

	"golang.org/x/sys/unix"
)

// SyncGuard holds a file of the file system in question open. It is safe for concurrent use until
// Close.
type SyncGuard struct{ file *os.File }

// OpenSyncGuard takes any regular file that is not empty and may be written. Nothing in it changes.
func OpenSyncGuard(path string) (*SyncGuard, error) {
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		return nil, fmt.Errorf("open a guard of syncs: %w", err)
	}
	return &SyncGuard{f}, nil
}

// Check returns an error if the file system no longer takes writes. Then the sync before it does
// not count as done. A check costs microseconds, and waits only where the journal does.
func (g *SyncGuard) Check() error {
	// A write of no bytes changes nothing. A file system that was shut down refuses it. One whose
	// journal is aborted does so since Linux 6.14; before that, it becomes read-only.
	_, err := unix.Pwrite(int(g.file.Fd()), nil, 0)
	readOnly := false
	if err == nil {
		readOnly, err = ReadOnly(g.file)
	}
	if readOnly {
		err = unix.EROFS
	}
	if err == nil {
		err = g.probeJournal()
	}
	if err != nil {
		return fmt.Errorf("the file system of %s has failed, "+
			"and a sync that it reported as done may not be: %w", g.file.Name(), err)
	}
	return nil
}

// probeJournal starts a change of the file system's journal, which fails as soon as the journal is
// aborted, before anything else shows it. It allocates space that the file has already, so it only
// changes the file's times.
func (g *SyncGuard) probeJournal() error {
	err := Allocate(int(g.file.Fd()), 0, 1)
	if errors.Is(err, unix.EROFS) || errors.Is(err, unix.EIO) {
		return err
	}
	return nil // another file system, or a full one
}

func (g *SyncGuard) Close() error { return g.file.Close() }

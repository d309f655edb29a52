package disk

import (
	"errors"
	"fmt"
	"os"

	"golang.org/x/sys/unix"
)

// Guard holds a file of the file system in question open. It is safe for concurrent use until
// Close.
type Guard struct{ file *os.File }

// Open takes any regular file that is not empty and may be written. Nothing in it changes.
func Open(path string) (*Guard, error) {
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		return nil, fmt.Errorf("open a guard of syncs: %w", err)
	}
	return &Guard{f}, nil
}

// Check returns an error if the file system no longer takes writes. Then the sync before it does
// not count as done. A check costs microseconds, and waits only where the journal does.
func (w *Guard) Check() error {
	// A write of no bytes changes nothing. A file system that was shut down refuses it. One whose
	// journal is aborted does so since Linux 6.14; before that, it becomes read-only.
	_, err := unix.Pwrite(int(w.file.Fd()), nil, 0)
	readOnly := false
	if err == nil {
		readOnly, err = ReadOnly(w.file)
	}
	if readOnly {
		err = unix.EROFS
	}
	if err == nil {
		err = w.startChange()
	}
	if err != nil {
		return fmt.Errorf("the file system of %s has failed, "+
			"and a sync that it reported as done may not be: %w", w.file.Name(), err)
	}
	return nil
}

// startChange starts a change of the file system's journal, which fails as soon as the journal is
// aborted, before anything else shows it. It allocates space that the file has already, so it only
// changes the file's times.
func (w *Guard) startChange() error {
	err := Allocate(int(w.file.Fd()), 0, 1)
	if errors.Is(err, unix.EROFS) || errors.Is(err, unix.EIO) {
		return err
	}
	return nil // another file system, or a full one
}

func (w *Guard) Close() error { return w.file.Close() }

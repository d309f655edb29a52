package disk

import (
	"errors"
	"os"

	"golang.org/x/sys/unix"
)

func Allocate(int, int64, int64) error { return unix.EOPNOTSUPP }
func PunchHole(*os.File, int64, int64) {}
func SmallPages(uintptr, uintptr)      {}
func SyncData(f *os.File) error        { return f.Sync() }
func ReadOnly(*os.File) (bool, error)  { return false, nil }

// Exchange leaves a moment in which there is no directory by the name b.
func Exchange(a, b string) error {
	aside := b + ".aside"
	return errors.Join(os.Rename(b, aside), os.Rename(a, b), os.Rename(aside, a))
}

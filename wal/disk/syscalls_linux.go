package disk

import (
	"os"

	"golang.org/x/sys/unix"
)

// Allocate gives a file blocks without changing its size. It returns the system's own error.
func Allocate(fd int, offset, length int64) error {
	return unix.Fallocate(fd, unix.FALLOC_FL_KEEP_SIZE, offset, length)
}

// PunchHole frees the blocks of a part of a file.
func PunchHole(f *os.File, offset, length int64) {
	const mode = unix.FALLOC_FL_PUNCH_HOLE | unix.FALLOC_FL_KEEP_SIZE
	_ = unix.Fallocate(int(f.Fd()), mode, offset, length)
}

// SmallPages has the kernel cache a mapped file page by page. Otherwise it may read ahead into
// large folios, and a sync writes all of a folio in which a byte has changed: with ext4 on Linux
// 6.18, we saw 484 KiB written for 25.
func SmallPages(addr, length uintptr) {
	_, _, _ = unix.Syscall(unix.SYS_MADVISE, addr, length, unix.MADV_RANDOM)
}

// SyncData makes durable what was written to a file, but not the file's times.
func SyncData(f *os.File) error { return unix.Fdatasync(int(f.Fd())) }

// ReadOnly reports whether the file system of a file takes no changes.
func ReadOnly(f *os.File) (bool, error) {
	var st unix.Statfs_t
	err := unix.Fstatfs(int(f.Fd()), &st)
	return st.Flags&unix.ST_RDONLY != 0, err
}

// Exchange exchanges two directories. At every moment, there is one by each name.
func Exchange(a, b string) error {
	return unix.Renameat2(unix.AT_FDCWD, a, unix.AT_FDCWD, b, unix.RENAME_EXCHANGE)
}

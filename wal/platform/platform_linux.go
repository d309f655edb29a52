// Package platform has the system calls that the appliance needs on Linux, and simple substitutes
// for a developer's Mac. There the appliance can be tried, but does not keep its promises when a
// disk is full or fails.
package platform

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

// HugePages asks for huge pages for this memory. Not every kernel has them.
func HugePages(memory []byte) { _ = unix.Madvise(memory, unix.MADV_HUGEPAGE) }

// Memory returns the memory of the machine in bytes.
func Memory() (uint64, error) {
	var info unix.Sysinfo_t
	err := unix.Sysinfo(&info)
	return info.Totalram * uint64(info.Unit), err
}

// PeerUser returns the user at the other end of a Unix socket.
func PeerUser(fd int) (uint32, error) {
	cred, err := unix.GetsockoptUcred(fd, unix.SOL_SOCKET, unix.SO_PEERCRED)
	if err != nil {
		return 0, err
	}
	return cred.Uid, nil
}

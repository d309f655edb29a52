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

	"golang.org/x/sys/unix"

	"forebay/wal/disk"
)

// diskSpacePollInterval is how often a full disk is checked for free space.
const diskSpacePollInterval = 50 * time.Millisecond

// unixMmapperLayout has the same memory layout as the unexported struct that implements unix.Mmap.
type unixMmapperLayout struct {
	sync.Mutex
	_    map[*byte][]byte
	mmap func(addr, length uintptr, prot, flags, fd int, offset int64) (uintptr, error)
	_    func(addr uintptr, length uintptr) error
}

//go:linkname unixMmapRegistry golang.org/x/sys/unix.mapper
var unixMmapRegistry *unixMmapperLayout

// init hooks unix.Mmap so that every writable file mapping is preallocated first. The hook is
// installed here, before anything can map a file, because the function variable has no lock.
//
// Badger creates sparse files, maps them and writes to the mapping. If the disk is full at that
// point, the write kills the process with SIGBUS instead of returning an error. Checking free space
// beforehand does not help, because another program can use it up in between. The hook therefore
// allocates the file's space before mapping it, and waits until that succeeds. It must not return
// an error: an unpatched compaction that cannot create a table continues without it (subcompact in
// Badger's levels.go), and the messages in that table are lost.
//
// The hook also maps log files with small pages, so that a sync writes only the pages that changed.
//
// Badger has no extension point for either purpose, but it calls unix.Mmap, which calls through a
// function variable. TestMappedFilesArePreallocated fails if a new version of either module changes
// that.
func init() {
	mmap := unixMmapRegistry.mmap
	unixMmapRegistry.mmap = func(
		addr, length uintptr, prot, flags, fd int, offset int64,
	) (uintptr, error) {
		if prot&unix.PROT_WRITE == 0 || flags&unix.MAP_SHARED == 0 || fd < 0 {
			return mmap(addr, length, prot, flags, fd, offset)
		}
		preallocateWithRetry(fd, offset, int64(length))
		addr, err := mmap(addr, length, prot, flags, fd, offset)
		name, _ := os.Readlink(fmt.Sprintf("/proc/self/fd/%d", fd))
		if err == nil && filepath.Ext(name) == ".mem" {
			disk.DisableLargeFolios(addr, length)
		}
		return addr, err
	}
}

var diskSpaceWaiterCount atomic.Int32 // number of mmap calls waiting for free space, on any disk

// WaitingForDiskSpace reports whether any Badger database in this process is blocked on a full
// disk.
func WaitingForDiskSpace() bool { return diskSpaceWaiterCount.Load() > 0 }

// preallocateWithRetry preallocates a range of a file, retrying for as long as the disk is full.
// Other errors, such as missing support for fallocate, are ignored.
func preallocateWithRetry(fd int, offset, length int64) {
	err := fallocate(fd, offset, length)
	if !isDiskFull(err) {
		return
	}
	diskSpaceWaiterCount.Add(1)
	defer diskSpaceWaiterCount.Add(-1)
	for isDiskFull(err) {
		time.Sleep(diskSpacePollInterval)
		err = fallocate(fd, offset, length)
	}
}

// SkipPreallocation makes this process behave as on a file system without fallocate. Only tests
// set it, before they open a database.
var SkipPreallocation bool

func fallocate(fd int, offset, length int64) error {
	if SkipPreallocation {
		return unix.EOPNOTSUPP
	}
	for {
		if err := disk.PreallocateRange(fd, offset, length); err != unix.EINTR {
			return err
		}
	}
}

// isDiskFull reports whether err means that the disk is full or a disk quota is exceeded.
func isDiskFull(err error) bool {
	return errors.Is(err, unix.ENOSPC) || errors.Is(err, unix.EDQUOT)
}

// minFreeInodes is enough inodes for the files that Badger creates in a flush and a compaction.
const minFreeInodes = 32

// OutOfInodes reports whether the file system of dir has so few free inodes that Badger may fail to
// create its files. It returns false if the file system has no limit on inodes, or on error.
func OutOfInodes(dir string) bool {
	var st unix.Statfs_t
	return unix.Statfs(dir, &st) == nil && st.Files > 0 && st.Ffree < minFreeInodes
}

// OutOfInodesText describes the condition that OutOfInodes detects, and what to do about it.
const OutOfInodesText = "the file system has run out of inodes: check it with `df -i`, and " +
	"delete files that are not needed"

// FreeBytes returns the space available to unprivileged processes on the file system of dir.
func FreeBytes(dir string) (int64, error) {
	var st unix.Statfs_t
	if err := unix.Statfs(dir, &st); err != nil {
		return 0, fmt.Errorf("get free space of %s: %w", dir, err)
	}
	return int64(st.Bavail) * int64(st.Bsize), nil
}

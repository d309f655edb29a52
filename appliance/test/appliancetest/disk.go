package appliancetest

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"forebay/appliance/test/testenv"
)

// TempDirOnDisk returns a directory on a real disk and removes it when the test ends. Other
// temporary directories may be on tmpfs, where files count toward the memory usage of the process.
func TempDirOnDisk(tb testing.TB) string {
	tb.Helper()
	dir, err := os.MkdirTemp("/var/tmp", "forebay-")
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(func() { os.RemoveAll(dir) })
	return dir
}

// DiskImage is a small journaled ext4 file system in an image file. A test can fill it up or
// simulate a power failure on it. It requires root.
type DiskImage struct {
	Path string // mount point

	tb        testing.TB
	imagePath string
	mounted   bool
}

// NewDiskImage creates and mounts a disk of mib MiB, and unmounts it when the test ends. Every
// process that uses the disk must have exited by then. mkfsOptions are passed to mkfs.ext4.
func NewDiskImage(tb testing.TB, mib int, mkfsOptions ...string) *DiskImage {
	tb.Helper()
	testenv.RequireRoot(tb)
	dir := tb.TempDir()
	d := &DiskImage{tb: tb, imagePath: filepath.Join(dir, "image"), Path: filepath.Join(dir, "mnt")}
	if err := os.WriteFile(d.imagePath, nil, 0o600); err != nil {
		tb.Fatal(err)
	}
	if err := os.Truncate(d.imagePath, int64(mib)<<20); err != nil {
		tb.Fatal(err)
	}
	if err := os.Mkdir(d.Path, 0o700); err != nil {
		tb.Fatal(err)
	}
	d.runCommand("mkfs.ext4", append(mkfsOptions, "-q", "-F", "-m", "0", d.imagePath)...)
	d.mount()
	tb.Cleanup(d.unmount)
	return d
}

func (d *DiskImage) runCommand(name string, args ...string) (output string) {
	d.tb.Helper()
	cmd := exec.Command(name, args...)
	if cmd.Err != nil { // the program may be in /usr/sbin, which is not in every user's PATH
		cmd = exec.Command(filepath.Join("/usr/sbin", name), args...)
	}
	out, err := cmd.CombinedOutput()
	if err != nil {
		d.tb.Fatalf("%s %q: %v: %s (the packages e2fsprogs and mount are needed)", name, args, err, out)
	}
	return strings.TrimSpace(string(out))
}

func (d *DiskImage) mount() {
	d.tb.Helper()
	// Attach a new loop device each time: mount -o loop would reuse a device that is about to be
	// detached.
	device := d.runCommand("losetup", "--find", "--show", d.imagePath)
	d.runCommand("mount", device, d.Path)
	// The kernel defers the detach until the device is unmounted.
	d.runCommand("losetup", "--detach", device)
	d.mounted = true
}

func (d *DiskImage) unmount() {
	d.tb.Helper()
	if d.mounted {
		// Retry, because the disk may be busy for a moment. When another test starts a child
		// process, the child inherits this process's open files, including those on this disk. The
		// child keeps them open until it calls exec.
		Eventually(d.tb, 30*time.Second, "the disk can be unmounted",
			func() bool { return exec.Command("umount", d.Path).Run() == nil })
		d.mounted = false
	}
}

// CutPower simulates a power failure (EXT4_IOC_SHUTDOWN without a journal flush): unsynced data is
// lost, and every later write fails.
func (d *DiskImage) CutPower() {
	d.tb.Helper()
	const ext4ShutdownIoctl = 0x8004587d
	flags := uint32(2) // 2 is the kernel's EXT4_GOING_FLAGS_NOLOGFLUSH
	f, err := os.Open(d.Path)
	if err != nil {
		d.tb.Fatal(err)
	}
	defer f.Close()
	if _, _, errno := unix.Syscall(unix.SYS_IOCTL, f.Fd(), ext4ShutdownIoctl,
		uintptr(unsafe.Pointer(&flags))); errno != 0 {
		d.tb.Fatalf("cut the power of the disk: %v", errno)
	}
}

// AbortJournal aborts the journal, as ext4 does after a journal write fails. Nothing can be written
// to the journal afterward.
func (d *DiskImage) AbortJournal() {
	d.tb.Helper()
	d.runCommand("mount", "-o", "remount,abort", d.Path)
}

// Remount makes the disk usable again after CutPower or AbortJournal. No process may be using the
// disk during the call.
func (d *DiskImage) Remount() {
	d.tb.Helper()
	d.unmount()
	d.mount()
}

// Fill grows or shrinks a filler file until freeBytes bytes are free on the disk.
func (d *DiskImage) Fill(freeBytes int64) {
	d.tb.Helper()
	f, err := os.OpenFile(filepath.Join(d.Path, "filling"), os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		d.tb.Fatal(err)
	}
	defer f.Close()
	size, err := f.Seek(0, 2)
	if err != nil {
		d.tb.Fatal(err)
	}
	if shortfall := freeBytes - d.freeBytes(); shortfall > 0 && err == nil {
		size = max(size-shortfall, 0)
		err = f.Truncate(size)
	}
	for excessFreeBytes := d.freeBytes() - freeBytes; excessFreeBytes > 0 &&
		err == nil; excessFreeBytes = d.freeBytes() - freeBytes {
		if err = unix.Fallocate(int(f.Fd()), 0, size, max(excessFreeBytes, 1<<12)); err == nil {
			size += max(excessFreeBytes, 1<<12)
		}
	}
	if err != nil && err != unix.ENOSPC {
		d.tb.Fatalf("fill the disk: %v", err)
	}
}

func (d *DiskImage) freeBytes() int64 {
	var st unix.Statfs_t
	if err := unix.Statfs(d.Path, &st); err != nil {
		d.tb.Fatal(err)
	}
	return int64(st.Bavail) * st.Bsize
}

// RemoveFillerFile frees the space that Fill has allocated.
func (d *DiskImage) RemoveFillerFile() {
	d.tb.Helper()
	if err := os.Remove(filepath.Join(d.Path, "filling")); err != nil {
		d.tb.Fatal(err)
	}
}

// UseUpInodes creates empty files until the disk has no free inode. The returned function deletes
// the files.
func (d *DiskImage) UseUpInodes() (release func()) {
	d.tb.Helper()
	dir, err := os.MkdirTemp(d.Path, "inodes")
	for i := 0; err == nil; i++ {
		err = os.WriteFile(filepath.Join(dir, strconv.Itoa(i)), nil, 0o600)
	}
	if !errors.Is(err, unix.ENOSPC) {
		d.tb.Fatalf("use up the inodes: %v", err)
	}
	return func() {
		if err := os.RemoveAll(dir); err != nil {
			d.tb.Fatal(err)
		}
	}
}

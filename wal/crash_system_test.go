//go:build system

package wal

import (
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"unsafe"

	"golang.org/x/sys/unix"

	"forebay/appliance/test/testenv"
)

// loopDisk is a small journaled ext4 file system on a loop device.
type loopDisk struct {
	image, mountPoint string
	mounted           bool
}

func newLoopDisk(t *testing.T, mib int, options ...string) *loopDisk {
	t.Helper()
	testenv.RequireRoot(t)
	mkfs := testenv.RequireProgram(t, "mkfs.ext4")
	testenv.RequireProgram(t, "mount")
	dir := t.TempDir()
	d := &loopDisk{image: filepath.Join(dir, "image"), mountPoint: filepath.Join(dir, "mnt")}
	f, err := os.Create(d.image)
	if err != nil {
		t.Fatal(err)
	}
	if err := f.Truncate(int64(mib) << 20); err != nil {
		t.Fatal(err)
	}
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
	if err := os.Mkdir(d.mountPoint, 0o700); err != nil {
		t.Fatal(err)
	}
	runCommand(t, mkfs, append(options, "-q", "-F", "-m", "0", d.image)...)
	d.mount(t)
	t.Cleanup(func() { d.unmount(t) })
	return d
}

func (d *loopDisk) mount(t *testing.T) {
	t.Helper()
	runCommand(t, "mount", "-o", "loop", d.image, d.mountPoint)
	d.mounted = true
}

func (d *loopDisk) unmount(t *testing.T) {
	t.Helper()
	// Retry the unmount if it fails, because a forked child process may hold files open until it
	// calls exec.
	if d.mounted {
		eventually(t, "the disk is unmounted", func() bool { return exec.Command("umount", d.mountPoint).Run() == nil })
		d.mounted = false
	}
}

// simulatePowerFailure shuts the file system down so that all unsynced data is lost
// (EXT4_IOC_SHUTDOWN without flushing the journal).
func (d *loopDisk) simulatePowerFailure(t *testing.T) {
	t.Helper()
	const ext4ShutdownIoctl, noLogFlush = 0x8004587d, uint32(2)
	f, err := os.Open(d.mountPoint)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	shutdownFlag := noLogFlush
	if _, _, errno := unix.Syscall(unix.SYS_IOCTL, f.Fd(), ext4ShutdownIoctl,
		uintptr(unsafe.Pointer(&shutdownFlag))); errno != 0 {
		t.Fatalf("shut the file system down: %v", errno)
	}
}

func runCommand(t *testing.T, name string, args ...string) {
	t.Helper()
	if out, err := exec.Command(name, args...).CombinedOutput(); err != nil {
		t.Fatalf("%s %s: %v: %s", name, strings.Join(args, " "), err, out)
	}
}

// writeUntilPowerFailure lets a child process write the given number of messages to the disk d. It
// then simulates a power failure, kills the child, and remounts d.
func writeUntilPowerFailure(
	t *testing.T, d *loopDisk, events *childProcessEventLog, messages int, env ...string,
) Config {
	t.Helper()
	cfg := realTimeConfig(filepath.Join(d.mountPoint, "wal"), 1<<20)
	cmd := childCommand(t, "write", append(env, "DIR="+cfg.Dir, fmt.Sprint("FROM=", events.nextMessageNumber()))...)
	events.runChildUntil(t, cmd, messages, func() {
		// Kill the child process only after the simulated power failure. Until then, the child
		// keeps running and may still report successful syncs.
		d.simulatePowerFailure(t)
		_ = cmd.Process.Kill()
	})
	d.unmount(t)
	d.mount(t)
	return cfg
}

func TestPowerCutLosesNothing(t *testing.T) {
	t.Parallel()
	d := newLoopDisk(t, 192)
	rnd := rand.New(rand.NewPCG(testenv.Seed(t), 0))
	events := newChildEventLog()
	for range testenv.IterationCount(5, 20) {
		cfg := writeUntilPowerFailure(t, d, events, 100+rnd.IntN(3000))
		l := mustOpen(t, cfg)
		events.checkAgainstWAL(t, l, true)
		mustClose(t, l)
	}
	t.Logf("%d messages", events.nextMessageNumber())
}

// TestPowerCutWithoutSyncLosesMessages is the control for TestPowerCutLosesNothing. It shows that
// the simulated power failure does lose messages when syncs are disabled. The loss appears either
// as missing messages or as an error from Open. Open fails if the HIGHWATER file was updated before
// the power failure.
func TestPowerCutWithoutSyncLosesMessages(t *testing.T) {
	t.Parallel()
	d := newLoopDisk(t, 192)
	for range 5 {
		events := newChildEventLog()
		cfg := writeUntilPowerFailure(t, d, events, 3000, "UNSAFE=1", "KEEP=1")
		l, err := Open(cfg)
		lostCount := 0
		if err == nil {
			survivingIDs := map[string]bool{}
			for _, e := range dequeueAll(t, l) {
				survivingIDs[e.ID.String()] = true
			}
			for id := range events.messageNumberByAcceptedID {
				if !survivingIDs[id.String()] {
					lostCount++
				}
			}
			mustClose(t, l)
		} else {
			lostCount = len(events.messageNumberByAcceptedID) // Open failed, so count every accepted message as lost
		}
		t.Logf("%d accepted, %d lost, %v", len(events.messageNumberByAcceptedID), lostCount, err)
		if lostCount > 0 {
			return
		}
		if err := os.RemoveAll(cfg.Dir); err != nil {
			t.Fatal(err)
		}
	}
	t.Fatal("no message was lost in 5 power failures without syncs, so the harness cannot detect loss")
}

// TestNothingIsAcknowledgedAfterFailedSync uses strace to make a child process's fdatasync calls
// fail with EIO, after the first few calls have succeeded.
func TestNothingIsAcknowledgedAfterFailedSync(t *testing.T) {
	t.Parallel()
	strace := testenv.RequireProgram(t, "strace")
	for _, n := range []int{5, 12, 25, 60} {
		// Use t.TempDir rather than tempDir, which prefers tmpfs, so that syncs reach a real disk.
		cfg := realTimeConfig(filepath.Join(t.TempDir(), "wal"), 1<<20)
		events := newChildEventLog()
		childCmd := childCommand(t, "write", "DIR="+cfg.Dir, "FROM=0", "KEEP=1")
		cmd := exec.Command(strace, "-f", "-qq", "-e", "trace=fdatasync", "-e",
			fmt.Sprintf("inject=fdatasync:error=EIO:when=%d+", n), "-o", "/dev/null", childCmd.Path)
		cmd.Env = childCmd.Env
		cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
		events.runChildUntil(t, cmd, 100_000, func() {
			_ = syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL)
			t.Errorf("n = %d: the child accepted 100,000 messages without failing", n)
		})
		if !events.walFailed {
			t.Fatalf("n = %d: the WAL did not fail", n)
		}
		t.Logf("n = %d: %d messages accepted before the failure", n, len(events.messageNumberByAcceptedID))
		l := mustOpen(t, cfg)
		events.checkAgainstWAL(t, l, false)
		mustClose(t, l)
	}
}

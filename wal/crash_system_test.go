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

	"forebay/appliance/testenv"
)

// loopDisk is a small ext4 with a journal, in a file.
type loopDisk struct {
	image, at string
	mounted   bool
}

func newLoopDisk(t *testing.T, mib int, options ...string) *loopDisk {
	t.Helper()
	testenv.RequireRoot(t)
	mkfs := testenv.RequireProgram(t, "mkfs.ext4")
	testenv.RequireProgram(t, "mount")
	dir := t.TempDir()
	d := &loopDisk{image: filepath.Join(dir, "image"), at: filepath.Join(dir, "mnt")}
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
	if err := os.Mkdir(d.at, 0o700); err != nil {
		t.Fatal(err)
	}
	command(t, mkfs, append(options, "-q", "-F", "-m", "0", d.image)...)
	d.mount(t)
	t.Cleanup(func() { d.unmount(t) })
	return d
}

func (d *loopDisk) mount(t *testing.T) {
	t.Helper()
	command(t, "mount", "-o", "loop", d.image, d.at)
	d.mounted = true
}

func (d *loopDisk) unmount(t *testing.T) {
	t.Helper()
	if d.mounted { // a child of this process may hold it between its fork and its exec
		eventually(t, "the disk is free", func() bool { return exec.Command("umount", d.at).Run() == nil })
		d.mounted = false
	}
}

// powerCut stops the file system as a loss of power does: what was not synced is
// gone (EXT4_IOC_SHUTDOWN, without flushing the journal).
func (d *loopDisk) powerCut(t *testing.T) {
	t.Helper()
	const shutdown, noLogFlush = 0x8004587d, uint32(2)
	f, err := os.Open(d.at)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	how := noLogFlush
	if _, _, errno := unix.Syscall(unix.SYS_IOCTL, f.Fd(), shutdown, uintptr(unsafe.Pointer(&how))); errno != 0 {
		t.Fatalf("shut the file system down: %v", errno)
	}
}

func command(t *testing.T, name string, args ...string) {
	t.Helper()
	if out, err := exec.Command(name, args...).CombinedOutput(); err != nil {
		t.Fatalf("%s %s: %v: %s", name, strings.Join(args, " "), err, out)
	}
}

// cutPower lets a child write so many messages on a disk, cuts the power, kills the child, and
// mounts the disk again.
func cutPower(t *testing.T, d *loopDisk, account *told, messages int, env ...string) Config {
	t.Helper()
	cfg := realTimeConfig(filepath.Join(d.at, "wal"), 1<<20)
	cmd := child(t, "write", append(env, "DIR="+cfg.Dir, fmt.Sprint("FROM=", account.next()))...)
	account.writeUntil(t, cmd, messages, func() {
		// It goes on, and may tell what it can still sync.
		d.powerCut(t)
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
	account := newTold()
	for range testenv.Rounds(5, 20) {
		cfg := cutPower(t, d, account, 100+rnd.IntN(3000))
		l := openTest(t, cfg)
		account.check(t, l, true)
		closeTest(t, l)
	}
	t.Logf("%d messages", account.next())
}

// TestPowerCutWithoutSyncLosesMessages is the control run: the same cut must lose
// messages where nothing is synced, or the test above proves nothing. And the
// log must not start as if nothing had happened, if its high-water mark has risen.
func TestPowerCutWithoutSyncLosesMessages(t *testing.T) {
	t.Parallel()
	d := newLoopDisk(t, 192)
	for range 5 {
		account := newTold()
		cfg := cutPower(t, d, account, 3000, "UNSAFE=1", "KEEP=1")
		l, err := Open(cfg)
		lost := 0
		if err == nil {
			there := map[string]bool{}
			for _, e := range drain(t, l) {
				there[e.ID.String()] = true
			}
			for id := range account.accepted {
				if !there[id.String()] {
					lost++
				}
			}
			closeTest(t, l)
		} else {
			lost = len(account.accepted) // it says so
		}
		t.Logf("%d accepted, %d lost, %v", len(account.accepted), lost, err)
		if lost > 0 {
			return
		}
		if err := os.RemoveAll(cfg.Dir); err != nil {
			t.Fatal(err)
		}
	}
	t.Fatal("no message was lost in 5 power cuts without syncs: the harness does not bite")
}

// TestAFailedSyncAcknowledgesNothingAfterIt lets the n-th sync of a child fail
// with EIO, really, by strace.
func TestAFailedSyncAcknowledgesNothingAfterIt(t *testing.T) {
	t.Parallel()
	strace := testenv.RequireProgram(t, "strace")
	for _, n := range []int{5, 12, 25, 60} {
		cfg := realTimeConfig(filepath.Join(t.TempDir(), "wal"), 1<<20) // a file system that syncs
		account := newTold()
		self := child(t, "write", "DIR="+cfg.Dir, "FROM=0", "KEEP=1")
		cmd := exec.Command(strace, "-f", "-qq", "-e", "trace=fdatasync", "-e", fmt.Sprintf("inject=fdatasync:error=EIO:when=%d+", n), "-o", "/dev/null", self.Path)
		cmd.Env = self.Env
		cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
		account.writeUntil(t, cmd, 100_000, func() {
			_ = syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL)
			t.Errorf("n = %d: the child went on for 100,000 messages", n)
		})
		if !account.failed {
			t.Fatalf("n = %d: the log did not fail", n)
		}
		t.Logf("n = %d: %d accepted before", n, len(account.accepted))
		l := openTest(t, cfg)
		account.check(t, l, false)
		closeTest(t, l)
	}
}

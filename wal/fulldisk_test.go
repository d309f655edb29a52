package wal

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// thief is another program that takes every block of a disk that is free, as soon as
// it is free.
type thief struct {
	path string
	done sync.WaitGroup
	end  func() // it keeps what it has
}

func startThief(t *testing.T, at string) *thief {
	t.Helper()
	th := &thief{path: filepath.Join(at, "stolen")}
	stop := make(chan struct{})
	th.end = sync.OnceFunc(func() { close(stop); th.done.Wait() })
	t.Cleanup(th.end)
	f, err := os.Create(th.path)
	if err != nil {
		t.Fatal(err)
	}
	th.done.Go(func() {
		defer f.Close()
		for taken := int64(0); ; {
			for step := int64(1 << 20); step >= 4096; {
				err := unix.Fallocate(int(f.Fd()), 0, taken, step)
				if err == unix.EOPNOTSUPP {
					_, err = f.WriteAt(make([]byte, step), taken)
				}
				if err == nil {
					taken += step
				} else {
					step /= 2
				}
			}
			select {
			case <-stop:
				return
			case <-time.After(100 * time.Microsecond):
			}
		}
	})
	return th
}

// giveBack ends the thief and frees what it has.
func (th *thief) giveBack(t *testing.T) {
	t.Helper()
	th.end()
	if err := os.Remove(th.path); err != nil {
		t.Fatal(err)
	}
}

// fullDiskConfig is what childConfig makes of the directory.
func fullDiskConfig(d *loopDisk) Config {
	return Config{Dir: filepath.Join(d.at, "wal"), Node: 7, MemTable: 1 << 20}
}

// TestAFullDiskDoesNotKill: a process under load lives while another takes every block
// that is freed, refuses meanwhile, and accepts again when there is room. Then it is
// killed, and nothing that it accepted is lost.
func TestAFullDiskDoesNotKill(t *testing.T) {
	t.Parallel()
	d := newLoopDisk(t, 128)
	cfg := fullDiskConfig(d)
	account := newTold()
	for range max(crashRounds(t, 0)/10, 1) {
		cmd := child(t, "write", "DIR="+cfg.Dir, fmt.Sprint("FROM=", account.next()))
		account.writeUntil(t, cmd, 0, func() {
			for range 3 {
				taken, refused := account.taken.Load(), account.refused.Load()
				eventually(t, "messages are accepted", func() bool { return account.taken.Load() > taken+1500 }) // a memtable and more
				th := startThief(t, d.at)
				eventually(t, "messages are refused for want of space", func() bool { return account.refused.Load() > refused+1500 })
				th.giveBack(t)
			}
			_ = cmd.Process.Kill()
		})
		l := openTest(t, cfg)
		account.check(t, l, true)
		closeTest(t, l)
	}
	t.Logf("%d accepted, %d refused", account.taken.Load(), account.refused.Load())
}

// TestAFullDiskKillsWithoutAllocation is the control run: on a file system that can't
// allocate ahead the same must end the process, or the test above proves nothing.
func TestAFullDiskKillsWithoutAllocation(t *testing.T) {
	t.Parallel()
	d := newLoopDisk(t, 64, "-O", "^extent,^64bit")
	cmd := child(t, "write", "DIR="+fullDiskConfig(d).Dir, "FROM=0")
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	ready, ended := make(chan struct{}), make(chan struct{})
	account := newTold()
	go func() { defer close(ended); account.listen(stdout, ready) }()
	<-ready
	for deadline := time.Now().Add(30 * time.Second); time.Now().Before(deadline); {
		th := startThief(t, d.at)
		select {
		case <-ended:
			deadline = time.Now()
		case <-time.After(300 * time.Millisecond):
		}
		th.giveBack(t)
	}
	_ = cmd.Process.Kill()
	<-ended
	if err := cmd.Wait(); !bytes.Contains(stderr.Bytes(), []byte("SIGBUS")) {
		t.Errorf("the process ended with %v and no SIGBUS\n%.2000s", err, stderr.Bytes())
	}
}

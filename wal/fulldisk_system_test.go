//go:build system

package wal

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"forebay/appliance/testenv"
	"forebay/wal/badgerfile"
	"forebay/wal/message"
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
			if isClosed(stop) {
				return
			}
			time.Sleep(100 * time.Microsecond)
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
	return realTimeConfig(filepath.Join(d.at, "wal"), 1<<20)
}

// TestAFullDiskDoesNotKill: a process under load lives while another takes every block
// that is freed, refuses meanwhile, and accepts again when there is room. Then it is
// killed, and nothing that it accepted is lost.
func TestAFullDiskDoesNotKill(t *testing.T) {
	t.Parallel()
	d := newLoopDisk(t, 128)
	cfg := fullDiskConfig(d)
	account := newTold()
	for range testenv.Rounds(1, 20) {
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
	defer func() { _ = cmd.Process.Kill() }()
	ended := make(chan struct{})
	account := newTold()
	go func() { defer close(ended); account.listen(stdout, 0, make(chan struct{})) }()
	for round := 0; round < 30 && !isClosed(ended); round++ {
		taken, refused := account.taken.Load(), account.refused.Load()
		eventually(t, "messages are accepted", func() bool { return isClosed(ended) || account.taken.Load() > taken+100 })
		th := startThief(t, d.at)
		eventually(t, "the child dies or rejects messages", func() bool { return isClosed(ended) || account.refused.Load() > refused+1500 })
		th.giveBack(t)
	}
	_ = cmd.Process.Kill()
	<-ended
	if err := cmd.Wait(); !bytes.Contains(stderr.Bytes(), []byte("SIGBUS")) {
		t.Errorf("the process ended with %v and no SIGBUS\n%.2000s", err, stderr.Bytes())
	}
}

// hog fills the disk but for some bytes, as another program would.
func hog(t *testing.T, at string, leave int64) (free func()) {
	t.Helper()
	path := filepath.Join(at, "hog")
	avail, err := badgerfile.FreeBytes(at)
	if err != nil {
		t.Fatal(err)
	}
	f, err := os.Create(path)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	taken := int64(0)
	for step := avail; step >= 4096; { // the file's own map needs some blocks
		if step = min(step, avail-leave-taken); step <= 0 || unix.Fallocate(int(f.Fd()), 0, taken, step) != nil {
			step /= 2
			continue
		}
		taken += step
	}
	return func() {
		if err := os.Remove(path); err != nil {
			t.Fatal(err)
		}
	}
}

// TestAFullDiskIsRefusedBeforeItIsFull runs on a small disk of its own: appends
// until ErrWALFull, completes everything while it is full, is filled further from
// outside, resumes by itself, and opens after a stop on a disk with nothing left.
func TestAFullDiskIsRefusedBeforeItIsFull(t *testing.T) {
	t.Parallel()
	d := newLoopDisk(t, 80)
	cfg := fullDiskConfig(d)
	cfg.Capacity, cfg.reclaimInterval = 1000, time.Second
	l := openTest(t, cfg)
	want := held{}
	fill := func() {
		t.Helper()
		var mu sync.Mutex
		var wg sync.WaitGroup
		for w := range 8 {
			wg.Go(func() {
				for i := w; ; i += 8 {
					m := bigMessage(i, 20_000)
					r, err := l.Append(t.Context(), m)
					if errors.Is(err, message.ErrWALFull) {
						return
					}
					if err != nil {
						t.Error(err)
						return
					}
					mu.Lock()
					want[r.ID] = m.AppendEncoded(nil)
					mu.Unlock()
				}
			})
		}
		wg.Wait()
		if t.Failed() {
			t.FailNow()
		}
	}
	fill()
	var free int64
	var err error
	eventually(t, "half of the reserve is free, whatever compactions need for a while", func() bool {
		free, err = badgerfile.FreeBytes(d.at)
		return err != nil || free >= cfg.withDefaults().reservedBytes()/2
	})
	t.Logf("full at %d messages, %d MiB free", len(want), free>>20)
	if err != nil || len(want) < 300 { // it refuses for a moment before it has looked again
		t.Fatalf("full at %d messages, %d MiB free, %v", len(want), free>>20, err)
	}
	// Another program takes more; the drain goes on all the same.
	release := hog(t, d.at, cfg.withDefaults().reservedBytes()/2)
	got := drain(t, l)
	if err := want.check(got); err != nil {
		t.Fatal(err)
	}
	for len(got) > 0 {
		n := min(len(got), 100)
		if err := l.Complete(t.Context(), got[:n]); err != nil {
			t.Fatal(err)
		}
		for _, e := range got[:n] {
			delete(want, e.ID)
		}
		got = got[n:]
	}
	release()
	eventually(t, "appends resume by themselves", func() bool { return !l.IsFull() })
	for i := range 100 {
		m := bigMessage(i, 20_000)
		eventually(t, "room for one more", func() bool { // it may be full again in between
			r, err := l.Append(t.Context(), m)
			if err == nil {
				want[r.ID] = m.AppendEncoded(nil)
			} else if !errors.Is(err, message.ErrWALFull) {
				t.Fatal(err)
			}
			return err == nil
		})
	}
	// Stopped, which leaves the ballast, and the disk filled to the last block.
	closeTest(t, l)
	release = hog(t, d.at, 0)
	if free, err = badgerfile.FreeBytes(d.at); err != nil || free > 1<<20 {
		t.Fatal(free, err)
	}
	l = openTest(t, cfg)
	if err := want.check(drain(t, l)); err != nil {
		t.Fatal(err)
	}
	if _, err := l.Append(t.Context(), testMessage(0)); err != nil && !errors.Is(err, message.ErrWALFull) {
		t.Fatal(err)
	}
	eventually(t, "a full disk is found full", func() bool { return l.IsFull() })
	release()
	eventually(t, "appends resume by themselves", func() bool {
		_, err := l.Append(t.Context(), testMessage(0))
		return err == nil
	})
	closeTest(t, l)
}

// TestOpenOnAFullDiskSaysSo: there was no room for the ballast when the log was closed.
func TestOpenOnAFullDiskSaysSo(t *testing.T) {
	d := newLoopDisk(t, 64)
	cfg := fullDiskConfig(d)
	l := openTest(t, cfg)
	mustAppend(t, l, testMessage(0))
	closeTest(t, l)
	removeAll(t, cfg.Dir, "db/*.mem")
	release := hog(t, d.at, 0)
	if _, err := Open(cfg); err == nil || !strings.Contains(err.Error(), "is full") {
		t.Fatal(err)
	}
	release()
	l = openTest(t, cfg)
	if l.QueuedCount() != 1 {
		t.Fatalf("%d wait", l.QueuedCount())
	}
	closeTest(t, l)
}

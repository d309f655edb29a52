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

	"forebay/appliance/test/testenv"
	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// diskFiller simulates another program that allocates every disk block as soon as it becomes free.
type diskFiller struct {
	path       string
	goroutines sync.WaitGroup
	stop       func() // stops taking new disk blocks, without freeing those already taken
}

func startDiskFiller(t *testing.T, dir string) *diskFiller {
	t.Helper()
	filler := &diskFiller{path: filepath.Join(dir, "stolen")}
	stop := make(chan struct{})
	filler.stop = sync.OnceFunc(func() { close(stop); filler.goroutines.Wait() })
	t.Cleanup(filler.stop)
	f, err := os.Create(filler.path)
	if err != nil {
		t.Fatal(err)
	}
	filler.goroutines.Go(func() {
		defer f.Close()
		for allocated := int64(0); ; {
			for chunkSize := int64(1 << 20); chunkSize >= 4096; {
				err := unix.Fallocate(int(f.Fd()), 0, allocated, chunkSize)
				if err == unix.EOPNOTSUPP {
					_, err = f.WriteAt(make([]byte, chunkSize), allocated)
				}
				if err == nil {
					allocated += chunkSize
				} else {
					chunkSize /= 2
				}
			}
			if isClosed(stop) {
				return
			}
			time.Sleep(100 * time.Microsecond)
		}
	})
	return filler
}

// stopAndFreeSpace stops the diskFiller and frees the disk space that it has used.
func (filler *diskFiller) stopAndFreeSpace(t *testing.T) {
	t.Helper()
	filler.stop()
	if err := os.Remove(filler.path); err != nil {
		t.Fatal(err)
	}
}

// fullDiskConfig returns the configuration of the WAL that the child process writes to the given
// disk.
func fullDiskConfig(d *loopDisk) Config {
	return realTimeConfig(filepath.Join(d.mountPoint, "wal"), 1<<20)
}

// TestProcessSurvivesFullDisk lets another program take every free disk block while a process is
// writing to the WAL. The process must keep running, reject messages while the disk is full, and
// accept them again when space is freed. After the process is killed, no accepted message may be
// missing.
func TestProcessSurvivesFullDisk(t *testing.T) {
	t.Parallel()
	d := newLoopDisk(t, 128)
	cfg := fullDiskConfig(d)
	events := newChildEventLog()
	for range testenv.IterationCount(1, 20) {
		cmd := childCommand(t, "write", "DIR="+cfg.Dir, fmt.Sprint("FROM=", events.nextMessageNumber()))
		events.runChildUntil(t, cmd, 0, func() {
			for range 3 {
				acceptedCount, rejectedBefore := events.acceptedCount.Load(), events.rejectedCount.Load()
				// Wait until the child has written more than one memtable's worth of messages.
				eventually(t, "messages are accepted", func() bool {
					return events.acceptedCount.Load() > acceptedCount+1500
				})
				filler := startDiskFiller(t, d.mountPoint)
				eventually(t, "messages are rejected for lack of space", func() bool {
					return events.rejectedCount.Load() > rejectedBefore+1500
				})
				filler.stopAndFreeSpace(t)
			}
			_ = cmd.Process.Kill()
		})
		l := mustOpen(t, cfg)
		events.checkAgainstWAL(t, l, true)
		mustClose(t, l)
	}
	t.Logf("%d accepted, %d rejected", events.acceptedCount.Load(), events.rejectedCount.Load())
}

// TestFullDiskCausesSIGBUSWithoutFallocate is the negative control for TestProcessSurvivesFullDisk.
// On a file system without fallocate, the same load must kill the process. Otherwise
// TestProcessSurvivesFullDisk proves nothing.
func TestFullDiskCausesSIGBUSWithoutFallocate(t *testing.T) {
	t.Parallel()
	d := newLoopDisk(t, 64, "-O", "^extent,^64bit")
	cmd := childCommand(t, "write", "DIR="+fullDiskConfig(d).Dir, "FROM=0")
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
	exited := make(chan struct{})
	events := newChildEventLog()
	go func() { defer close(exited); events.readEvents(stdout, 0, make(chan struct{})) }()
	for round := 0; round < 30 && !isClosed(exited); round++ {
		acceptedCount, rejected := events.acceptedCount.Load(), events.rejectedCount.Load()
		eventually(t, "messages are accepted", func() bool {
			return isClosed(exited) || events.acceptedCount.Load() > acceptedCount+100
		})
		filler := startDiskFiller(t, d.mountPoint)
		eventually(t, "the child dies or rejects messages", func() bool {
			return isClosed(exited) || events.rejectedCount.Load() > rejected+1500
		})
		filler.stopAndFreeSpace(t)
	}
	_ = cmd.Process.Kill()
	<-exited
	if err := cmd.Wait(); !bytes.Contains(stderr.Bytes(), []byte("SIGBUS")) {
		t.Errorf("the process exited with %v, want SIGBUS\n%.2000s", err, stderr.Bytes())
	}
}

// fillFileSystem simulates another program that fills the file system. It leaves only bytesToLeave
// bytes free.
func fillFileSystem(t *testing.T, dir string, bytesToLeave int64) (free func()) {
	t.Helper()
	path := filepath.Join(dir, "hog")
	freeBytes, err := badgerfile.FreeBytes(dir)
	if err != nil {
		t.Fatal(err)
	}
	f, err := os.Create(path)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	allocatedBytes := int64(0)
	// Halve allocationBytes whenever fallocate fails. Not all free space can be allocated at once,
	// because the file's extent tree needs blocks too.
	for allocationBytes := freeBytes; allocationBytes >= 4096; {
		if allocationBytes = min(allocationBytes, freeBytes-bytesToLeave-allocatedBytes); allocationBytes <= 0 ||
			unix.Fallocate(int(f.Fd()), 0, allocatedBytes, allocationBytes) != nil {
			allocationBytes /= 2
			continue
		}
		allocatedBytes += allocationBytes
	}
	return func() {
		if err := os.Remove(path); err != nil {
			t.Fatal(err)
		}
	}
}

// TestAppendsAreRejectedBeforeDiskIsFull runs on a small dedicated disk. It appends until the WAL
// returns ErrWALFull. It then drains all messages while another program takes more disk space, and
// checks that appends resume automatically. Finally, it reopens the WAL on a completely full disk.
func TestAppendsAreRejectedBeforeDiskIsFull(t *testing.T) {
	t.Parallel()
	d := newLoopDisk(t, 80)
	cfg := fullDiskConfig(d)
	cfg.PrefetchCapacity, cfg.spaceReclaimInterval = 1000, time.Second
	l := mustOpen(t, cfg)
	want := expectedMessages{}
	appendUntilRejected := func() {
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
	appendUntilRejected()
	var freeBytes int64
	var err error
	eventually(t, "half of the reserve is free once compactions have finished", func() bool {
		freeBytes, err = badgerfile.FreeBytes(d.mountPoint)
		return err != nil || freeBytes >= cfg.withDefaults().diskReserveBytes()/2
	})
	t.Logf("full at %d messages, %d MiB free", len(want), freeBytes>>20)
	// Require only 300 accepted messages, although more would fit on the disk. The WAL
	// overestimates its own size, so it starts rejecting appends well before the disk is full.
	if err != nil || len(want) < 300 {
		t.Fatalf("full at %d messages, %d MiB free, %v", len(want), freeBytes>>20, err)
	}
	// Draining must keep working even if another program takes more space.
	release := fillFileSystem(t, d.mountPoint, cfg.withDefaults().diskReserveBytes()/2)
	got := dequeueAll(t, l)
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
	eventually(t, "appends resume automatically", func() bool { return !l.IsFull() })
	for i := range 100 {
		m := bigMessage(i, 20_000)
		eventually(t, "another append succeeds", func() bool { // Retry, because the WAL may briefly be full again.
			r, err := l.Append(t.Context(), m)
			if err == nil {
				want[r.ID] = m.AppendEncoded(nil)
			} else if !errors.Is(err, message.ErrWALFull) {
				t.Fatal(err)
			}
			return err == nil
		})
	}
	// Close the WAL, which leaves a ballast file that reserves space for the next Open. Then fill
	// the disk completely.
	mustClose(t, l)
	release = fillFileSystem(t, d.mountPoint, 0)
	if freeBytes, err = badgerfile.FreeBytes(d.mountPoint); err != nil || freeBytes > 1<<20 {
		t.Fatal(freeBytes, err)
	}
	l = mustOpen(t, cfg)
	if err := want.check(dequeueAll(t, l)); err != nil {
		t.Fatal(err)
	}
	if _, err := l.Append(t.Context(), testMessage(0)); err != nil && !errors.Is(err, message.ErrWALFull) {
		t.Fatal(err)
	}
	eventually(t, "the WAL detects the full disk", func() bool { return l.IsFull() })
	release()
	eventually(t, "appends resume automatically", func() bool {
		_, err := l.Append(t.Context(), testMessage(0))
		return err == nil
	})
	mustClose(t, l)
}

// TestOpenReportsFullDisk checks that Open returns a clear error on a full disk. Close leaves
// behind a ballast file, which reserves disk space for the next Open. The test deletes that file,
// so that Open has no reserved space to fall back on.
func TestOpenReportsFullDisk(t *testing.T) {
	d := newLoopDisk(t, 64)
	cfg := fullDiskConfig(d)
	l := mustOpen(t, cfg)
	mustAppend(t, l, testMessage(0))
	mustClose(t, l)
	removeAll(t, cfg.Dir, "db/*.mem")
	freeDiskSpace := fillFileSystem(t, d.mountPoint, 0)
	if _, err := Open(cfg); err == nil || !strings.Contains(err.Error(), "is full") {
		t.Fatal(err)
	}
	freeDiskSpace()
	l = mustOpen(t, cfg)
	if l.QueuedCount() != 1 {
		t.Fatalf("got %d queued messages, want 1", l.QueuedCount())
	}
	mustClose(t, l)
}

package appliancetest

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

// MemoryWatcher follows a process's own memory.
type MemoryWatcher struct {
	once sync.Once
	stop chan struct{}
	done sync.WaitGroup
	peak atomic.Int64 // bytes
}

// WatchMemory follows the memory of a process that runs until End, or the test's end.
func (p *Process) WatchMemory() *MemoryWatcher {
	w := &MemoryWatcher{stop: make(chan struct{})}
	p.tb.Cleanup(func() { w.Stop() }) // before the process goes
	w.done.Go(func() {
		tick := time.NewTicker(10 * time.Millisecond)
		defer tick.Stop()
		for {
			w.peak.Store(max(w.peak.Load(), p.Memory().Anonymous))
			select {
			case <-w.stop:
				return
			case <-tick.C:
			}
		}
	})
	return w
}

// Stop returns the peak.
func (w *MemoryWatcher) Stop() int64 {
	w.once.Do(func() { close(w.stop) })
	w.done.Wait()
	return w.peak.Load()
}

// MemoryUsage is what a process uses, in bytes.
type MemoryUsage struct {
	Anonymous int64 // its own: what no file backs
	Resident  int64 // with the pages of mapped files that happen to be cached
	Peak      int64 // highest Resident
}

// Memory reads the memory of the process.
func (p *Process) Memory() MemoryUsage { return ReadMemoryUsage(p.tb, p.cmd.Process.Pid) }

// ReadMemoryUsage reads the memory of any process.
func ReadMemoryUsage(tb testing.TB, pid int) (m MemoryUsage) {
	tb.Helper()
	data, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		tb.Fatal(err)
	}
	for line := range strings.Lines(string(data)) {
		name, value, _ := strings.Cut(line, ":")
		kib, _ := strconv.ParseInt(strings.TrimSpace(strings.TrimSuffix(strings.TrimSpace(value), "kB")), 10, 64)
		switch name {
		case "RssAnon":
			m.Anonymous = kib << 10
		case "VmRSS":
			m.Resident = kib << 10
		case "VmHWM":
			m.Peak = kib << 10
		}
	}
	return m
}

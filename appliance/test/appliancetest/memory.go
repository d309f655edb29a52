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

// MemoryWatcher tracks the peak anonymous memory of a process.
type MemoryWatcher struct {
	once sync.Once
	stop chan struct{}
	done sync.WaitGroup
	peak atomic.Int64 // peak memory use in bytes
}

// WatchMemory samples the memory of the running process until MemoryWatcher.StopAndGetPeak is
// called or the test ends.
func (p *Process) WatchMemory() *MemoryWatcher {
	w := &MemoryWatcher{stop: make(chan struct{})}
	p.tb.Cleanup(func() { w.StopAndGetPeak() }) // runs before the cleanup that kills the process
	w.done.Go(func() {
		tick := time.NewTicker(10 * time.Millisecond)
		defer tick.Stop()
		for {
			w.peak.Store(max(w.peak.Load(), p.Memory().AnonymousBytes))
			select {
			case <-w.stop:
				return
			case <-tick.C:
			}
		}
	})
	return w
}

// StopAndGetPeak ends the sampling and returns the peak memory usage in bytes.
func (w *MemoryWatcher) StopAndGetPeak() int64 {
	w.once.Do(func() { close(w.stop) })
	w.done.Wait()
	return w.peak.Load()
}

// MemoryUsage is the memory usage of a process, in bytes.
type MemoryUsage struct {
	AnonymousBytes    int64 // resident memory that is not backed by a file (RssAnon)
	ResidentBytes     int64 // includes the cached pages of mapped files (VmRSS)
	PeakResidentBytes int64 // the highest value that ResidentBytes has reached (VmHWM)
}

// Memory returns the current memory usage of the process.
func (p *Process) Memory() MemoryUsage { return ReadMemoryUsage(p.tb, p.cmd.Process.Pid) }

// ReadMemoryUsage returns the current memory usage of the process with the given PID.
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
			m.AnonymousBytes = kib << 10
		case "VmRSS":
			m.ResidentBytes = kib << 10
		case "VmHWM":
			m.PeakResidentBytes = kib << 10
		}
	}
	return m
}

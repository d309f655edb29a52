// Package heaptest measures the most memory that a function holds at once.
//
// Sampling the heap would miss short peaks, and would see the allocations of other tests. The test
// therefore runs again in a process of its own, in which each garbage collection stops the world
// and logs the size of the live heap (see GODEBUG in package runtime). A collection starts after a
// fixed number of allocated bytes, so the result does not depend on the speed of the machine.
package heaptest

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"runtime/debug"
	"strconv"
	"testing"
)

// traceEnvVar names the file that receives the child process's standard error.
const traceEnvVar = "FOREBAY_TEST_GC_TRACE"

// resolutionBytes is about how much is allocated between two collections. A peak can exceed the
// measured value by that much.
const resolutionBytes = 8 << 20

// ballastBytes is the size of an allocation that is never touched. The distance between collections
// is a percentage of the live heap, which the ballast keeps from varying much.
const ballastBytes = 256 << 20

// Meter measures functions in the process that Run has started.
type Meter struct{ tracePath string }

// Run calls test in a child process. It must be the only statement of a top-level test, apart from
// t.Parallel and the markers of package testenv.
func Run(t *testing.T, test func(*testing.T, Meter)) {
	t.Helper()
	if path := os.Getenv(traceEnvVar); path != "" {
		ballast := make([]byte, ballastBytes)
		defer runtime.KeepAlive(ballast)
		m := Meter{path}
		m.checkThatPeaksAreSeen(t)
		test(t, m)
		return
	}
	trace, err := os.Create(filepath.Join(t.TempDir(), "stderr"))
	if err != nil {
		t.Fatal(err)
	}
	defer trace.Close()
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	cmd := exec.CommandContext(t.Context(), self, "-test.run=^"+t.Name()+"$", "-test.v")
	cmd.Env = append(os.Environ(), traceEnvVar+"="+trace.Name(),
		"GODEBUG=gctrace=1,gcstoptheworld=1", "GOMEMLIMIT=off", "GOMAXPROCS=1")
	cmd.Stderr = trace
	output, err := cmd.Output()
	stderr, _ := os.ReadFile(trace.Name())
	// Without the indentation, tools would take the child's results for this process's.
	report := lineStart.ReplaceAll(append(output, collectionLine.ReplaceAll(stderr, nil)...),
		[]byte("| "))
	switch {
	case err != nil:
		t.Fatalf("child process: %v\n%s", err, report)
	case !regexp.MustCompile(`(?m)^--- PASS: ` + t.Name() + ` `).Match(output):
		t.Skipf("the child process has skipped the test\n%s", report)
	}
	t.Logf("child process:\n%s", report)
}

var (
	lineStart = regexp.MustCompile(`(?m)^`)
	// collectionLine matches the log line of a collection, and captures the live heap in MiB.
	collectionLine = regexp.MustCompile(`(?m)^gc \d+ @.* \d+->\d+->(\d+) MB,.*\n`)
)

// Check fails the test if the live heap grows by more than limitBytes while run runs. What run
// returns counts as held.
func (m Meter) Check(t *testing.T, name string, limitBytes int, run func() any) {
	t.Helper()
	peak := m.peakBytes(t, run)
	t.Logf("%s: %d MiB", name, peak>>20)
	if peak > limitBytes {
		t.Errorf("%s holds %d MiB at once, want at most %d MiB", name, peak>>20, limitBytes>>20)
	}
}

func (m Meter) peakBytes(t *testing.T, run func() any) (peak int) {
	t.Helper()
	runtime.GC()
	runtime.GC() // the second collection empties each sync.Pool
	var before runtime.MemStats
	runtime.ReadMemStats(&before)
	defer debug.SetGCPercent(debug.SetGCPercent(max(1, int(100*resolutionBytes/before.HeapAlloc))))
	start := len(m.readTrace(t))
	result := run()
	runtime.GC()
	runtime.KeepAlive(result)
	runtime.GC() // a collection is logged only after it has ended
	for _, match := range collectionLine.FindAllSubmatch(m.readTrace(t)[start:], -1) {
		live, _ := strconv.Atoi(string(match[1]))
		peak = max(peak, live<<20-int(before.HeapAlloc))
	}
	return peak
}

func (m Meter) readTrace(t *testing.T) []byte {
	t.Helper()
	trace, err := os.ReadFile(m.tracePath)
	if err != nil {
		t.Fatal(err)
	}
	return trace
}

// checkThatPeaksAreSeen keeps a change of the runtime's log from making every check pass.
func (m Meter) checkThatPeaksAreSeen(t *testing.T) {
	const size = 4 * resolutionBytes
	peak := m.peakBytes(t, func() any {
		var held [][]byte
		for range size >> 20 {
			held = append(held, make([]byte, 1<<20))
		}
		runtime.KeepAlive(held)
		return nil
	})
	if peak < size/2 || peak > size {
		t.Fatalf("measured %d MiB for a peak of %d MiB", peak>>20, size>>20)
	}
}

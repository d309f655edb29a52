// Package sim runs a test on virtual time, with an in-memory network.
//
// A simulation is a [testing/synctest] bubble. Its clock advances only when every goroutine in it
// is durably blocked, so computing and disk I/O take no virtual time, and a timeout fires only if
// the code under test really waits that long. The result of a test therefore does not depend on
// the speed of the machine. The order in which goroutines run is still up to the Go scheduler.
//
// These things stop the clock, and so cannot be part of a simulation:
//
//   - waiting for a real socket, epoll or inotify (but see [Network.AddBridge]),
//   - waiting for a mutex whose holder sleeps,
//   - a loop that never sleeps.
//
// The functions that take a [testing.TB] use the real loopback interface if that test is not in a
// simulation, so one test helper serves both kinds of tests.
package sim

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"runtime"
	"runtime/pprof"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// StartTime is the time at which Run begins a simulation. It is fixed, so that no test passes or
// fails depending on the time of day.
var StartTime = time.Date(2026, time.June, 10, 10, 0, 0, 0, time.UTC)

// networksByTest maps each test that is in a simulation to its *Network.
var networksByTest sync.Map

// NetworkOf returns the network of the simulation that tb runs in, or nil if there is none.
func NetworkOf(tb testing.TB) *Network {
	if wrapped, ok := tb.(tbWithoutDeadline); ok {
		tb = wrapped.TB
	}
	storedNetwork, _ := networksByTest.Load(tb)
	network, _ := storedNetwork.(*Network)
	return network
}

// TB wraps t to hide its Deadline method, which panics in a simulation. Libraries such as rapid
// call Deadline if they are given a *testing.T.
func TB(t *testing.T) testing.TB { return tbWithoutDeadline{t} }

type tbWithoutDeadline struct{ testing.TB }

// Run runs the given test function in a simulation. The function must not call t.Run or t.Parallel.
// The test fails if the function leaves goroutines behind.
func Run(t *testing.T, test func(t *testing.T)) {
	t.Helper()
	RunAt(t, StartTime, test)
}

// RunAt is like Run, but the simulation begins at start, which must not be before the year 2000.
func RunAt(t *testing.T, start time.Time, test func(t *testing.T)) {
	t.Helper()
	var ticks atomic.Int64
	realTimeCalls := make(chan func())
	defer close(realTimeCalls)
	go serveRealTimeCalls(t.Name(), realTimeCalls, &ticks)

	// The label lets `go tool pprof -tags` show the CPU time of each test.
	pprof.SetGoroutineLabels(pprof.WithLabels(t.Context(), pprof.Labels("test", t.Name())))
	skipped := false
	synctest.Test(t, func(t *testing.T) {
		defer func() { skipped = t.Skipped() }()
		time.Sleep(time.Until(start))

		network := newNetwork(realTimeCalls)
		networksByTest.Store(testing.TB(t), network)
		var testEnded atomic.Bool
		t.Cleanup(func() { // registered first, so it runs last
			networksByTest.Delete(testing.TB(t))
			testEnded.Store(true)
			network.resetAll()
			// The virtual clock stops when the test ends, and a goroutine that is still waiting for
			// a timeout would then never exit. Advance the clock now, so that such timeouts expire.
			time.Sleep(10 * time.Minute)
		})

		go func() {
			for ; !testEnded.Load(); time.Sleep(time.Second) {
				ticks.Add(1)
			}
		}()

		test(t)
	})

	// synctest.Test does not propagate a skip, so the test would otherwise count as passed.
	if skipped {
		t.SkipNow()
	}
}

// RunOnRealTime calls f outside the simulation, so that f sees the real clock. The simulation's
// virtual clock stands still until f returns. Use RunOnRealTime to start and stop real processes.
// If f calls tb.Fatal, the test ends as usual.
func RunOnRealTime(tb testing.TB, f func()) {
	network := NetworkOf(tb)
	if network == nil {
		f()
		return
	}
	// Wait for f with a mutex rather than a channel. f runs outside of the synctest bubble, and a
	// channel created inside the bubble cannot be used there.
	var running sync.Mutex
	returnedNormally := false
	running.Lock()
	network.realTimeCalls <- func() {
		defer running.Unlock()
		f()
		returnedNormally = true
	}
	running.Lock()
	defer running.Unlock()
	if !returnedNormally {
		tb.FailNow()
	}
}

// stallCheckInterval is how often, in real time, serveRealTimeCalls checks the virtual clock. If
// the virtual clock has advanced by less than a second since the last check, serveRealTimeCalls
// considers it stalled and prints a diagnosis.
const stallCheckInterval = 20 * time.Second

// serveRealTimeCalls runs the functions that are passed to RunOnRealTime, until realTimeCalls is
// closed. The first time the virtual clock stalls, serveRealTimeCalls prints the goroutines that
// block the clock. A stall never fails the test, because a slow machine is indistinguishable from a
// stalled clock. If the test really hangs, `go test` eventually times out.
func serveRealTimeCalls(test string, realTimeCalls <-chan func(), virtualClockTicks *atomic.Int64) {
	ticker := time.NewTicker(stallCheckInterval)
	defer ticker.Stop()
	for lastTicks := int64(-1); ; {
		select {
		case f, open := <-realTimeCalls:
			if !open {
				return
			}
			go f()
		case <-ticker.C:
			currentTicks := virtualClockTicks.Load()
			if currentTicks == lastTicks {
				printGoroutinesBlockingClock(os.Stderr, test)
				ticker.Stop()
			}
			lastTicks = currentTicks
		}
	}
}

// stackDump is a global array, so that it is not on the heap. On a slow machine, a diagnosis can be
// printed at any point of a test, including one at which the test measures its memory.
var stackDump struct {
	sync.Mutex
	buffer [16 << 20]byte
}

func printGoroutinesBlockingClock(w io.Writer, test string) {
	stackDump.Lock()
	defer stackDump.Unlock()
	stacks := stackDump.buffer[:]
	stacks = stacks[:runtime.Stack(stacks, true)]
	fmt.Fprintf(w, "sim: the clock of %s has not advanced for %v. "+
		"These goroutines are not durably blocked:\n\n", test, stallCheckInterval)
	for stack := range bytes.SplitSeq(stacks, []byte("\n\n")) {
		header, _, _ := bytes.Cut(stack, []byte("\n"))
		isSimulated := bytes.Contains(header, []byte("synctest bubble"))
		if isSimulated && !bytes.Contains(header, []byte("durable")) {
			fmt.Fprintf(w, "%s\n\n", stack)
		}
	}
}

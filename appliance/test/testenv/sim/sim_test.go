package sim

import (
	"runtime"
	"strings"
	"testing"
	"testing/synctest"
)

// The test is not parallel, because it counts the allocations of the whole process.
func TestStallDiagnosisDoesNotDisturbMemoryMeasurements(t *testing.T) {
	Run(t, func(t *testing.T) {
		// These goroutines add about 2 MiB to the stack dump, but do not block the clock.
		for range 5000 {
			go func() { <-t.Context().Done() }()
		}
		synctest.Wait()

		var output strings.Builder
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		printGoroutinesBlockingClock(&output, t.Name())
		runtime.ReadMemStats(&after)

		if got := output.String(); strings.Count(got, "\ngoroutine ") != 1 || !strings.Contains(got, "[running") {
			t.Errorf("the diagnosis must list only the running goroutine:\n%.4000s", got)
		}
		const maxBytes = 256 << 10
		if allocated := after.TotalAlloc - before.TotalAlloc; allocated > maxBytes {
			t.Errorf("the diagnosis allocated %d bytes, want at most %d", allocated, maxBytes)
		}
	})
}

package pressure

import (
	"context"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
)

const (
	// gcPercent is the GC percent (GOGC) of a large heap. Compared with Go's default of 100, it
	// saves a fifth of the memory.
	gcPercent = 60
	// maxGCPercent is the GC percent of a very small heap. It keeps an idle node small.
	maxGCPercent = 300
	// gcPercentStep is the granularity of changes to the GC percent. Every change stops the world,
	// so small fluctuations of the heap should cause none.
	gcPercentStep = 20
	// smallHeapBytes is the size to which a small heap may grow between two collections.
	smallHeapBytes = 192 << 20
)

// AdaptGCPercent makes the garbage collector run less often while the heap is small. It adjusts
// the GC percent after each collection, until ctx is canceled. It returns immediately if the
// environment variable GOGC is set.
//
// A busy node often has only 50 MiB of live data, so at gcPercent it would collect ten times a
// second. A higher fixed percent would also multiply the memory of a node that has a large backlog
// or many connections, and the Go runtime has no setting for a minimum heap size.
func AdaptGCPercent(ctx context.Context, getenv func(string) string) {
	if getenv("GOGC") != "" {
		return
	}
	for ctx.Err() == nil {
		// The runtime runs the cleanup when a collection finds the new object unreachable.
		collected := make(chan struct{})
		runtime.AddCleanup(new(any), func(c chan struct{}) { close(c) }, collected)

		live := readRuntimeMetric("/gc/heap/live:bytes") + readRuntimeMetric("/gc/scan/stack:bytes")
		percent := gcPercentFor(live, readRuntimeMetric("/gc/gomemlimit:bytes"))
		if percent != readRuntimeMetric("/gc/gogc:percent") {
			debug.SetGCPercent(int(percent))
		}
		select {
		case <-collected:
		case <-ctx.Done():
		}
	}
}

// gcPercentFor returns the GC percent that lets a heap with liveBytes of live data grow to
// smallHeapBytes, or to a quarter of the soft memory limit if that is less. The additional garbage
// therefore cannot cause memory pressure.
func gcPercentFor(liveBytes, softLimitBytes int64) int64 {
	headroom := min(smallHeapBytes, softLimitBytes/4) - liveBytes
	percent := 100 * headroom / max(liveBytes, 1)
	return min(max(percent-percent%gcPercentStep, gcPercent), maxGCPercent)
}

func readRuntimeMetric(name string) int64 {
	samples := []metrics.Sample{{Name: name}}
	metrics.Read(samples)
	return int64(samples[0].Value.Uint64())
}

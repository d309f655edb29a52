package pressure

import (
	"context"
	"math"
	"runtime"
	"runtime/debug"
	"sync"
	"testing"
	"time"
)

func TestOnlySmallHeapsWithSpareMemoryAreCollectedLessOften(t *testing.T) {
	for _, tc := range []struct{ live, softLimit, want int64 }{
		{0, math.MaxInt64, maxGCPercent},
		{20 << 20, 4 << 30, maxGCPercent},
		{64 << 20, 4 << 30, 200},
		{90 << 20, 4 << 30, 100},
		{120 << 20, 4 << 30, gcPercent},
		{2 << 30, 4 << 30, gcPercent},
		{40 << 20, 320 << 20, 100},
		{30 << 20, 160 << 20, gcPercent},
	} {
		if got := gcPercentFor(tc.live, tc.softLimit); got != tc.want {
			t.Errorf("%+v: got %d", tc, got)
		}
	}
}

// The garbage collector runs outside of synctest bubbles, so this test cannot use virtual time.
func TestGCPercentFollowsLiveHeapUnlessEnvOverrides(t *testing.T) {
	defer debug.SetGCPercent(debug.SetGCPercent(77))
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(1 << 40))
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	collectUntilPercentIs := func(want int64) {
		t.Helper()
		for readRuntimeMetric("/gc/gogc:percent") != want {
			if ctx.Err() != nil {
				t.Fatalf("the GC percent did not become %d", want)
			}
			runtime.GC()
		}
	}
	AdaptGCPercent(ctx, func(string) string { return "77" })
	collectUntilPercentIs(77)

	wg.Go(func() { AdaptGCPercent(ctx, func(string) string { return "" }) })
	collectUntilPercentIs(maxGCPercent)
	liveData := make([]byte, smallHeapBytes)
	collectUntilPercentIs(gcPercent)
	runtime.KeepAlive(liveData)
	collectUntilPercentIs(maxGCPercent)
}

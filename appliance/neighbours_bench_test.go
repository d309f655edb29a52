//go:build bench

package appliance_test

import (
	"fmt"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
)

// BenchmarkNeighbours measures how long a well-behaved customer's messages take to their receivers
// beside somebody who does the worst that they may, and alone: the p99 of the one to that of the other.
func BenchmarkNeighbours(b *testing.B) {
	const n = 100
	p99 := func(took []time.Duration) time.Duration { return took[n*99/100-1] }
	for range b.N {
		for _, other := range appliancetest.NoisyNeighbors {
			h := appliancetest.NewIsolationHarness(b)
			h.MeasureLatency(nil, other.UsesEmail, 5) // warm
			critical, normal := h.MeasureLatency(nil, other.UsesEmail, n)
			criticalWith, normalWith := h.MeasureLatency(&other, other.UsesEmail, n)
			for _, of := range []struct {
				priority    string
				alone, with time.Duration
				target      string
			}{{"critical", p99(critical), p99(criticalWith), "≤ 1.5"}, {"normal", p99(normal), p99(normalWith), "≤ 2"}} {
				report("beside "+other.SharedResource+": "+of.priority+", p99 to the receiver", fmt.Sprintf("%.2f × its time alone (%v, %v)", of.with.Seconds()/of.alone.Seconds(),
					of.with.Round(100*time.Microsecond), of.alone.Round(100*time.Microsecond)), of.target)
			}
			must2(b, h.Stop())
		}
	}
}

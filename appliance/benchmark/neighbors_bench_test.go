//go:build bench

package benchmark

import (
	"flag"
	"fmt"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
)

// The default keeps a measurement short, so that the neighbor's initial burst affects more than 1 %
// of the victim's messages and shows in the p99.
var victimMessages = flag.Int("victim-messages", 200,
	"messages of each priority in one measurement of BenchmarkNeighbors")

// BenchmarkNeighbors measures tenant isolation. A noisy neighbor account uses a shared resource as
// heavily as its plan allows. The benchmark measures a well-behaved account's p99 delivery latency
// with and without the noisy neighbor, and reports the ratio. It also reports the CPU usage of the
// node and of the neighbor, which compete for the same cores.
//
// To run only some scenarios, pass a pattern such as -bench 'Neighbors/batches'.
func BenchmarkNeighbors(b *testing.B) {
	control := []appliancetest.NoisyNeighbor{appliancetest.ControlNeighbor}
	for _, neighbor := range append(control, appliancetest.NoisyNeighbors...) {
		b.Run(neighbor.Name, func(b *testing.B) { benchmarkNeighbor(b, neighbor) })
	}
}

func benchmarkNeighbor(b *testing.B, neighbor appliancetest.NoisyNeighbor) {
	h := appliancetest.NewNoisyNeighborHarness(b)
	h.MeasureLatency(neighbor.UsesEmail, 5) // warm up
	flushDirtyPages()
	criticalBaseline, normalBaseline := h.MeasureLatency(neighbor.UsesEmail, *victimMessages)

	neighborPID := h.StartNeighbor(b, neighbor)
	start, nodeCPU := time.Now(), procStatCPUTime(b, h.PID())
	critical, normal := h.MeasureLatency(neighbor.UsesEmail, *victimMessages)
	seconds := time.Since(start).Seconds()
	b.ReportMetric((procStatCPUTime(b, h.PID())-nodeCPU).Seconds()/seconds, "node-cores")
	b.ReportMetric(procStatCPUTime(b, neighborPID).Seconds()/seconds, "neighbor-cores")

	p99 := func(sorted []time.Duration) time.Duration {
		return sorted[(len(sorted)-1)*99/100].Round(10 * time.Microsecond)
	}
	report := func(priority string, latency, baseline time.Duration, target string) {
		addResultRow(
			fmt.Sprintf("noisy neighbor (%s): %s, p99 delivery latency", neighbor.Name, priority),
			fmt.Sprintf("%.2f × its latency without the neighbor (%v, %v)",
				latency.Seconds()/baseline.Seconds(), latency, baseline),
			target)
	}
	report("critical", p99(critical), p99(criticalBaseline), "≤ 1.5")
	report("normal", p99(normal), p99(normalBaseline), "≤ 2")
}

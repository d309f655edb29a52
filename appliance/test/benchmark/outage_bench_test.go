//go:build bench

package benchmark

import (
	"fmt"
	"path/filepath"
	"testing"
	"time"

	"forebay/appliance/internal/loadtest"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/pgtest"
)

// BenchmarkShedding sends messages to a node at twice the rate that the node can handle, during a
// database outage. It measures the latency of messages with critical priority, and how many of
// those messages are rejected.
func BenchmarkShedding(b *testing.B) {
	for _, o := range outages {
		b.Run("database="+o.name, func(b *testing.B) {
			const memoryLimit = 512 << 20
			pg := pgtest.StartPostgres(b, pgtest.WithFsync())
			p := appliancetest.StartProcess(b, filepath.Join(b.TempDir(), "data"), "FOREBAY_DATABASE_URL="+pg.URL(),
				"FOREBAY_MEMORY_LIMIT=512MiB")
			maxThroughput := runLoad(b, loadtest.Config{
				URL: p.URL, APIKeys: []string{p.APIKey}, Connections: 256, Duration: 5 * time.Second,
			}).Throughput
			waitUntilDrained(b, p)
			s := o.runUnderLoad(b, p, pg, loadtest.Config{
				Connections: 1024, MessagesPerSecond: 2 * maxThroughput, Duration: 15 * time.Second,
				BodySizes: []int{512},
			})
			name := "the database " + o.name + ", twice the load: critical messages"
			addResultRow(name+": rejected",
				fmt.Sprintf("%d of %d", s.criticalMessageFailures(), s.criticalResult.SentCount), "0")
			addResultRow(name+": p99", fmt.Sprintf("%.0f ms (from due time; %.0f/s offered, %.0f/s accepted)",
				s.criticalResult.Latency.P99, 2*maxThroughput, s.bulkResult.Throughput), "< 500 ms")
			addResultRow(name+": peak memory", fmt.Sprintf("%d MiB of %d", s.peakMemoryBytes>>20, memoryLimit>>20),
				"below the limit")
			b.ReportMetric(s.criticalResult.Latency.P99, "ms-p99")
		})
	}
}

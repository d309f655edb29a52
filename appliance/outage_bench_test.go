//go:build bench

package appliance_test

import (
	"fmt"
	"path/filepath"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/loadtest"
	"forebay/sink/sinktest"
)

// BenchmarkShedding measures what critical messages see at twice the load that
// the appliance can take, while the database has stopped.
func BenchmarkShedding(b *testing.B) {
	for _, o := range outages {
		b.Run("database="+o.name, func(b *testing.B) {
			const limit = 512 << 20
			pg := sinktest.StartPostgres(b, sinktest.WithFsync())
			p := appliancetest.StartProcess(b, filepath.Join(b.TempDir(), "data"), "FOREBAY_DATABASE_URL="+pg.URL(), "FOREBAY_MEMORY_LIMIT=512MiB")
			most := load(b, loadtest.Config{URL: p.URL, APIKeys: []string{p.APIKey}, Connections: 256, Duration: 5 * time.Second}).Throughput
			awaitStored(b, p)
			s := o.during(b, p, pg, loadtest.Config{Connections: 1024, Rate: 2 * most, Duration: 15 * time.Second, BodySizes: []int{512}})
			name := "the database " + o.name + ", twice the load: critical messages"
			report(name+": refused", fmt.Sprintf("%d of %d", s.refusals(), s.urgent.Sent), "0")
			report(name+": p99", fmt.Sprintf("%.0f ms (from due; %.0f/s offered, %.0f/s taken)", s.urgent.Latency.P99, 2*most, s.bulk.Throughput), "< 500 ms")
			report(name+": peak memory", fmt.Sprintf("%d MiB of %d", s.peak>>20, limit>>20), "under it")
			b.ReportMetric(s.urgent.Latency.P99, "ms-p99")
		})
	}
}

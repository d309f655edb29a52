//go:build system

package guarantees

import (
	"math/rand/v2"
	"path/filepath"
	"testing"
	"time"

	"forebay/appliance/internal/loadtest"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
)

// Up to 10,000 clients submit a message at the same moment. Each client must get a 202 with a
// message ID before its request times out. Latency is not checked here. BenchmarkSurge compares
// Forebay's latency with the latency of a bare HTTP handler.
func TestProperty01_ConcurrentRequestsAreAccepted(t *testing.T) {
	// This test does not call t.Parallel, because its many clients need all the CPUs.
	p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"), appliancetest.UnreachableDatabaseSetting,
		"FOREBAY_RATE_LIMITING_ENABLED=false")
	r := rand.New(rand.NewPCG(testenv.Seed(t), 0))
	for _, clients := range []int{1 + r.IntN(100), 100 + r.IntN(9900), 10_000} {
		got, err := loadtest.Run(t.Context(), loadtest.Config{
			URL: p.URL, APIKeys: []string{p.APIKey}, Connections: clients, MessageCount: uint64(clients),
			Timeout: time.Minute,
		})
		must(t, "send", err)
		if got.OK != uint64(clients) {
			t.Errorf("%d of %d concurrent requests were accepted: %v %v", got.OK, clients, got.StatusCodes, got.Errors)
		}
	}
}

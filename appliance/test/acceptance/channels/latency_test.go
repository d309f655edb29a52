package channels

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/wal/message"
)

// TestResponsesDoNotWaitForDatabase sends concurrent requests while the database is down.
// Computation and disk I/O take no virtual time, so any delay means that a request waited for
// something. A request may wait only for the rate limiter's next exchange with the cluster.
// BenchmarkSurge measures the real processing time.
func TestResponsesDoNotWaitForDatabase(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const clients = 100
		const leaseExchangeInterval = 20 * time.Millisecond // same as minLeaseRequestInterval in package limiter
		n := appliancetest.Start(t, appliancetest.WithPostgres("postgres://127.0.0.1:1/none"))
		ledger, sizes := appliancetest.NewSubmissionLedger(), slices.Repeat([]int{100}, clients)
		for round := range 3 {
			start := time.Now()
			acceptance.SendAll(ledger, n.Target(),
				acceptance.MakeSubmissions(fmt.Sprint(round, "-"), 1, sizes, message.NumPriorities), clients)
			if elapsed := time.Since(start); elapsed > leaseExchangeInterval {
				t.Errorf("round %d: the last response came after %v, want at most %v",
					round, elapsed, leaseExchangeInterval)
			}
		}
		must(t, "check the responses", acceptance.CheckOutcomes(ledger, "202"))
	})
}

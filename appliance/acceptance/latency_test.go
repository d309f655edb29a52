package acceptance

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/wal/message"
)

// TestResponsesDoNotWaitForDatabase: computing and disk I/O take no virtual time, so clients that send at the
// same moment wait for nothing but the rate limiter's next exchange with the cluster. In particular,
// they do not wait for the database, which is down. BenchmarkAccept measures the work itself.
func TestResponsesDoNotWaitForDatabase(t *testing.T) {
	simulate(t, func(t *testing.T) {
		const clients = 100
		const limiterInterval = 20 * time.Millisecond // minExchangeInterval in package limiter
		n := appliancetest.Start(t, appliancetest.WithPostgres("postgres://127.0.0.1:1/none"))
		ledger, sizes := appliancetest.NewLedger(), slices.Repeat([]int{100}, clients)
		for round := range 3 {
			start := time.Now()
			sendAll(ledger, n.Target(), makeSubmissions(fmt.Sprint(round, "-"), 1, sizes, message.NumPriorities), clients)
			if elapsed := time.Since(start); elapsed > limiterInterval {
				t.Errorf("round %d: the last response came after %v, want at most %v", round, elapsed, limiterInterval)
			}
		}
		must(t, "check the responses", checkOutcomes(ledger, "202"))
	})
}

package guarantees

import (
	"net/http"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
)

// A node that is cut off from the database forwards the outcomes of its delivery attempts to
// another node, which records them. In this test, the partition heals before any node has taken
// over the cut-off node's delivery queue. The formerly cut-off node must then retry the failed
// attempts itself.
func TestRetryAfterAnotherNodeRecordedTheFailure(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		c := appliancetest.StartCluster(t, 3, appliancetest.WithPostgres(pg.URL()), appliancetest.WithWebhooks)
		node := c.Nodes[1]
		var attempts atomic.Int32
		failFirstAttempt := make(chan struct{})
		receiver := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			if attempts.Add(1) == 1 {
				<-failFirstAttempt
				w.WriteHeader(http.StatusServiceUnavailable)
			}
		}))
		id := node.MustSubmit(map[string]any{"channel": "webhook", "to": receiver.URL, "body": "b"})
		appliancetest.Eventually(t, time.Minute, "the first attempt begins", func() bool {
			return attempts.Load() == 1
		})

		sim.NetworkOf(t).Partition(appliancetest.HostName(1), pg.Host())
		appliancetest.Eventually(t, time.Minute, "the node forwards its database requests", func() bool {
			status, err := node.Admin.Status(t.Context())
			return err == nil && status.Store.ForwardsViaPeers
		})
		close(failFirstAttempt)
		appliancetest.Eventually(t, time.Second, "the failure is recorded", func() bool {
			return len(c.Nodes[2].GetMessage(id).Attempts) == 1
		})

		sim.NetworkOf(t).Heal()
		// The retry must start without waiting for the periodic scan of the delivery queues. The
		// timeout is shorter than the scan interval, so that the test fails if the retry waits for
		// the scan.
		appliancetest.Eventually(t, 5*time.Second, "the retry arrives", func() bool { return attempts.Load() == 2 })
		node.WaitForStatus(id, "delivered")
	})
}

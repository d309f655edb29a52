package limits

import (
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"forebay/raftstate/limiter"
	"forebay/sink/anomaly"
	"forebay/sink/anomaly/anomalytest"
)

// The monitor must report an anomaly when one of this node's rate limit leases expires. The expiry
// is not an anomaly if the node has been unhealthy at any time since it obtained the lease.
func TestExpiredLeaseOfHealthyNodeIsAnAnomaly(t *testing.T) {
	for name, want := range map[string]int{
		"never renewed": 1, "returned": 0, "of another node": 0, "request failed": 0, "without quorum": 0, "frozen": 0,
	} {
		synctest.Test(t, func(t *testing.T) {
			state, start, seq := limiter.NewState(), time.Now(), map[uint16]uint64{}
			plans := func(string) (limiter.Limits, bool) {
				return limiter.Limits{Rate: 1000, Burst: 100, MaxConcurrent: 10}, true
			}
			requestLease := func(node uint16, reports ...limiter.AccountLeaseReport) {
				req := limiter.Request{Node: node, Session: 1, Seq: seq[node], Reports: reports}
				state.Apply(time.Since(start).Milliseconds(), &req, plans)
				seq[node]++
			}
			anomalies := anomalytest.NewLogWatcher(t)
			anomalies.AllowAnomalies(anomaly.LeaseExpiryCheck)
			usesCluster, failedRequests := true, uint64(0)
			monitor := &leaseMonitor{
				anomalies: anomaly.New(anomaly.LeaseExpiryCheck, slog.New(anomalies.Handler()), nil),
				expiredLeases: func(t int64) ([]string, int64) {
					return state.AccountsWithExpiredLeases(1, t), state.Now
				},
				leaseRequestStatus: func() (bool, uint64) { return usesCluster, failedRequests },
			}
			runChecks := func(count int) {
				for range count {
					time.Sleep(leaseCheckInterval)
					requestLease(2)
					monitor.checkExpiredLeases()
				}
			}
			requestLease(1)
			runChecks(3)
			time.Sleep(time.Second)
			leaseHolder := uint16(1)
			if name == "of another node" {
				leaseHolder = 2
			}
			requestLease(leaseHolder, limiter.AccountLeaseReport{Account: "acme", NeededTokens: 5, WantedSlots: 1})
			switch name {
			case "returned":
				requestLease(1, limiter.AccountLeaseReport{Account: "acme"})
			case "request failed":
				failedRequests++
			case "without quorum":
				usesCluster = false
				runChecks(1)
				usesCluster = true
			case "frozen":
				time.Sleep(limiter.LeaseDuration)
			}
			runChecks(20)
			if lines := anomalies.Anomalies(anomaly.LeaseExpiryCheck); len(lines) != want {
				t.Errorf("%s: got %q, want %d anomalies", name, lines, want)
			}
		})
	}
}

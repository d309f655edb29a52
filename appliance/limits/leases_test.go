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

// TestALeaseThatRunsOut is a catch, unless the node has had trouble since it got the lease.
func TestALeaseThatRunsOut(t *testing.T) {
	for what, want := range map[string]int{
		"forgotten": 1, "given back": 0, "of another node": 0, "cut off": 0, "alone": 0, "frozen": 0,
	} {
		synctest.Test(t, func(t *testing.T) {
			state, began, seq := limiter.NewState(), time.Now(), map[uint16]uint64{}
			plans := func(string) (limiter.Limits, bool) {
				return limiter.Limits{Rate: 1000, Burst: 100, Concurrent: 10}, true
			}
			ask := func(node uint16, entries ...limiter.Report) {
				q := limiter.Request{Node: node, Session: 1, Seq: seq[node], Reports: entries}
				state.Apply(time.Since(began).Milliseconds(), &q, plans)
				seq[node]++
			}
			log := anomalytest.Watch(t)
			log.Expect(anomaly.CheckLeases)
			usesCluster, failed := true, uint64(0)
			n := &leaseMonitor{
				anomalies:     anomaly.New(anomaly.CheckLeases, slog.New(log.Handler()), nil),
				expiredLeases: func(t int64) ([]string, int64) { return state.ExpiredLeases(1, t), state.Now },
				clusterStatus: func() (bool, uint64) { return usesCluster, failed },
			}
			looks := func(count int) {
				for range count {
					time.Sleep(leaseCheckInterval)
					ask(2)
					n.check()
				}
			}
			ask(1)
			looks(3)
			time.Sleep(time.Second)
			holder := uint16(1)
			if what == "of another node" {
				holder = 2
			}
			ask(holder, limiter.Report{Account: "acme", Needed: 5, WantedSlots: 1})
			switch what {
			case "given back":
				ask(1, limiter.Report{Account: "acme"})
			case "cut off":
				failed++
			case "alone":
				usesCluster = false
				looks(1)
				usesCluster = true
			case "frozen":
				time.Sleep(limiter.LeaseDuration)
			}
			looks(20)
			if lines := log.Anomalies(anomaly.CheckLeases); len(lines) != want {
				t.Errorf("%s: got %q, want %d catches", what, lines, want)
			}
		})
	}
}

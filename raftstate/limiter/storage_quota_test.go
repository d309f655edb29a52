package limiter

import (
	"fmt"
	"testing"
	"time"

	"forebay/appliance/test/testenv"
)

// Under any node and network faults, usage never exceeds the daily storage quota. A request gets
// either all the storage units that it needs or none. To prove that the test can detect a
// violation, it also runs a buggy cluster that forgets a crashed node's lease. That cluster must
// exceed the quota.
func TestStorageQuotaHoldsUnderFaults(t *testing.T) {
	const quota = 5000
	l := Limits{Rate: 400, Burst: 400, MaxConcurrent: 40, QuotaLimits: [3]int64{0, 0, quota}, TimeZone: "Europe/Berlin"}
	f := allFaults
	f.enforceLocallyWithoutQuorum, f.meanTimeBetweenPlanChanges, f.meanTimeBetweenCrashes = false, 0, 15*time.Second
	lowTrafficSeedCount := 0
	run := func(seed uint64, b injectedBug) error {
		sim := newSimulation(t, seed, 3, map[string]Limits{"a": l}, f, b)
		defer sim.close()
		sim.repeatAtRandomIntervals(500*time.Millisecond, func() {
			n, r := sim.randomNode(), &request{account: "a", messageCount: 1, storageUnits: 1 + sim.rng.Int64N(80)}
			sim.schedule(0, n, func() { n.serve(r) })
		})
		sim.runUntil(8 * time.Minute)
		for date, n := range sim.storageUnitsByDate {
			if n > quota {
				return fmt.Errorf("seed %d: %d units stored on %s, quota %d", seed, n, date, quota)
			}
		}
		if b == noBug && (len(sim.storageUnitsByDate) != 2 || sim.storageUnitsByDate["2026-03-28"] < quota/2 ||
			sim.storageUnitsByDate["2026-03-29"] < quota/2 ||
			sim.rejections[ReasonStorageQuota] == 0) {
			t.Logf("seed %d was inactive: stored %v, rejected %v", seed, sim.storageUnitsByDate, sim.rejections)
			lowTrafficSeedCount++
		}
		return sim.checkLimitsNotExceeded()
	}
	seedCount := testenv.IterationCount(2, 200)
	for seed := range uint64(seedCount) {
		if err := run(seed, noBug); err != nil {
			t.Error(err)
		}
	}
	checkFewSeedsHadLowTraffic(t, lowTrafficSeedCount, seedCount)
	for seed := range uint64(10) {
		if err := run(seed, bugForgetCrashedNodeLease); err != nil {
			t.Logf("control: %v", err)
			return
		}
	}
	t.Error("bugForgetCrashedNodeLease was not detected in 10 seeds")
}

// An account can use its whole storage quota, through any node. A request that exceeds the quota is
// rejected and told to retry at the next midnight in the account's time zone. A retry at that time
// is admitted. Rejected requests consume no quota.
func TestStorageQuotaCanBeFullyUsed(t *testing.T) {
	sim := newFaultFreeSimulation(t,
		Limits{Rate: 200, Burst: 200, MaxConcurrent: 6, QuotaLimits: [3]int64{0, 0, 1000}, TimeZone: "Europe/Berlin"})
	store := func(node int, units int64) (decision Decision) {
		// Other nodes may still hold unused tokens, and the cluster needs up to a second to reclaim
		// them. The request may be rejected until then, so retry a few times.
		for range 5 {
			r := &request{account: "a", messageCount: 1, storageUnits: units, duration: time.Millisecond}
			sim.schedule(0, sim.nodes[node], func() { sim.nodes[node].serve(r) })
			if decision = sim.awaitRequest(r).decision(); decision.RetryAfter == 0 ||
				decision.RetryAfter > 3*time.Second {
				break
			}
			sim.runUntil(sim.now + decision.RetryAfter)
		}
		return decision
	}
	for i, units := range []int64{300, 300, 300} {
		if decision := store(i, units); decision.Reason != ReasonNone {
			t.Fatalf("%d units on node %d: rejected with reason %v, want allowed", units, i, decision.Reason)
		}
	}
	decision, quotaResetsAt := store(0, 101), time.Date(2026, 3, 28, 23, 0, 0, 0, time.UTC)
	if wait := quotaResetsAt.Sub(simStartTime.Add(sim.now)); decision.Reason != ReasonStorageQuota ||
		decision.RetryAfter < wait || decision.RetryAfter > wait+3*time.Second {
		t.Errorf("101 units with 100 left: got reason %v and retry after %v, want bytes and %v",
			decision.Reason, decision.RetryAfter, wait)
	}
	if lastDecision := store(1, 100); lastDecision.Reason != ReasonNone {
		t.Errorf("100 units with 100 left: rejected with reason %v, want allowed", lastDecision.Reason)
	}
	sim.runUntil(sim.now + decision.RetryAfter)
	if store(2, 1000).Reason != ReasonNone {
		t.Error("rejected on the next day, want allowed")
	}
	if sim.storageUnitsByDate["2026-03-28"] != 1000 {
		t.Errorf("stored %v, want 1000 units on the first day", sim.storageUnitsByDate)
	}
}

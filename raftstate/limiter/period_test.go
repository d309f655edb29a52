package limiter

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"forebay/appliance/test/testenv"
)

// simStartTime is the wall-clock time at which simulations start. It is four minutes before
// midnight in Berlin. The day that starts at that midnight has only 23 hours, because daylight
// saving time begins.
var simStartTime = time.Date(2026, 3, 28, 22, 56, 0, 0, time.UTC)

func dateInBerlin(at time.Duration) string {
	berlin, err := time.LoadLocation("Europe/Berlin")
	if err != nil {
		panic(err)
	}
	return simStartTime.Add(at).In(berlin).Format(time.DateOnly)
}

// acceptedByDay counts an account's accepted messages per day, in the Europe/Berlin time zone.
func (sim *simulation) acceptedByDay(account string) map[string]int64 {
	countsByDay := map[string]int64{}
	for _, a := range sim.acceptancesByAccount[account] {
		countsByDay[dateInBerlin(a.acquiredAt)]++
	}
	return countsByDay
}

// checkFewSeedsHadLowTraffic fails the test if more than 2 % of its seeds were inactive. A seed is
// inactive if its run stayed so far below the quota that it could not have shown a violation. That
// happens when the random faults leave the simulated cluster without a leader for minutes.
func checkFewSeedsHadLowTraffic(t *testing.T, lowTrafficSeedCount, seedCount int) {
	t.Helper()
	if lowTrafficSeedCount > seedCount/50 {
		t.Errorf("%d of %d seeds had too little activity for a meaningful check",
			lowTrafficSeedCount, seedCount)
	}
}

// The number of messages accepted in one day never exceeds the daily quota, regardless of node and
// network faults. Neither an election nor a restart gives back quota that was already used.
//
// As a negative control, the test also injects a bug that makes the cluster forget a crashed node's
// lease. With that bug, the test expects the quota to be exceeded.
func TestDailyQuotaHoldsUnderFaults(t *testing.T) {
	const quota = 120
	l := Limits{Rate: 400, Burst: 400, MaxConcurrent: 40, QuotaLimits: [3]int64{0, quota}, TimeZone: "Europe/Berlin"}
	f := allFaults
	f.enforceLocallyWithoutQuorum, f.meanTimeBetweenPlanChanges, f.meanTimeBetweenCrashes = false, 0, 15*time.Second
	lowTrafficSeedCount := 0
	run := func(seed uint64, b injectedBug) error {
		sim := newSimulation(t, seed, 3, map[string]Limits{"a": l}, f, b)
		defer sim.close()
		sim.generateLoad("a", sim.randomNode, 700*time.Millisecond)
		sim.runUntil(8 * time.Minute)
		acceptedByDay := sim.acceptedByDay("a")
		for day, n := range acceptedByDay {
			if n > quota {
				return fmt.Errorf("seed %d: %d accepted on %s, quota %d", seed, n, day, quota)
			}
		}
		if b == noBug && (len(acceptedByDay) != 2 || acceptedByDay["2026-03-28"] < quota/2 ||
			acceptedByDay["2026-03-29"] < quota/2 || sim.rejections[ReasonDailyQuota] == 0) {
			t.Logf("seed %d was inactive: accepted %v, rejected %v", seed, acceptedByDay, sim.rejections)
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

// An account can use its whole message quota, on any node. A request over the quota must be told to
// retry at the end of the quota period, in the account's time zone. A retry at that time must be
// admitted. Messages rejected for exceeding the quota do not count against the rate limit. The
// account is notified when it has used 80 % and 100 % of the quota.
func TestMessageQuotaCanBeFullyUsed(t *testing.T) {
	for name, quotas := range map[string][3]int64{
		"day": {0, 50}, "month": {50, 0}, "both": {50, 50}, "month smaller than day": {50, 70},
	} {
		t.Run(name, func(t *testing.T) {
			l := Limits{Rate: 200, Burst: 200, MaxConcurrent: 6, QuotaLimits: quotas, TimeZone: "Europe/Berlin"}
			sim := newFaultFreeSimulation(t, l)
			var notifiedPercents []int64
			for _, n := range sim.nodes {
				n.client.cfg.OnQuotaThreshold = func(_ string, percent int64) {
					notifiedPercents = append(notifiedPercents, percent)
				}
			}
			totalAccepted, lastDecision := int64(0), Decision{}
			// The nodes take turns sending. Pause after each turn, because quota that a node has
			// reserved but not used becomes available to the other nodes only after a second.
			for i := range 9 {
				n, decision := sim.sendUntilRejected(sim.nodes[i%3], "a")
				totalAccepted, lastDecision = totalAccepted+n, decision
				sim.runUntil(sim.now + time.Second)
			}
			reason, periodEnd := ReasonDailyQuota, time.Date(2026, 3, 28, 23, 0, 0, 0, time.UTC)
			if quotas[0] > 0 {
				reason, periodEnd = ReasonMonthlyQuota, time.Date(2026, 3, 31, 22, 0, 0, 0, time.UTC)
			}
			wait := periodEnd.Sub(simStartTime.Add(sim.now))
			if totalAccepted != 50 || lastDecision.Reason != reason || lastDecision.RetryAfter < wait ||
				lastDecision.RetryAfter > wait+3*time.Second {
				t.Errorf("%d accepted, then rejected with reason %v and retry after %v; want 50, %v and %v",
					totalAccepted, lastDecision.Reason, lastDecision.RetryAfter, reason,
					wait)
			}
			want := "[80 100]"
			if quotas[0] == quotas[1] {
				want = "[80 80 100 100]"
			}
			slices.Sort(notifiedPercents)
			if fmt.Sprint(notifiedPercents) != want {
				t.Errorf("got threshold notifications %v %%, want %s", notifiedPercents, want)
			}
			if usage := sim.state.Usage("a", l); usage.SpentTokens > 50 {
				t.Errorf("rejected messages were counted as spent: %+v", usage)
			}
			if reason == ReasonDailyQuota {
				sim.runUntil(sim.now + lastDecision.RetryAfter)
				if r := sim.awaitRequest(sim.send(sim.nodes[0], "a", 1)); r.acquiredTokens != 1 {
					t.Errorf("rejected on the next day: %+v", r.decision())
				}
			}
		})
	}
}

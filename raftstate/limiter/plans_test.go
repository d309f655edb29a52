package limiter

import (
	"testing"
	"time"

	"forebay/appliance/test/testenv"
)

// Once a node has learned that a plan's limits were lowered, it must admit nothing beyond the new
// limits. The test lowers the limits under heavy load. Meanwhile one node crashes while holding a
// lease, another node is partitioned, and some messages fail after admission.
//
// To prove that it can detect a violation, the test also runs with an injected bug that makes a
// node keep its old lease. That run must exceed the limits.
func TestScenario09LoweredPlanIsEnforcedUnderLoad(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	originalLimits, loweredLimits := Limits{Rate: 400, Burst: 80, MaxConcurrent: 40},
		Limits{Rate: 40, Burst: 10, MaxConcurrent: 4}
	run := func(t *testing.T, seed uint64, b injectedBug) error {
		sim := newSimulation(t, seed, 3, map[string]Limits{"a": originalLimits},
			faults{maxDelay: 5 * time.Millisecond, lossProbability: 0.02, duplicateProbability: 0.1,
				rejectAfterAdmitProbability: 0.2}, b)
		defer sim.close()
		sim.meanRequestTime = 300 * time.Millisecond // how long requests stay in flight
		sim.generateLoad("a", sim.randomNode, 2*time.Millisecond)
		sim.runUntil(20 * time.Second)
		loweredAt, crashedNode, partitionedNode := sim.now, sim.followers()[0], sim.followers()[1]
		if n := sim.countAcceptedBetween("a", loweredAt-simWindow, loweredAt); n < int(loweredLimits.Rate) ||
			!crashedNode.client.holdsAnyLease() ||
			!partitionedNode.client.holdsAnyLease() {
			t.Fatalf("seed %d: setup: too little load (%d accepted) or no leases before the plan change", seed, n)
		}
		partitionedNode.partition(5 * time.Second)
		sim.changePlan("a", loweredLimits)
		sim.schedule(sim.randomDurationUpTo(2*maxReplicationLag), nil, crashedNode.crash)
		sim.runUntil(45 * time.Second)
		if n := sim.countAcceptedBetween("a", loweredAt+simWindow, sim.now); n < int(loweredLimits.Rate) {
			t.Errorf("seed %d: only %d accepted under the new plan", seed, n)
		}
		return sim.checkLimitsNotExceeded()
	}
	for seed := range uint64(testenv.IterationCount(2, 4)) {
		if err := run(t, seed, noBug); err != nil {
			t.Errorf("seed %d: %v", seed, err)
		}
	}
	for seed := range uint64(10) {
		if err := run(t, seed, bugLeaseSurvivesDowngrade); err != nil {
			t.Logf("control, seed %d: %v", seed, err)
			return
		}
	}
	t.Error("bugLeaseSurvivesLowering was not detected in 10 seeds")
}

// Lowering a plan's limits revokes the node's lease. Until the cluster grants a new lease, the node
// must not spend tokens left over from the old lease. It must not reuse the concurrency slot of a
// finished request either.
func TestLoweringPlanLimitsRevokesLease(t *testing.T) {
	highLimits, lowLimits := Limits{Rate: 100, Burst: 50, MaxConcurrent: 9},
		Limits{Rate: 90, Burst: 50, MaxConcurrent: 9}
	for name, l := range map[string]Limits{"lowered": lowLimits, "unchanged": highLimits} {
		t.Run(name, func(t *testing.T) {
			client := NewClient(Config{Node: 1, LeaseServer: stubLeaseServer{}}, 1)
			acct := touchAccount(client, "a", highLimits, 0)
			acct.lease = localLease{
				tokens: tokenCounts{free: 20}, slots: concurrencySlotCounts{maxInFlight: 2}, expiresAt: time.Hour,
			}
			p, _ := client.Admit(t.Context(), "a", highLimits)
			other, _ := client.Admit(t.Context(), "a", highLimits)
			p.AcquireTokens(t.Context(), 5, 0)
			client.UpdatePlans(func(string) (Limits, bool) { return l, true })
			other.Release()
			p.ChargeOrRefundTokens(2)
			want := int64(18)
			if l == lowLimits {
				want = 0
			}
			if freeTokens, hasSlot := acct.lease.tokens.free, acct.hasFreeSlotLocked(); freeTokens != want ||
				hasSlot != (l == highLimits) {
				t.Errorf("got %d free tokens, want %d; free slot: %v", freeTokens, want, hasSlot)
			}
		})
	}
}

// If a node requests a lease and the account's plan is lowered before the response arrives, the
// node must ignore the granted lease. The cluster may have computed that grant under the old plan.
func TestGrantFromBeforePlanDowngradeIsIgnored(t *testing.T) {
	highLimits, lowLimits := Limits{Rate: 100, Burst: 50, MaxConcurrent: 9},
		Limits{Rate: 10, Burst: 5, MaxConcurrent: 2}
	for name, planLowered := range map[string]bool{"lowered": true, "unchanged": false} {
		t.Run(name, func(t *testing.T) {
			acct := &accountState{account: "a", limits: highLimits}
			acct.takeSlotLocked(0)
			acct.buildLeaseReportLocked(time.Second)
			if planLowered {
				acct.setLimitsLocked(lowLimits)
			}
			acct.applyGrantLocked(&LeaseGrant{Tokens: 7, ConcurrencySlots: 5}, time.Second, time.Second)
			if got := acct.lease.tokens.free > 0 && acct.hasFreeSlotLocked(); got == planLowered {
				t.Errorf("got %d tokens and %d slots, with one request in flight",
					acct.lease.tokens.free, acct.lease.slots.maxInFlight)
			}
			report := acct.buildLeaseReportLocked(2 * time.Second)
			if want := map[bool]int64{true: 0, false: 7}[planLowered]; report.UnspentTokens != want {
				t.Errorf("the report has Held = %d, want %d", report.UnspentTokens, want)
			}
		})
	}
}

// A rejection that was decided under the old plan may arrive after the plan's limits were raised.
// That rejection must not be cached, or it would block the account for rejectionCacheTTL.
func TestRejectionFromBeforePlanUpgradeIsNotCached(t *testing.T) {
	lowLimits, highLimits := Limits{Rate: 10, Burst: 5, MaxConcurrent: 2},
		Limits{Rate: 100, Burst: 50, MaxConcurrent: 9}
	for name, planRaised := range map[string]bool{"raised": true, "unchanged": false} {
		t.Run(name, func(t *testing.T) {
			acct := &accountState{account: "a", limits: lowLimits}
			acct.buildLeaseReportLocked(time.Second)
			if planRaised {
				acct.setLimitsLocked(highLimits)
			}
			acct.applyGrantLocked(&LeaseGrant{Reason: ReasonRateLimit, RetryAfterMillis: 30_000}, time.Second,
				time.Second)
			if isCached := acct.cachedRejection.isUnexpired(time.Second); isCached == planRaised {
				t.Errorf("got cached rejection %s until %s",
					acct.cachedRejection.reason, acct.cachedRejection.cachedUntil)
			}
			if slotsRejected := acct.cachedRejection.nextSlotRequestAt > 0; slotsRejected == planRaised {
				t.Errorf("got cached slot rejection until %s", acct.cachedRejection.nextSlotRequestAt)
			}
			acct.buildLeaseReportLocked(2 * time.Second)
			acct.applyGrantLocked(&LeaseGrant{Reason: ReasonRateLimit, RetryAfterMillis: 30_000}, 2*time.Second,
				2*time.Second)
			if acct.cachedRejection.reason != ReasonRateLimit {
				t.Error("the rejection in the next response was not cached")
			}
		})
	}
}

// An account hits its rate limit, and then the limits of its plan are raised. The account's
// messages must then be admitted up to the new limits.
func TestScenario10RaisingLimitsAdmitsPreviouslyRejectedClient(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	sim := newFaultFreeSimulation(t, scenarioLimits)
	sim.expectAcceptedThenRejected(t, sim.nodes[0], scenarioLimits.Rate, ReasonRateLimit)
	raisedLimits := Limits{
		Rate: 3 * scenarioLimits.Rate, Burst: 3 * scenarioLimits.Burst, MaxConcurrent: scenarioLimits.MaxConcurrent,
	}
	sim.changePlan("a", raisedLimits)
	sim.runUntil(sim.now + time.Second)
	got := int64(0)
	// The new plan's larger token bucket fills gradually, even while the account spends tokens.
	for until := sim.now + simWindow/2; sim.now < until; sim.runUntil(sim.now + time.Second/10) {
		n, _ := sim.sendUntilRejected(sim.nodes[1], "a")
		got += n
	}
	if got < raisedLimits.Rate/3 {
		t.Errorf("only %d more accepted within the same window", got)
	}
	sim.expectWithinLimits(t, "a")
}

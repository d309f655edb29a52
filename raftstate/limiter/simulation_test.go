package limiter

import (
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"forebay/appliance/test/testenv"
)

// allFaults enables every fault that the protocol must tolerate.
var allFaults = faults{lossProbability: 0.02, duplicateProbability: 0.1, maxDelay: 20 * time.Millisecond,
	lateDuplicateProbability: 0.3, meanTimeBetweenElections: 40 * time.Second,
	meanTimeBetweenCrashes:   50 * time.Second,
	meanTimeBetweenShutdowns: 100 * time.Second, meanTimeBetweenDiskLosses: 150 * time.Second,
	meanTimeBetweenPauses: 60 * time.Second, meanTimeBetweenPartitions: 90 * time.Second,
	meanTimeBetweenPlanChanges: 30 * time.Second, maxClockDrift: 0.001, rejectAfterAdmitProbability: 0.05,
	enforceLocallyWithoutQuorum: true,
	lowPriorityProbability:      0.3}

var simPlans = map[string]Limits{
	"hot":      {Rate: 200, Burst: 40, MaxConcurrent: 20},
	"small":    {Rate: 3, Burst: 1, MaxConcurrent: 1},
	"moving":   {Rate: 60, Burst: 60, MaxConcurrent: 4},
	"changing": {Rate: 100, Burst: 20, MaxConcurrent: 10},
}

func simulate(t testing.TB, seed uint64, f faults, b injectedBug, length time.Duration) (*simulation, error) {
	sim := newSimulation(t, seed, 3, maps.Clone(simPlans), f, b)
	defer sim.close()
	sim.generateLoad("hot", sim.randomNode, 25*time.Millisecond)
	sim.generateLoad("small", sim.randomNode, 700*time.Millisecond)
	sim.generateLoad("moving", func() *simNode {
		return sim.nodes[int(sim.now/(7*time.Second))%3]
	}, 80*time.Millisecond)
	sim.generateLoad("changing", sim.randomNode, 60*time.Millisecond)
	sim.runUntil(length)
	return sim, sim.checkLimitsNotExceeded()
}

func TestProperty13_SlidingWindowUnderFaults(t *testing.T) {
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	steps, accepted, faultCounts := 0, map[string]int{}, map[string]int{}
	seeds := testenv.IterationCount(2, 200)
	for seed := range uint64(seeds) {
		sim, err := simulate(t, seed, allFaults, noBug, 8*time.Minute)
		if err != nil {
			t.Fatalf("seed %d: %v", seed, err)
		}
		steps += sim.stepCount
		for account, acceptances := range sim.acceptancesByAccount {
			accepted[account] += len(acceptances)
		}
		for fault, n := range sim.faultCounts {
			faultCounts[fault] += n
		}
	}
	t.Logf("%d steps, accepted %v", steps, accepted)
	for _, fault := range slices.Sorted(maps.Keys(faultCounts)) {
		t.Logf("%6d × %s", faultCounts[fault], fault)
	}
	for account, minAccepted := range map[string]int{"hot": 4000, "small": 40, "moving": 1000, "changing": 1500} {
		if n := accepted[account]; n < seeds*minAccepted {
			t.Errorf("only %d messages of account %s accepted: too little activity for a meaningful check", n, account)
		}
	}
	for _, fault := range []string{"command lost with its leader", "leader lost between grant and response",
		"node crashed with a lease", "node shut down", "node lost its disk", "node paused",
		"node partitioned",
		"message accepted without quorum", "request lost", "response lost", "request duplicated"} {
		if faultCounts[fault] == 0 {
			t.Errorf("fault never occurred: %s", fault)
		}
	}
}

// The simulation must be deterministic, or its failures could not be reproduced.
func TestSimulationIsDeterministic(t *testing.T) {
	history := func(seed uint64) string {
		sim, err := simulate(t, seed, allFaults, noBug, 2*time.Minute)
		return fmt.Sprint(err, sim.stepCount, sim.commandCount, sim.acceptancesByAccount, sim.faultCounts) +
			string(encodeState(sim.state))
	}
	firstHistory, secondHistory := history(1), history(1)
	if firstHistory != secondHistory {
		t.Error("one seed gave two histories")
	}
	if firstHistory == history(2) {
		t.Error("two seeds gave the same history")
	}
}

// checkLimitsNotExceeded must report a violation for each injected bug. With the same seed and no
// injected bug, it must report no violation.
func TestCheckerDetectsInjectedBugs(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	const length = 3 * time.Minute
	seedsWithControlRun := map[uint64]bool{} // the seeds that have already had a control run without an injected bug
	for _, b := range bugsForRandomSimulation {
		t.Run(string(b), func(t *testing.T) {
			for seed := range uint64(20) {
				_, violationErr := simulate(t, seed, allFaults, b, length)
				if violationErr == nil {
					continue
				}
				t.Logf("seed %d: %v", seed, violationErr)
				if seedsWithControlRun[seed] {
					return
				}
				seedsWithControlRun[seed] = true
				if _, err := simulate(t, seed, allFaults, noBug, length); err != nil {
					t.Errorf("without the bug: %v", err)
				}
				return
			}
			t.Error("not detected in 20 seeds")
		})
	}
}

// Even if a client sends more messages than its plan allows, its messages must be accepted at
// nearly the plan's full rate.
func TestClientOverLimitStillGetsNearlyFullRate(t *testing.T) {
	for name, test := range map[string]struct {
		pickNode func(sim *simulation) *simNode
		want     float64
	}{
		"one node":    {func(sim *simulation) *simNode { return sim.nodes[0] }, 0.97},
		"three nodes": {func(sim *simulation) *simNode { return sim.randomNode() }, 0.95},
	} {
		t.Run(name, func(t *testing.T) {
			l := Limits{Rate: 1000, Burst: 200, MaxConcurrent: 1000}
			sim := newSimulation(t, 1, 3, map[string]Limits{"a": l}, reliableNetwork, noBug)
			sim.generateLoad("a", func() *simNode { return test.pickNode(sim) }, 5*time.Millisecond)
			sim.runUntil(2 * time.Minute)
			sim.expectWithinLimits(t, "a")
			fractionOfPlan := float64(len(sim.acceptancesByAccount["a"])) / (120/simWindow.Seconds()*float64(l.Rate) +
				float64(l.Burst))
			t.Logf("%.4f of the plan", fractionOfPlan)
			if fractionOfPlan < test.want {
				t.Errorf("got %.4f of the plan, want at least %.2f", fractionOfPlan, test.want)
			}
		})
	}
}

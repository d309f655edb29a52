package limiter

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
)

// scenarioStep is one event, such as a request or a crash, in a randomly generated test scenario.
type scenarioStep struct {
	Kind   string
	Delay  time.Duration
	Node   int
	Amount int64 // messages, dropped responses or seconds, depending on Kind
	Limits Limits
}

var limitsGen = rapid.Custom(drawLimits)

// scenarioStepsGen generates random event sequences. The events are requests, batches, crashes,
// graceful restarts, node pauses, partitions, elections, dropped responses and plan changes. At
// each election, the limiter's state is also restored from a snapshot.
var scenarioStepsGen = rapid.SliceOfN(rapid.Custom(func(t *rapid.T) scenarioStep {
	return scenarioStep{
		Kind: rapid.SampledFrom([]string{"messages", "messages", "messages", "messages", "batch", "batch", "in flight",
			"crash", "stop", "pause", "partition", "elect", "drop responses", "plan"}).Draw(t, "kind"),
		Delay: time.Duration(rapid.SampledFrom([]int{0, 1, 10, 300, 2000, 11_000}).Draw(t,
			"after")) * time.Millisecond,
		Node:   rapid.IntRange(0, 2).Draw(t, "node"),
		Amount: rapid.Int64Range(1, 40).Draw(t, "amount"),
		Limits: limitsGen.Draw(t, "limits"),
	}
}), 1, 25)

// runScenarioSteps runs a sequence of requests and faults for an account, and then waits until all
// nodes have recovered.
func (sim *simulation) runScenarioSteps(account string, steps []scenarioStep) {
	var slowRequests []*request
	for _, s := range steps {
		sim.runUntil(sim.now + s.Delay)
		n := sim.nodes[s.Node]
		switch s.Kind {
		case "messages":
			for range s.Amount {
				sim.send(n, account, 1)
			}
		case "batch":
			sim.send(n, account, s.Amount)
		case "in flight":
			r := sim.send(n, account, 1)
			r.duration, slowRequests = time.Duration(s.Amount)*time.Second, append(slowRequests, r)
		case "crash":
			n.crash()
		case "stop":
			n.shutDown()
		case "pause":
			n.pause(time.Duration(s.Amount) * time.Second / 4)
		case "partition":
			n.partition(time.Duration(s.Amount) * time.Second)
		case "elect":
			sim.deposeLeader()
		case "drop responses":
			sim.pendingDropsByKind["response"] += int(s.Amount) / 8
		case "plan":
			sim.changePlan(account, s.Limits)
		}
	}
	clear(sim.pendingDropsByKind)
	sim.runUntil(sim.now + 50*time.Second)
	// A request that has waited for a partition to end can still hold a concurrency slot.
	if slices.ContainsFunc(slowRequests, func(r *request) bool { return !r.done }) {
		sim.runUntil(sim.now + 50*time.Second)
	}
}

// runRandomScenarioAndCheck runs a random sequence of requests and faults for an account with a
// random plan. It then calls f to inspect the simulation, and checks that no limit was exceeded.
func runRandomScenarioAndCheck(t *testing.T, f func(rt *rapid.T, sim *simulation) error) {
	testenv.CheckProperty(t, func(rt *rapid.T) {
		sim := newSimulation(t, rapid.Uint64Range(0, 1000).Draw(rt, "seed"), 3, map[string]Limits{"a": drawLimits(rt)},
			fastNetwork, noBug)
		defer sim.close()
		sim.runScenarioSteps("a", scenarioStepsGen.Draw(rt, "history"))
		err := f(rt, sim)
		if err == nil {
			err = sim.checkLimitsNotExceeded()
		}
		if err != nil {
			rt.Fatal(err)
		}
		// restoreSnapshot also checks that the snapshot gives the same state as replaying the Raft
		// log.
		sim.restoreSnapshot()
	})
}

// The event sequences from scenarioStepsGen must include every kind of fault. The test uses fixed
// seeds, because a hundred random sequences sometimes lack the rarest fault.
func TestGeneratedEventsIncludeEveryFault(t *testing.T) {
	countByEventKind := map[string]int{}
	for seed := range 100 {
		limits := map[string]Limits{"a": rapid.Custom(drawLimits).Example(seed)}
		sim := newSimulation(t, uint64(seed), 3, limits, fastNetwork, noBug)
		sim.runScenarioSteps("a", scenarioStepsGen.Example(seed))
		for fault, n := range sim.faultCounts {
			countByEventKind[fault] += n
		}
		countByEventKind["leaders"] += int(sim.term) - 1
		countByEventKind["plans"] += len(sim.plans["a"]) - 1
		sim.close()
	}
	for _, fault := range []string{"node crashed with a lease", "node shut down", "node partitioned",
		"node paused",
		"response lost", "leaders", "plans"} {
		if countByEventKind[fault] == 0 {
			t.Errorf("no history included this fault: %s", fault)
		}
	}
	t.Logf("seen: %v", countByEventKind)
}

// After any sequence of requests and faults, each node must have stayed within the limits of the
// newest plan version that it had received. Once all earlier usage has expired, the account must be
// able to send exactly what its plan allows.
//
// The test sends one request before it waits for the usage to expire. That request is needed
// because, after a plan change, the token bucket switches to the new refill rate only on the next
// request.
func TestProperty11_LimitMatchesPlanAfterAnyHistory(t *testing.T) {
	runRandomScenarioAndCheck(t, func(rt *rapid.T, sim *simulation) error {
		sim.awaitRequest(sim.send(sim.randomNode(), "a", 1))
		l, _ := sim.currentLimits("a")
		refillTime := time.Duration(float64(l.Burst)/float64(l.Rate)*float64(simWindow)) + time.Second
		sim.runUntil(sim.now + LeaseDuration + concurrencySlotGracePeriod + 2*simWindow + refillTime)
		start := sim.now
		n, decision := sim.sendUntilRejected(sim.nodes[rapid.IntRange(0, 2).Draw(rt, "node")], "a")
		refilledTokens := int64(float64(sim.now-start)/float64(simWindow)*float64(l.Rate)) + 1
		if n < min(l.Rate, l.Burst) || n > min(l.Rate, l.Burst+refilledTokens) {
			return fmt.Errorf("a burst of %d was accepted in %v, then rejected with reason %v; limits %+v",
				n, sim.now-start, decision.Reason, l)
		}
		return nil
	})
}

// After any sequence of requests and faults, a rejected client that waits for RetryAfter is
// admitted, on any node.
func TestProperty12_ClientThatWaitsForRetryAfterIsAlwaysAdmitted(t *testing.T) {
	runRandomScenarioAndCheck(t, func(rt *rapid.T, sim *simulation) error {
		for i := range 3 {
			l, _ := sim.currentLimits("a")
			_, decision := sim.sendUntilRejected(sim.nodes[rapid.IntRange(0, 2).Draw(rt, "rejecting node")], "a")
			wait := (decision.RetryAfter + time.Second - 1) / time.Second * time.Second
			if wait < time.Second || wait > 2*simWindow {
				return fmt.Errorf("round %d: rejected with reason %v and an implausible wait of %v; limits %+v",
					i, decision.Reason, wait, l)
			}
			sim.runUntil(sim.now + wait)
			if n, retryDecision := sim.sendUntilRejected(sim.nodes[rapid.IntRange(0, 2).Draw(rt, "admitting node")],
				"a"); n == 0 {
				return fmt.Errorf("round %d: rejected with reason %v after waiting %v for reason %v; limits %+v",
					i, retryDecision.Reason, wait,
					decision.Reason, l)
			}
		}
		return nil
	})
}

package limiter

import (
	"fmt"
	"maps"
	"testing"
	"time"

	"forebay/appliance/test/testenv"
)

// This file has the scenario tests that need a longer simulation. The short ones
// are in scenarios_short_test.go.

// reliableNetwork delays messages, and has no other faults.
var reliableNetwork = faults{maxDelay: 5 * time.Millisecond}

// expectWithinLimits checks that no limit was exceeded, and that each of the accounts had at least
// one message accepted.
func (sim *simulation) expectWithinLimits(t *testing.T, accounts ...string) {
	t.Helper()
	if err := sim.checkLimitsNotExceeded(); err != nil {
		t.Fatal(err)
	}
	for _, a := range accounts {
		if len(sim.acceptancesByAccount[a]) == 0 {
			t.Errorf("no message of account %s was accepted, so the check is vacuous", a)
		}
	}
}

// countAcceptedBetween counts the messages accepted in the interval [from, to) of simulation time.
func (sim *simulation) countAcceptedBetween(account string, from, to time.Duration) (n int) {
	for _, a := range sim.acceptancesByAccount[account] {
		if a.at >= from && a.at < to {
			n++
		}
	}
	return n
}

// A leader that is cut off from the cluster must grant nothing, not even to its own node. The
// isolated leader keeps appending lease requests to its Raft log, but they are never committed and
// get no response. Meanwhile, a new leader continues from the earlier state. As a negative control,
// the test also lets the isolated leader respond from its uncommitted entries, which must violate
// the rate limit.
func TestScenario07IsolatedLeaderGrantsNothing(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	run := func(seed uint64, grantsBeforeCommit bool) (*simulation, error) {
		sim := newSimulation(t, seed, 3, map[string]Limits{"a": {Rate: 60, Burst: 60, MaxConcurrent: 60}},
			reliableNetwork, noBug)
		sim.generateLoad("a", sim.randomNode, 10*time.Millisecond)
		sim.runUntil(2 * time.Second)
		isolatedLeader := sim.leader
		if grantsBeforeCommit {
			// Inject a bug: once the leader is isolated, it applies uncommitted Raft log entries
			// and so grants leases to itself.
			isolatedLeader.uncommittedState = decodeState(encodeState(sim.state))
		}
		isolatedLeader.partition(20 * time.Second)
		sim.runUntil(40 * time.Second)
		return sim, sim.checkLimitsNotExceeded()
	}
	for seed := range uint64(5) {
		sim, err := run(seed, false)
		if err != nil {
			t.Fatalf("seed %d: %v", seed, err)
		}
		if sim.countAcceptedBetween("a", 4*time.Second, 22*time.Second) == 0 {
			t.Errorf("seed %d: the majority accepted nothing while the old leader was isolated", seed)
		}
		if sim.countAcceptedBetween("a", 25*time.Second, 40*time.Second) == 0 {
			t.Errorf("seed %d: nothing was accepted after the partition healed", seed)
		}
	}
	for seed := range uint64(20) {
		if _, err := run(seed, true); err != nil {
			t.Logf("control, seed %d: %v", seed, err)
			return
		}
	}
	t.Error("a leader that grants leases without quorum was not detected in 20 seeds")
}

// An account is deleted and recreated while nodes hold leases for it. Tokens spent before the
// deletion count against the new account of the same name.
func TestScenario11AccountDeletedAndRecreated(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	for seed := range uint64(5) {
		l := Limits{Rate: 50, Burst: 50, MaxConcurrent: 20}
		plans := map[string]Limits{"a": l, "other": l}
		sim := newSimulation(t, seed, 3, plans, allFaults, noBug)
		sim.generateLoad("a", sim.randomNode, 20*time.Millisecond)
		sim.generateLoad("other", sim.randomNode, 50*time.Millisecond)
		for i := range 6 {
			deletedAt := time.Duration(5+10*i) * time.Second
			sim.schedule(deletedAt, nil, func() { sim.changePlan("a", Limits{}) })
			sim.schedule(deletedAt+sim.randomDurationUpTo(4*time.Second), nil, func() { sim.changePlan("a", l) })
		}
		sim.runUntil(80 * time.Second)
		sim.expectWithinLimits(t, "a", "other")
	}
}

// Many accounts send their first request within one second. The requests are spread over three
// nodes. Each request must be admitted once, and the nodes' lease requests must be batched into a
// small number of Raft commands. Once the accounts' spent tokens have expired, no limiter state may
// remain. The test uses 20,000 accounts, or 100,000 in a soak run.
func TestScenario14ManyNewAccountsShareFewRaftCommands(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	accountCount := testenv.IterationCount(20_000, 100_000)
	plans := make(map[string]Limits, accountCount)
	for i := range accountCount {
		plans[fmt.Sprint("cold-", i)] = Limits{Rate: 10, Burst: 5, MaxConcurrent: 5}
	}
	sim := newSimulation(t, 1, 3, plans, reliableNetwork, noBug)
	at := time.Duration(0)
	for i := range accountCount {
		n := sim.randomNode()
		at += time.Second / time.Duration(accountCount)
		sim.schedule(at, n, func() { n.serve(&request{account: fmt.Sprint("cold-", i), messageCount: 1}) })
	}
	sim.runUntil(3 * time.Second)
	admittedCount := 0
	for _, acceptances := range sim.acceptancesByAccount {
		admittedCount += len(acceptances)
	}
	if admittedCount != accountCount {
		t.Errorf("%d of %d first requests were admitted", admittedCount, accountCount)
	}
	if err := sim.checkLimitsNotExceeded(); err != nil {
		t.Error(err)
	}
	t.Logf("%d accounts, %d in the replicated state, %d commands",
		admittedCount, sim.state.UsageByAccount.Len(), sim.commandCount)
	if int(sim.commandCount) > accountCount/50 {
		t.Errorf("got %d commands: the lease requests are not batched", sim.commandCount)
	}
	later := (sim.now + LeaseDuration + time.Hour).Milliseconds()
	sim.state.DeleteIdleAccounts(later, sim.state.IdleAccounts(later))
	if n := sim.state.UsageByAccount.Len(); n != 0 {
		t.Errorf("got %d accounts in the state after all usage expired, want none", n)
	}
}

// The test repeatedly crashes all nodes at once, at moments when every rate limit token is leased
// to a node. The plan's limits must still hold.
func TestScenario19LimitsHoldWhenAllNodesRestart(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	for seed := range uint64(5) {
		sim := newSimulation(t, seed, 3, maps.Clone(simPlans), reliableNetwork, noBug)
		sim.generateLoad("hot", sim.randomNode, 10*time.Millisecond)
		sim.generateLoad("small", sim.randomNode, 300*time.Millisecond)
		for i := range 8 {
			sim.schedule(time.Duration(3+7*i)*time.Second, nil, func() {
				for _, n := range sim.nodes {
					n.crash()
				}
			})
		}
		sim.runUntil(70 * time.Second)
		sim.expectWithinLimits(t, "hot", "small")
		if n := sim.countAcceptedBetween("hot", 62*time.Second, 70*time.Second); n == 0 {
			t.Errorf("seed %d: nothing was accepted after the last restart", seed)
		}
	}
}

// A node disappears permanently while it holds leases, which are time-limited shares of an
// account's limits. Those leases must count against the limits until they are certain to have
// expired. After that, the other nodes can use the full limits.
func TestScenario20NodeRemovedWhileItHoldsLeases(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	for seed := range uint64(testenv.IterationCount(2, 5)) {
		l := Limits{Rate: 120, Burst: 120, MaxConcurrent: 9}
		sim := newSimulation(t, seed, 3, map[string]Limits{"a": l}, reliableNetwork, noBug)
		sim.generateLoad("a", sim.randomNode, 15*time.Millisecond)
		sim.runUntil(3 * time.Second)
		removedNode := sim.nodes[2]
		holdsSlots := func() bool {
			a := sim.state.UsageByAccount.Get("a")
			i, found := a.findLease(removedNode.id)
			return found && a.Leases[i].ConcurrencySlots > 0
		}
		for !holdsSlots() {
			sim.runUntil(sim.now + time.Millisecond)
			if sim.now > 10*time.Second {
				t.Fatalf("seed %d: setup: the node holds no lease", seed)
			}
		}
		removedNode.terminate() // the node never restarts
		sim.nodes = sim.nodes[:2]
		end := sim.now + LeaseDuration + concurrencySlotGracePeriod + 2*simWindow
		sim.runUntil(end + 10*simWindow)
		sim.expectWithinLimits(t, "a")
		if _, found := sim.state.UsageByAccount.Get("a").findLease(removedNode.id); found {
			t.Errorf("seed %d: the removed node's lease still counts", seed)
		}
		got, want := sim.countAcceptedBetween("a", end, end+10*simWindow), int(10*l.Rate)
		if got < want*95/100 {
			t.Errorf("seed %d: the other nodes accepted %d of %d after the lease had expired", seed, got, want)
		}
	}
}

// A node is paused until its lease has expired and its tokens have gone to other nodes. The node's
// clock keeps running. After resuming, the node must not spend the expired lease. A message whose
// disk write spans the pause counts toward the limit at the time when the message got its token.
//
// As a negative control, the test also injects a bug that makes the node spend its expired lease,
// and expects the limit to be violated.
func TestScenario05NodePausedForLongerThanItsLease(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	run := func(seed uint64, b injectedBug) *simulation {
		sim := newSimulation(t, seed, 3, map[string]Limits{"a": {Rate: 100, Burst: 100, MaxConcurrent: 9}},
			reliableNetwork, b)
		defer sim.close()
		sim.generateLoad("a", sim.randomNode, 20*time.Millisecond)
		n := sim.randomNode()
		for n.localTokens() < 5 && sim.now < time.Minute {
			sim.runUntil(sim.now + time.Millisecond)
		}
		if n.localTokens() < 5 {
			t.Errorf("seed %d: setup: the node holds too few tokens", seed)
		}
		n.pause(LeaseDuration + 2*simWindow + sim.randomDurationUpTo(LeaseDuration))
		sim.runUntil(n.pausedUntil + 2*simWindow)
		return sim
	}
	for seed := range uint64(testenv.IterationCount(2, 5)) {
		run(seed, noBug).expectWithinLimits(t, "a")
	}
	for seed := range uint64(20) {
		if err := run(seed, bugSpendAfterExpiry).checkLimitsNotExceeded(); err != nil {
			t.Logf("control, seed %d: %v", seed, err)
			return
		}
	}
	t.Error("bugSpendAfterExpiry was not detected in 20 seeds")
}

package limiter

import (
	"testing"
	"time"

	"forebay/appliance/test/testenv"
)

// This file has the short scenario tests. Each one provokes a specific situation
// in the simulation, and also asserts that the situation occurred.

// fastNetwork is a network without faults and with a short delay.
var fastNetwork = faults{maxDelay: 2 * time.Millisecond}

var scenarioLimits = Limits{Rate: 60, Burst: 60, MaxConcurrent: 6}

func newFaultFreeSimulation(t *testing.T, l Limits) *simulation {
	sim := newSimulation(t, 1, 3, map[string]Limits{"a": l}, fastNetwork, noBug)
	sim.runUntil(time.Second)
	return sim
}

// followers returns all nodes except the leader.
func (sim *simulation) followers() (followers []*simNode) {
	for _, n := range sim.nodes {
		if n != sim.leader {
			followers = append(followers, n)
		}
	}
	return followers
}

// expectAcceptedThenRejected sends single messages until one is rejected, and checks the number of
// accepted messages and the rejection reason.
func (sim *simulation) expectAcceptedThenRejected(
	t *testing.T, n *simNode, want int64, reason RejectionReason,
) Decision {
	t.Helper()
	got, decision := sim.sendUntilRejected(n, "a")
	if got != want || decision.Reason != reason {
		t.Errorf("node %d at %v: %d accepted, then %v; want %d, then %v",
			n.id, sim.now, got, decision.Reason, want, reason)
	}
	return decision
}

// replicatedLease returns the node's lease for account "a", according to the replicated state.
func (sim *simulation) replicatedLease(n *simNode) Lease {
	l, _ := sim.currentLimits("a")
	for _, lease := range sim.state.Usage("a", l).Leases {
		if lease.Node == n.id {
			return lease
		}
	}
	return Lease{}
}

// localTokens returns how many leased tokens the node believes it has for account "a". The count
// includes free tokens, reserved tokens, and tokens that are spent but not yet reported.
func (n *simNode) localTokens() int64 {
	acct := n.client.accounts.byName["a"]
	if acct == nil {
		return 0
	}
	t := &acct.lease.tokens
	return t.free + t.reserved + t.spentSinceReport
}

// A client sends as many messages as Limits.Rate allows just before a window boundary, and as many
// again just after. A fixed window would accept both bursts; the sliding window must reject the
// second.
func TestScenario01NoDoubleBurstAtWindowBoundary(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	sim := newFaultFreeSimulation(t, scenarioLimits)
	sim.runUntil(3*simWindow - 3*time.Second)
	start := sim.now
	sim.expectAcceptedThenRejected(t, sim.nodes[0], scenarioLimits.Rate, ReasonRateLimit)
	if sim.now >= 3*simWindow {
		t.Fatalf("setup: the first burst lasted until %v, past the window boundary", sim.now)
	}
	sim.runUntil(3*simWindow + time.Second/10)
	sim.expectAcceptedThenRejected(t, sim.nodes[0], 0, ReasonRateLimit)
	sim.runUntil(start + simWindow*102/100 + 3*time.Second)
	if n, _ := sim.sendUntilRejected(sim.nodes[0], "a"); n < scenarioLimits.Rate*9/10 {
		t.Errorf("only %d accepted a window later", n)
	}
	sim.expectWithinLimits(t, "a")
}

// The leader crashes after it has granted tokens but before it responds. When the node retries its
// request, the next leader must return the response that the old leader would have sent, so that
// the tokens are granted only once.
func TestScenario02LeaderKilledBetweenGrantAndResponse(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	sim := newFaultFreeSimulation(t, scenarioLimits)
	n, grantedTokens := sim.followers()[0], int64(0)
	sim.onApply = func(_ []proposal, responses []Response) {
		if len(responses[0].Grants) > 0 && grantedTokens == 0 {
			grantedTokens = responses[0].Grants[0].Tokens
			sim.leader.crash()
		}
	}
	r := sim.awaitRequest(sim.send(n, "a", 1))
	if grantedTokens == 0 || sim.faultCounts["leader lost between grant and response"] != 1 {
		t.Fatalf("setup: no leader was killed after granting tokens: %v", sim.faultCounts)
	}
	if r.acquiredTokens != 1 || sim.replicatedLease(n).Tokens != grantedTokens || n.localTokens() != grantedTokens {
		t.Errorf("%d accepted; granted %d, the cluster counts %d, the node has %d",
			r.acquiredTokens, grantedTokens, sim.replicatedLease(n).Tokens, n.localTokens())
	}
	sim.expectWithinLimits(t, "a")
}

// When responses are lost and the node retries its lease request, the leader grants the tokens only
// once.
func TestScenario03LeaseRequestIsRetriedAfterLostResponse(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	sim := newFaultFreeSimulation(t, scenarioLimits)
	n, grantedTokenCounts := sim.nodes[0], []int64{}
	sim.onApply = func(batch []proposal, responses []Response) {
		for i := range batch {
			grantedTokenCounts = append(grantedTokenCounts, responses[i].Grants[0].Tokens)
		}
	}
	sim.pendingDropsByKind["response"] = 3
	r := sim.awaitRequest(sim.send(n, "a", 1))
	if len(grantedTokenCounts) != 4 || grantedTokenCounts[0] == 0 || grantedTokenCounts[3] != grantedTokenCounts[0] {
		t.Fatalf("got grants %v, want four equal grants", grantedTokenCounts)
	}
	if r.acquiredTokens != 1 || n.localTokens() != grantedTokenCounts[0] ||
		sim.replicatedLease(n).Tokens != grantedTokenCounts[0] {
		t.Errorf("%d accepted; the cluster counts %d, the node has %d",
			r.acquiredTokens, sim.replicatedLease(n).Tokens, n.localTokens())
	}
	sim.expectWithinLimits(t, "a")
}

// When a node crashes, the tokens that it has leased are not given to other nodes until the lease
// has expired. If the node restarts before the lease expires, the cluster treats those tokens as
// spent at the time of the restart.
func TestScenario04NodeCrashesWithAFullLease(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	for name, restarts := range map[string]bool{"stays down": false, "restarts": true} {
		t.Run(name, func(t *testing.T) {
			sim := newFaultFreeSimulation(t, scenarioLimits)
			n, otherNode := sim.followers()[0], sim.followers()[1]
			sim.awaitRequest(sim.send(n, "a", 10))
			grantedTokens := sim.replicatedLease(n).Tokens
			if n.localTokens() != grantedTokens || grantedTokens <= 10 {
				t.Fatalf("setup: after 10 messages the node has %d tokens and the cluster counts %d, "+
					"want equal and more than 10", n.localTokens(), grantedTokens)
			}
			n.terminate()
			sim.runUntil(sim.now + 3*time.Second)
			sim.expectAcceptedThenRejected(t, otherNode, scenarioLimits.Rate-grantedTokens, ReasonRateLimit)
			until := sim.now + LeaseDuration + 2*simWindow
			if restarts {
				n.start()
				until = sim.now + 2*simWindow
			}
			sim.runUntil(until)
			sim.expectAcceptedThenRejected(t, otherNode, scenarioLimits.Rate, ReasonRateLimit)
			sim.expectWithinLimits(t, "a")
		})
	}
}

// In this scenario, a node is cut off from the cluster and does not fall back to enforcing limits
// locally. The node must keep spending the tokens in its lease, and must admit no more requests
// once those tokens are used up.
func TestScenario06PartitionedNodeSpendsOnlyItsLease(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	testPartitionedNodeUsesLeasedTokens(t, false)
}

// A node spends its lease during a partition. When the partition heals, the cluster must count
// those tokens as spent.
func TestScenario21TokensSpentDuringPartitionAreCountedAfterItHeals(t *testing.T) {
	testPartitionedNodeUsesLeasedTokens(t, true)
}

func testPartitionedNodeUsesLeasedTokens(t *testing.T, healPartition bool) {
	sim := newFaultFreeSimulation(t, scenarioLimits)
	n, otherFollower := sim.followers()[0], sim.followers()[1]
	sim.awaitRequest(sim.send(n, "a", 1))
	sim.awaitRequest(sim.send(otherFollower, "a", 1))
	sim.runUntil(sim.now + time.Second)
	freeTokens := n.client.accounts.byName["a"].lease.tokens.free
	if freeTokens == 0 {
		t.Fatal("setup: the node has no free tokens")
	}
	n.partition(time.Hour)
	acceptedBefore := len(sim.acceptancesByAccount["a"])
	sim.expectAcceptedThenRejected(t, n, freeTokens, ReasonUnavailable)
	_, _ = sim.sendUntilRejected(otherFollower, "a")
	if totalAccepted := int64(len(sim.acceptancesByAccount["a"]) - acceptedBefore); totalAccepted >
		scenarioLimits.Rate || totalAccepted < scenarioLimits.Rate*9/10 {
		t.Errorf("%d accepted on both sides of the partition, want nearly %d", totalAccepted, scenarioLimits.Rate)
	}
	if !healPartition {
		sim.expectWithinLimits(t, "a")
		return
	}
	spentBefore := sim.state.Usage("a", scenarioLimits).SpentTokens
	n.partitionedUntil = sim.now
	sim.runUntil(sim.now + 2*time.Second)
	if spentAfter := sim.state.Usage("a", scenarioLimits).SpentTokens; spentAfter < spentBefore+freeTokens {
		t.Errorf("the cluster counted %d spent before and %d after the partition healed, want %d more",
			spentBefore, spentAfter, freeTokens)
	}
	sim.expectAcceptedThenRejected(t, n, 0, ReasonRateLimit)
	sim.runUntil(sim.now + simWindow + 3*time.Second)
	if got, _ := sim.sendUntilRejected(n, "a"); got < scenarioLimits.Rate*9/10 {
		t.Errorf("only %d accepted on the node a window later", got)
	}
	sim.expectWithinLimits(t, "a")
}

// The new leader's clock is an hour ahead or behind, but cluster time must continue from the
// previous leader's last timestamp.
//
// As a negative control, the test also injects a bug that makes the leader use its own clock, and
// expects the rate limit to be violated.
func TestScenario08NewLeaderClockSkewIsIgnored(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	run := func(t *testing.T, skew time.Duration, b injectedBug) error {
		sim := newSimulation(t, 1, 3, map[string]Limits{"a": scenarioLimits}, fastNetwork, b)
		sim.generateLoad("a", sim.randomNode, 20*time.Millisecond)
		sim.runUntil(5 * time.Second)
		nextLeader := sim.followers()[0]
		for _, n := range sim.nodes {
			n.pausedUntil = map[bool]time.Duration{true: 0, false: sim.now + maxElectionTime}[n == nextLeader]
		}
		nextLeader.clockSkew = skew
		clusterTimeBefore, at := sim.state.Now, sim.now
		sim.deposeLeader()
		sim.runUntil(sim.now + maxElectionTime)
		if sim.leader != nextLeader {
			t.Fatal("setup: the wrong node was elected")
		}
		sim.runUntil(sim.now + 3*simWindow)
		trueElapsedMillis, clusterElapsedMillis := (sim.now - at).Milliseconds(), sim.state.Now-clusterTimeBefore
		if b == noBug && (clusterElapsedMillis > trueElapsedMillis ||
			clusterElapsedMillis < trueElapsedMillis-2*maxElectionTime.Milliseconds()) {
			t.Errorf("%d ms of true time have passed, but %d ms of cluster time",
				trueElapsedMillis, clusterElapsedMillis)
		}
		if sim.countAcceptedBetween("a", sim.now-simWindow, sim.now) < int(scenarioLimits.Rate)*8/10 {
			t.Error("too few messages were accepted after the election")
		}
		return sim.checkLimitsNotExceeded()
	}
	for name, skew := range map[string]time.Duration{"ahead": time.Hour, "behind": -time.Hour} {
		t.Run(name, func(t *testing.T) {
			if err := run(t, skew, noBug); err != nil {
				t.Error(err)
			}
		})
	}
	if err := run(t, time.Hour, bugLeaderUsesOwnClock); err == nil {
		t.Error("bugLeaderUsesOwnClock was not detected")
	} else {
		t.Logf("control: %v", err)
	}
}

// A node's usage report arrives only after the node's lease has expired. The tokens that the node
// spent must still count, and the unused tokens that the node gives back must not be granted twice.
func TestScenario12ReportAfterLeaseExpiryStillCounts(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	// Burst is larger than Rate, so that the account in this test reaches the Rate limit before it
	// can reach the Burst limit.
	l := Limits{Rate: 60, Burst: 120, MaxConcurrent: 6}
	sim := newFaultFreeSimulation(t, l)
	n, other := sim.followers()[0], sim.followers()[1]
	sim.awaitRequest(sim.send(n, "a", 12))
	grantedLease := sim.replicatedLease(n)
	n.partition(LeaseDuration + time.Second)
	sawLateReport := false
	sim.onApply = func(batch []proposal, _ []Response) {
		for _, a := range batch {
			sawLateReport = sawLateReport ||
				a.request.Node == n.id && len(a.request.Reports) > 0 && a.request.Reports[0].SpentTokens == 12
		}
	}
	sim.runUntil(n.partitionedUntil - time.Second/2)
	sim.awaitRequest(sim.send(other, "a", 1))
	if h := sim.replicatedLease(n); sawLateReport || h.Tokens != grantedLease.Tokens || h.Tokens < 12 ||
		h.isActive(sim.state.Now) {
		t.Fatalf("setup: the lease was %+v and is now %+v, want it unchanged and expired", grantedLease, h)
	}
	sim.runUntil(sim.now + 2*time.Second)
	if !sawLateReport {
		t.Fatal("the late report has not arrived")
	}
	sim.expectAcceptedThenRejected(t, other, l.Rate-13, ReasonRateLimit)
	if h := sim.replicatedLease(n).Tokens; h != n.localTokens() {
		t.Errorf("the cluster counts %d tokens for the node, but the node has %d", h, n.localTokens())
	}
	sim.expectWithinLimits(t, "a")
}

// The cluster must ignore a duplicate of a node's report of spent tokens, whether the duplicate
// arrives right after the original or after later requests.
func TestScenario13DuplicateReportHasNoEffect(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	sim := newFaultFreeSimulation(t, scenarioLimits)
	n, spendingProposals := sim.nodes[0], []proposal{}
	sim.onApply = func(batch []proposal, _ []Response) {
		for _, a := range batch {
			if len(a.request.Reports) > 0 && a.request.Reports[0].SpentTokens > 0 && len(spendingProposals) == 0 {
				spendingProposals = []proposal{{a.request, func(*Response) {}}}
			}
		}
	}
	applyDuplicate := func(stageDescription string) {
		t.Helper()
		usageBefore := sim.state.Usage("a", scenarioLimits)
		sim.apply(sim.state.Now, spendingProposals)
		if usageAfter := sim.state.Usage("a", scenarioLimits); usageAfter.SpentTokens != usageBefore.SpentTokens ||
			usageAfter.LeasedTokens != usageBefore.LeasedTokens ||
			usageAfter.BucketLevel != usageBefore.BucketLevel {
			t.Errorf("%s duplicate: usage changed from %+v to %+v", stageDescription, usageBefore, usageAfter)
		}
	}
	sim.awaitRequest(sim.send(n, "a", 20))
	sim.runUntil(sim.now + time.Second)
	if len(spendingProposals) == 0 {
		t.Fatal("setup: the node reported no spent tokens")
	}
	applyDuplicate("immediate")
	sim.expectAcceptedThenRejected(t, n, scenarioLimits.Rate-20, ReasonRateLimit)
	applyDuplicate("late")
	sim.expectWithinLimits(t, "a")
}

// Every node must get a share of a busy account's tokens. The sum of the shares must stay within
// the plan's limits.
func TestScenario15HotAccountOnThreeNodes(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	sim := newFaultFreeSimulation(t, scenarioLimits)
	for _, n := range sim.nodes {
		sim.generateLoad("a", func() *simNode { return n }, 30*time.Millisecond)
	}
	sim.runUntil(6 * simWindow)
	tokensByNode := map[uint16]int{}
	for _, r := range sim.requests["a"] {
		tokensByNode[r.node] += int(r.acquiredTokens)
	}
	for _, n := range sim.nodes {
		if tokensByNode[n.id] < int(scenarioLimits.Rate) {
			t.Errorf("node %d accepted only %d messages; all nodes: %v", n.id, tokensByNode[n.id], tokensByNode)
		}
	}
	sim.expectWithinLimits(t, "a")
}

// A client moves from node to node. Each node lets the client use what remains of the plan's limit,
// and no more.
func TestScenario16ClientMovesFromNodeToNode(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	sim := newFaultFreeSimulation(t, scenarioLimits)
	sentCount := int64(0)
	for _, n := range sim.nodes {
		for range scenarioLimits.Rate / 3 {
			r := sim.awaitRequest(sim.send(n, "a", 1))
			// A rejection means that the client's previous node still holds unused tokens. Retry
			// until that node has returned them.
			for r.acquiredTokens == 0 && sim.now < simWindow {
				sim.runUntil(sim.now + time.Second/2)
				r = sim.awaitRequest(sim.send(n, "a", 1))
			}
			sentCount += r.acquiredTokens
		}
	}
	if sentCount != scenarioLimits.Rate || sim.now >= simWindow {
		t.Errorf("%d of %d accepted by %v, want all within one window", sentCount, scenarioLimits.Rate, sim.now)
	}
	for _, n := range sim.nodes {
		sim.expectAcceptedThenRejected(t, n, 0, ReasonRateLimit)
	}
	sim.expectWithinLimits(t, "a")
}

// A crashed node's concurrency slots are freed when the node restarts. If the node stays down, the
// slots are freed once its requests are certain to have ended.
func TestScenario17ConcurrencySlotHolderCrashes(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	for name, nodeRestarts := range map[string]bool{"stays down": false, "restarts": true} {
		t.Run(name, func(t *testing.T) {
			sim := newFaultFreeSimulation(t, scenarioLimits)
			n, otherNode := sim.followers()[0], sim.followers()[1]
			for range scenarioLimits.MaxConcurrent {
				sim.schedule(0, n, func() { n.serve(&request{account: "a", messageCount: 1, duration: time.Hour}) })
			}
			sim.runUntil(sim.now + time.Second)
			if inFlight := int64(len(n.inFlightRequests)); inFlight != scenarioLimits.MaxConcurrent {
				t.Fatalf("setup: %d requests in flight at the crash, want all slots in use", inFlight)
			}
			n.terminate()
			sim.expectAcceptedThenRejected(t, otherNode, 0, ReasonConcurrencyLimit)
			if nodeRestarts {
				n.start()
				sim.runUntil(sim.now + time.Second)
			} else {
				sim.runUntil(sim.now + LeaseDuration + concurrencySlotGracePeriod)
			}
			if r := sim.awaitRequest(sim.send(otherNode, "a", 1)); r.acquiredTokens != 1 {
				t.Errorf("still rejected: %+v", r.decision())
			}
			sim.expectWithinLimits(t, "a")
		})
	}
}

// Leases granted before a snapshot still count against the limits after the snapshot is restored,
// and the nodes continue to use those leases. restoreSnapshot also compares the snapshot with a
// state built by replaying the Raft log.
func TestScenario18LeasesSurviveSnapshotAndRestore(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	sim := newFaultFreeSimulation(t, scenarioLimits)
	n := sim.nodes[0]
	sim.awaitRequest(sim.send(n, "a", 10))
	if sim.replicatedLease(n).Tokens <= 10 {
		t.Fatalf("setup: the lease has no unused tokens: %+v", sim.replicatedLease(n))
	}
	stateBefore := sim.state
	sim.restoreSnapshot()
	if sim.state == stateBefore || sim.replicatedLease(n).Tokens != n.localTokens() {
		t.Errorf("after the restore the cluster counts %d tokens, but the node has %d",
			sim.replicatedLease(n).Tokens, n.localTokens())
	}
	sim.expectAcceptedThenRejected(t, n, scenarioLimits.Rate-10, ReasonRateLimit)
	sim.restoreSnapshot()
	sim.expectAcceptedThenRejected(t, sim.nodes[1], 0, ReasonRateLimit)
	sim.expectWithinLimits(t, "a")
}

package limiter

import (
	"fmt"
	"testing"
	"time"
)

// newPartitionedSimulation returns a simulation that uses the default rate limit window. It also
// returns n, a node that has just been partitioned from the other nodes. A client sends messages to
// n at twice the rate that the account's plan allows.
func newPartitionedSimulation(t *testing.T, l Limits, b injectedBug) (sim *simulation, n *simNode) {
	sim = newSimulation(t, 1, 3, map[string]Limits{"a": l},
		faults{maxDelay: time.Millisecond, enforceLocallyWithoutQuorum: true}, b)
	sim.setWindow(DefaultRateLimitWindow)
	n = sim.nodes[0]
	sim.generateLoad("a", func() *simNode { return n }, DefaultRateLimitWindow/time.Duration(2*l.Rate))
	sim.runUntil(2 * sim.rateLimitWindow)
	n.partition(time.Hour)
	return sim, n
}

// countAcceptedByNode counts the messages of account "a" that node n has accepted since the given
// simulation time.
func (sim *simulation) countAcceptedByNode(n *simNode, since time.Duration) (messages int64) {
	for _, a := range sim.acceptancesByAccount["a"] {
		if a.process.node == n.id && a.at >= since {
			messages++
		}
	}
	return messages
}

// A node without quorum must accept nearly its whole share of the plan's limits, and never more.
// With three nodes, the share is a third. The node must not exceed its share even in the first
// minute without quorum: the messages that it accepted just before losing quorum count against the
// share.
func TestNodeWithoutQuorumEnforcesItsShareOfRateLimit(t *testing.T) {
	for _, l := range []Limits{{Rate: 100, Burst: 20, MaxConcurrent: 10}, {Rate: 1000, Burst: 200, MaxConcurrent: 100},
		{Rate: 2, Burst: 1, MaxConcurrent: 1}} {
		sim, n := newPartitionedSimulation(t, l, noBug)
		// Wait until the leases granted by the cluster, and the messages accepted under those
		// leases, no longer count against the limit.
		sim.runUntil(sim.now + 2*sim.rateLimitWindow)
		startTime, shareRate := sim.now, l.DividedBy(3).Rate
		sim.runUntil(sim.now + 5*sim.rateLimitWindow)
		if got := sim.countAcceptedByNode(n, startTime); got < 5*shareRate*9/10-1 ||
			got > 5*shareRate+l.DividedBy(3).Burst {
			t.Errorf("%+v: %d accepted in five minutes, want about %d", l, got, 5*shareRate)
		}
		sim.expectWithinLimits(t, "a")
		// Once the partition has healed, the node must be able to use nearly the whole plan again.
		// Its earlier leases must not cause rejections.
		n.partitionedUntil = sim.now
		sim.runUntil(sim.now + 2*sim.rateLimitWindow)
		startTime = sim.now
		sim.runUntil(sim.now + 2*sim.rateLimitWindow)
		if got := sim.countAcceptedByNode(n, startTime); got < 2*l.Rate*9/10-1 {
			t.Errorf("%+v: %d accepted in two minutes after the partition healed, want nearly the whole plan", l, got)
		}
		sim.expectWithinLimits(t, "a")
	}
}

// This test injects a bug: when a node loses quorum, it forgets the messages that it has already
// accepted. checkLimitsNotExceeded must detect that bug. Otherwise
// TestNodeWithoutQuorumEnforcesItsShareOfRateLimit would prove little.
func TestCheckerDetectsForgottenUsageAfterQuorumLoss(t *testing.T) {
	sim, _ := newPartitionedSimulation(t, Limits{Rate: 1000, Burst: 200, MaxConcurrent: 100},
		bugForgetUsageOnQuorumLoss)
	sim.runUntil(sim.now + sim.rateLimitWindow)
	if err := sim.checkLimitsNotExceeded(); err == nil {
		t.Error("the checker did not detect a node that forgets its earlier usage")
	}
}

// A node without a quorum must not be able to accept more messages by restarting repeatedly.
// Compared with a node that keeps running, it may gain at most one additional burst in the minute
// of a crash.
func TestRepeatedRestartsDoNotBypassRateLimit(t *testing.T) {
	l := Limits{Rate: 1000, Burst: 200, MaxConcurrent: 100}
	for _, uptime := range []time.Duration{20 * time.Second, 45 * time.Second} {
		sim, n := newPartitionedSimulation(t, l, noBug)
		sim.runUntil(sim.now + 2*sim.rateLimitWindow)
		loopStart := sim.now
		for sim.now < loopStart+10*sim.rateLimitWindow {
			n.crash()
			sim.runUntil(sim.now + uptime)
		}
		nodeShare := l.DividedBy(3)
		t.Logf("a crash every %v: %d accepted in ten minutes", uptime, sim.countAcceptedByNode(n, loopStart))
		if got := sim.countAcceptedByNode(n, loopStart); got == 0 || got > 10*nodeShare.Rate+nodeShare.Burst {
			t.Errorf("a crash every %v: %d accepted in ten minutes, want some, and at most %d",
				uptime, got, 10*nodeShare.Rate)
		}
		sim.expectWithinLimits(t, "a")
	}
}

// While the cluster has no leader, a request that needs tokens must wait rather than be rejected.
// It is admitted once the node falls back to enforcing its share of the plan locally. Whenever a
// node does reject a request with ReasonUnavailable, CannotObtainLeases must be true, because
// /readyz relies on it.
func TestRequestsAreNotRejectedJustBecauseThereIsNoLeader(t *testing.T) {
	for name, test := range map[string]struct {
		localFallback  bool        // after losing quorum, the node gets its leases from its own LocalServer
		fallbackSource LeaseSource // the source that the node switches to
		want           RejectionReason
	}{
		"share":               {true, LeaseSourceLocal, ReasonNone},
		"reject":              {true, LeaseSourceNone, ReasonUnavailable},
		"unresponsive leader": {false, LeaseSourceLocal, ReasonUnavailable},
	} {
		t.Run(name, func(t *testing.T) {
			const accountCount = 24
			plans := map[string]Limits{}
			for i := range accountCount {
				plans[fmt.Sprint(i)] = Limits{Rate: 100, Burst: 20, MaxConcurrent: 10}
			}
			sim := newSimulation(t, 1, 3, plans,
				faults{maxDelay: time.Millisecond, enforceLocallyWithoutQuorum: test.localFallback}, noBug)
			n := sim.nodes[0]
			originalLeaseSource := n.client.cfg.LeaseSource
			n.client.cfg.LeaseSource = func() LeaseSource {
				if s := originalLeaseSource(); s != LeaseSourceLocal {
					return s
				}
				return test.fallbackSource
			}
			sim.runUntil(2 * sim.rateLimitWindow)
			n.partition(time.Hour)
			var requests []*request
			for i := range accountCount {
				requests = append(requests, sim.send(n, fmt.Sprint(i), 1))
				sim.runUntil(sim.now + quorumLossTimeout/accountCount)
			}
			for _, r := range requests {
				unavailable := n.client.CannotObtainLeases()
				sim.awaitRequest(r)
				if !r.done || r.decision().Reason != test.want {
					t.Errorf("got %v (done %v), want %v", r.decision().Reason, r.done, test.want)
				}
				if test.want == ReasonUnavailable && !unavailable && !n.client.CannotObtainLeases() {
					t.Error("request rejected as unavailable, but IsUnavailable is false")
				}
			}
		})
	}
}

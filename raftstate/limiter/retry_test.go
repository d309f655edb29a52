package limiter

import (
	"testing"
	"time"
)

// A request is rejected when another node's lease holds all of the account's tokens or all of its
// concurrency slots. The rejection's RetryAfter is normally short, because that other node can give
// its lease back. If that node is dead, RetryAfter must last until the lease expires.
func TestRetryAfterLastsUntilDeadNodeLeaseExpires(t *testing.T) {
	for reason, l := range map[RejectionReason]Limits{ReasonRateLimit: {Rate: 1, Burst: 9, MaxConcurrent: 9},
		ReasonBurstLimit:       {Rate: 60, Burst: 1, MaxConcurrent: 9},
		ReasonConcurrencyLimit: {Rate: 60, Burst: 60, MaxConcurrent: 1}} {
		t.Run(reason.String(), func(t *testing.T) {
			sim := newFaultFreeSimulation(t, l)
			n, otherNode := sim.followers()[0], sim.followers()[1]
			sim.send(n, "a", 1).duration = time.Hour
			sim.runUntil(sim.now + time.Second)
			n.terminate()
			sim.runUntil(sim.now + time.Second)
			decision := sim.expectAcceptedThenRejected(t, otherNode, 0, reason)
			sim.runUntil(sim.now + decision.RetryAfter)
			if r := sim.awaitRequest(sim.send(otherNode, "a", 1)); r.acquiredTokens != 1 {
				t.Errorf("rejected after waiting %v: %+v", decision.RetryAfter, r.decision())
			}
			sim.expectWithinLimits(t, "a")
		})
	}
}

// If a batch is larger than the burst limit, the messages that fit within the limit are accepted.
// The remaining messages are rejected and consume no tokens.
func TestScenario22BatchLargerThanTheBurst(t *testing.T) {
	l := Limits{Rate: 50, Burst: 10, MaxConcurrent: 2}
	sim := newFaultFreeSimulation(t, l)
	r := sim.awaitRequest(sim.send(sim.nodes[0], "a", 25))
	if r.acquiredTokens != l.Burst || r.tokenDecision.Reason != ReasonBurstLimit {
		t.Errorf("%d of 25 accepted, the rest rejected with reason %v; want %d, %v",
			r.acquiredTokens, r.tokenDecision.Reason, l.Burst, ReasonBurstLimit)
	}
	sim.runUntil(sim.now + r.tokenDecision.RetryAfter)
	if nextRequest := sim.awaitRequest(sim.send(sim.nodes[0], "a", 1)); nextRequest.acquiredTokens != 1 {
		t.Errorf("rejected after waiting for RetryAfter: %+v", nextRequest.decision())
	}
	sim.runUntil(sim.now + simWindow/5)
	if u := sim.state.Usage("a", l); u.SpentTokens+u.LeasedTokens > l.Burst+1+l.Burst {
		t.Errorf("rejected messages were counted: %+v", u)
	}
	sim.expectWithinLimits(t, "a")
}

// Two nodes have spent most of an account's rate limit tokens, but each still has some unspent
// tokens reserved. If the third node rejects a client, the rejection's RetryAfter must be at most
// one second. Within that second, the other two nodes return their unspent tokens to the cluster,
// so the third node must admit the retry. Only after the returned tokens have been spent too may
// RetryAfter be longer. It then lasts until the rate limit window frees tokens.
func TestRetryAfterIsShortWhileOtherNodesHoldTokens(t *testing.T) {
	l := Limits{Rate: 600, Burst: 600, MaxConcurrent: 100}
	for _, usedPercent := range []int64{80, 90, 95, 98} {
		sim := newSimulation(t, 1, 3, map[string]Limits{"a": l}, fastNetwork, noBug)
		sim.setWindow(DefaultRateLimitWindow)
		for i := range l.Rate * usedPercent / 100 {
			sim.send(sim.nodes[i%2], "a", 1)
			sim.runUntil(sim.now + 2500*time.Microsecond)
		}
		got, decision := sim.sendUntilRejected(sim.nodes[2], "a")
		if decision.RetryAfter > time.Second {
			t.Errorf("%d %% used, and %d more: got reason %v and retry after %v, want at most 1 s",
				usedPercent, got, decision.Reason, decision.RetryAfter)
		}
		sim.runUntil(sim.now + decision.RetryAfter)
		acceptedAfterRetry, decision := sim.sendUntilRejected(sim.nodes[2], "a")
		if totalAccepted := l.Rate*usedPercent/100 + got + acceptedAfterRetry; acceptedAfterRetry == 0 ||
			totalAccepted < l.Rate*99/100 {
			t.Errorf("%d %% used: %d accepted, then %d more, %d of %d in total; "+
				"rejected with reason %v and retry after %v", usedPercent, got, acceptedAfterRetry, totalAccepted,
				l.Rate, decision.Reason, decision.RetryAfter)
		}
		sim.runUntil(sim.now + time.Second)
		if decision.RetryAfter < 30*time.Second {
			_, decision = sim.sendUntilRejected(sim.nodes[2], "a")
		}
		if decision.Reason != ReasonRateLimit || decision.RetryAfter < 30*time.Second {
			t.Errorf("%d %% used, then the rest: got reason %v and retry after %v, "+
				"want the time until the window frees tokens", usedPercent,
				decision.Reason, decision.RetryAfter)
		}
		sim.expectWithinLimits(t, "a")
	}
}

package limiter

import (
	"testing"
	"time"
)

func (sim *simulation) sendLow(n *simNode, messages int64) *request {
	r := sim.send(n, "a", messages)
	r.isLow = true
	return sim.awaitRequest(r)
}

// Low-priority batches go to random nodes, and wait as long as they are told to.
func TestLowPriorityLeavesHeadroomAndGetsTruthfulRetryAfter(t *testing.T) {
	for _, l := range []Limits{{Rate: 1000, Burst: 200}, {Rate: 100, Burst: 20}, {Rate: 60, Burst: 60}, {Rate: 3, Burst: 2}, {Rate: 1, Burst: 1}} {
		l.MaxConcurrent = 20
		sim := newFaultFreeSimulation(t, l)
		for waited := time.Duration(0); sim.now < 10*simWindow; {
			r := sim.sendLow(sim.randomNode(), l.Burst)
			// A wait of up to a second may only be for other nodes to report or return their tokens.
			if waited > time.Second && r.acquiredTokens == 0 {
				t.Errorf("%+v at %v: rejected after waiting %v: %+v", l, sim.now, waited, r.decision())
			}
			waited = (r.decision().RetryAfter + time.Second - 1).Truncate(time.Second) // as in the header
			sim.runUntil(sim.now + waited)
		}
		accepted := sim.acceptancesByAccount["a"]
		lowRate := l.Rate - HeadroomOf(l.Rate)
		if int64(len(accepted)) < 9*lowRate {
			t.Errorf("%+v: only %d accepted in ten windows", l, len(accepted))
		}
		for i := range accepted {
			accepted[i].limits.Rate = lowRate
		}
		if err := sim.checkSlidingWindowRate("a", accepted); err != nil {
			t.Error(err)
		}
		sim.close()
	}
}

// The clients give up a batch after six rejections in a row.
func TestUrgentMessagesDoNotMakeLowPriorityBatchGiveUp(t *testing.T) {
	for _, l := range []Limits{{Rate: 1000, Burst: 200}, {Rate: 100, Burst: 20}} {
		l.MaxConcurrent = 20
		sim := newSimulation(t, 1, 3, map[string]Limits{"a": l}, fastNetwork, noBug)
		sim.setWindow(time.Minute)
		sim.generateLoad("a", sim.randomNode, time.Minute/time.Duration(l.Rate*6/100))
		for failures := 0; sim.now < 15*time.Minute; {
			r := sim.sendLow(sim.nodes[0], 1000)
			if r.acquiredTokens > 0 {
				failures = 0
			}
			if failures++; failures == 6 {
				t.Errorf("%+v: gave up at %v", l, sim.now)
			}
			sim.runUntil(sim.now + (r.decision().RetryAfter + time.Second - 1).Truncate(time.Second))
		}
		t.Logf("%+v: %d accepted", l, len(sim.acceptancesByAccount["a"]))
		sim.close()
	}
}

// One node prefetches from the headroom for urgent messages.
func TestLowPriorityDoesNotUseLeasedHeadroom(t *testing.T) {
	sim := newFaultFreeSimulation(t, Limits{Rate: 1000, Burst: 1000, MaxConcurrent: 20})
	defer sim.close()
	if r := sim.sendLow(sim.nodes[0], 1000); r.acquiredTokens != 900 {
		t.Fatalf("got %d tokens, want 900", r.acquiredTokens)
	}
	n := sim.nodes[1]
	sim.awaitRequest(sim.send(n, "a", 1))
	if prefetched, r := n.localTokens()-1, sim.sendLow(n, 1); prefetched <= 0 || r.acquiredTokens != 0 {
		t.Errorf("got %d of %d prefetched tokens, want none of several", r.acquiredTokens, prefetched)
	}
}

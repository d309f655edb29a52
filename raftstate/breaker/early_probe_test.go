package breaker

import (
	"testing"
	"testing/synctest"
	"time"
)

const earlyProbeInterval = 5 * time.Second

// withOpenBreaker runs a test on a cluster whose email circuit breaker has just opened on every
// node. outcome is the outcome of the requests that trip the breaker.
func withOpenBreaker(t *testing.T, nodes []uint16, outcome Outcome, test func(*testing.T, *cluster)) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, nodes...)
		defer c.close()
		c.apply(func(*State) { c.settings.CriticalProbeInterval = earlyProbeInterval })
		c.collectProbeTimes(time.Second, outcome)
		test(t, c)
	})
}

// collectProbeTimes advances the clock by d, and returns the times of the requests made during that
// period. Every node makes a request whenever its breaker allows one, and each request ends with
// the given outcome. In addition, each node in nodesWithCriticalMessages receives a critical
// message every 50 ms.
func (c *cluster) collectProbeTimes(
	d time.Duration, outcome Outcome, nodesWithCriticalMessages ...uint16,
) (probes []time.Time) {
	for end := time.Now().Add(d); time.Now().Before(end); advanceTime(50 * time.Millisecond) {
		for _, node := range nodesWithCriticalMessages {
			c.registries[node].RequestEarlyProbes("email", true)
		}
		for _, reg := range c.registries {
			if req, ok := reg.Allow("email"); ok {
				probes = append(probes, time.Now())
				req.Done(outcome, "connection refused")
			}
		}
	}
	return probes
}

func TestEarlyProbesShareOneIntervalAcrossTheCluster(t *testing.T) {
	for _, nodes := range [][]uint16{{1}, {1, 2, 3}} {
		withOpenBreaker(t, nodes, OutcomeFailure, func(t *testing.T, c *cluster) {
			probeTimes := c.collectProbeTimes(55*time.Second, OutcomeFailure, nodes...)
			if len(probeTimes) != 10 {
				t.Errorf("%d nodes made %d early probes in 55 s, want 10", len(nodes), len(probeTimes))
			}
			for i := 1; i < len(probeTimes); i++ {
				if gap := probeTimes[i].Sub(probeTimes[i-1]); gap < earlyProbeInterval {
					t.Errorf("%d nodes: probe %d came %v after the previous one", len(nodes), i, gap)
				}
			}
		})
	}
}

func TestSuccessfulProbeDuringBackoffClosesBreakerOnAllNodes(t *testing.T) {
	withOpenBreaker(t, []uint16{1, 2, 3}, OutcomeFailure, func(_ *testing.T, c *cluster) {
		c.collectProbeTimes(10*time.Second, OutcomeSuccess)
		c.expectStates("without a critical message", StateOpen, StateOpen, StateOpen)
		c.collectProbeTimes(time.Second, OutcomeSuccess, 2)
		c.expectStates("after a critical message on node 2", StateClosed, StateClosed, StateClosed)
	})
}

func TestFailedEarlyProbesKeepTheRegularSchedule(t *testing.T) {
	withOpenBreaker(t, []uint16{1}, OutcomeFailure, func(t *testing.T, c *cluster) {
		reg := c.registries[1]
		want := reg.Status("email").NextProbeAt
		if probes := c.collectProbeTimes(30*time.Second, OutcomeFailure, 1); len(probes) != 5 {
			t.Fatalf("%d early probes in 30 s, want 5", len(probes))
		}
		if got := reg.Status("email").NextProbeAt; !got.Equal(want) {
			t.Errorf("the regular probe has moved by %v", got.Sub(want))
		}
		// Early probes stop 60 s after the last critical message, so let that minute pass. By then
		// the first regular probe has failed, which doubled the backoff to two minutes. The second
		// regular probe is therefore due two minutes after the first regular probe.
		c.collectProbeTimes(time.Minute, OutcomeFailure)
		probes := c.collectProbeTimes(2*time.Minute, OutcomeFailure)
		if len(probes) != 1 || !probes[0].Equal(want.Add(2*time.Minute)) {
			t.Errorf("the next probes came at %v, want one at %v", probes, want.Add(2*time.Minute))
		}
	})
}

func TestConditionsThatPreventEarlyProbes(t *testing.T) {
	for name, tc := range map[string]struct {
		outcome Outcome
		prepare func(*cluster)
	}{
		"after a rejected login": {OutcomeFatalFailure, func(*cluster) {}},
		"without quorum":         {OutcomeFailure, func(c *cluster) { c.setPartitioned(2, true) }},
		"when forced open":       {OutcomeFailure, func(c *cluster) { c.setOverride("email", ForcedOpen) }},
		"with an interval of 0": {OutcomeFailure, func(c *cluster) {
			c.apply(func(*State) { c.settings.CriticalProbeInterval = 0 })
		}},
	} {
		t.Run(name, func(t *testing.T) {
			withOpenBreaker(t, []uint16{1, 2, 3}, tc.outcome, func(t *testing.T, c *cluster) {
				tc.prepare(c)
				if probes := c.collectProbeTimes(50*time.Second, tc.outcome, 2); len(probes) > 0 {
					t.Errorf("%d probes before the recovery time was over", len(probes))
				}
			})
		})
	}
}

// probeWithoutLockout is like collectProbeTimes, for a service that locks no accounts. Critical
// messages are waiting on all nodes.
func (c *cluster) probeWithoutLockout(d time.Duration, outcome Outcome) []time.Time {
	for _, reg := range c.registries {
		reg.RequestEarlyProbes("email", false)
	}
	return c.collectProbeTimes(d, outcome)
}

func TestRejectedCredentialsGetOneEarlyProbePerInterval(t *testing.T) {
	for _, nodes := range [][]uint16{{1}, {1, 2, 3}} {
		withOpenBreaker(t, nodes, OutcomeFatalFailure, func(t *testing.T, c *cluster) {
			if n := len(c.probeWithoutLockout(55*time.Second, OutcomeFatalFailure)); n != 10 {
				t.Errorf("%d nodes made %d early probes in 55 s, want 10", len(nodes), n)
			}
		})
	}
}

func TestFailureInDeliveryReportPreventsEarlyProbes(t *testing.T) {
	withOpenBreaker(t, []uint16{1}, OutcomeSuccess, func(t *testing.T, c *cluster) {
		c.registries[1].TripOnFatalFailure("email", "no such number")
		probes := c.probeWithoutLockout(50*time.Second, OutcomeSuccess)
		probes = append(probes, c.probeWithoutLockout(9*time.Second+MaxDeliveryReportDelay, OutcomeSuccess)...)
		if len(probes) != 1 {
			t.Errorf("%d requests before the first probe's report was due, want only that probe", len(probes))
		}
	})
}

func TestOnlyOneNodeIsGrantedEachEarlyProbe(t *testing.T) {
	s := NewState()
	s.Merge(StateReport{Node: 1, Updates: []StateUpdate{{Service: "email", Open: true}}})
	claimUpdates := []StateUpdate{
		{Service: "email", ProbeClaimVersion: s.OpenBreakers["email"].Version},
		{Service: "other", ProbeClaimVersion: 1},
	}
	for _, node := range []uint16{2, 3, 2} {
		s.Merge(StateReport{Node: node, Updates: claimUpdates})
	}
	if c := s.OpenBreakers["email"]; c.EarlyProbeNodeID != 2 || c.Version != 2 || len(s.OpenBreakers) != 1 {
		t.Errorf("got %+v, want version 2 granted to node 2, and no other breaker", s.OpenBreakers)
	}
}

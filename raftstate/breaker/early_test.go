package breaker

import (
	"testing"
	"testing/synctest"
	"time"
)

const earlyInterval = 5 * time.Second

// withOpenBreaker runs a test on a cluster whose e-mail breaker has just opened on every node,
// after calls that ended with the verdict.
func withOpenBreaker(t *testing.T, nodes []uint16, v Outcome, test func(*testing.T, *cluster)) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, nodes...)
		defer c.close()
		c.change(func(*State) { c.settings.CriticalProbeInterval = earlyInterval })
		c.probeFor(time.Second, v)
		test(t, c)
	})
}

// probeFor makes a call on every node whenever its breaker allows one, and returns the times of the
// calls. A critical message arrives every 50 ms on each of the nodes in critical.
func (c *cluster) probeFor(d time.Duration, v Outcome, critical ...uint16) (calls []time.Time) {
	for end := time.Now().Add(d); time.Now().Before(end); settle(50 * time.Millisecond) {
		for _, node := range critical {
			c.keepers[node].RequestEarlyProbes("email")
		}
		for _, k := range c.keepers {
			if call, ok := k.Allow("email"); ok {
				calls = append(calls, time.Now())
				call.Done(v, "connection refused")
			}
		}
	}
	return calls
}

func TestEarlyProbesShareOneIntervalAcrossTheCluster(t *testing.T) {
	for _, nodes := range [][]uint16{{1}, {1, 2, 3}} {
		withOpenBreaker(t, nodes, Failure, func(t *testing.T, c *cluster) {
			calls := c.probeFor(55*time.Second, Failure, nodes...)
			if len(calls) != 10 {
				t.Errorf("%d nodes made %d early probes in 55 s, want 10", len(nodes), len(calls))
			}
			for i := 1; i < len(calls); i++ {
				if gap := calls[i].Sub(calls[i-1]); gap < earlyInterval {
					t.Errorf("%d nodes: probe %d came %v after the previous one", len(nodes), i, gap)
				}
			}
		})
	}
}

func TestEarlyProbeClosesTheBreakerOnAllNodes(t *testing.T) {
	withOpenBreaker(t, []uint16{1, 2, 3}, Failure, func(_ *testing.T, c *cluster) {
		c.probeFor(10*time.Second, Success)
		c.want("without a critical message", StateOpen, StateOpen, StateOpen)
		c.probeFor(time.Second, Success, 2)
		c.want("after a critical message on node 2", StateClosed, StateClosed, StateClosed)
	})
}

func TestFailedEarlyProbesLeaveTheRegularScheduleAlone(t *testing.T) {
	withOpenBreaker(t, []uint16{1}, Failure, func(t *testing.T, c *cluster) {
		k := c.keepers[1]
		want := k.Status("email").NextProbe
		if calls := c.probeFor(30*time.Second, Failure, 1); len(calls) != 5 {
			t.Fatalf("%d early probes in 30 s, want 5", len(calls))
		}
		if got := k.Status("email").NextProbe; !got.Equal(want) {
			t.Errorf("the regular probe has moved by %v", got.Sub(want))
		}
		// The requests for early probes end 60 s after the last critical message. The regular
		// probe after one minute has then doubled the recovery time once.
		c.probeFor(time.Minute, Failure)
		calls := c.probeFor(2*time.Minute, Failure)
		if len(calls) != 1 || !calls[0].Equal(want.Add(2*time.Minute)) {
			t.Errorf("the next probes came at %v, want one at %v", calls, want.Add(2*time.Minute))
		}
	})
}

func TestNoEarlyProbe(t *testing.T) {
	for name, x := range map[string]struct {
		verdict Outcome
		prepare func(*cluster)
	}{
		"after a rejected login": {FatalFailure, func(*cluster) {}},
		"without quorum":         {Failure, func(c *cluster) { c.setCut(2, true) }},
		"when forced open":       {Failure, func(c *cluster) { c.force("email", ForcedOpen) }},
		"with an interval of 0": {Failure, func(c *cluster) {
			c.change(func(*State) { c.settings.CriticalProbeInterval = 0 })
		}},
	} {
		t.Run(name, func(t *testing.T) {
			withOpenBreaker(t, []uint16{1, 2, 3}, x.verdict, func(t *testing.T, c *cluster) {
				x.prepare(c)
				if calls := c.probeFor(50*time.Second, x.verdict, 2); len(calls) > 0 {
					t.Errorf("%d probes before the recovery time was over", len(calls))
				}
			})
		})
	}
}

func TestOnlyTheFirstClaimForAVersionIsGranted(t *testing.T) {
	s := NewState()
	s.Merge(Report{Node: 1, Updates: []Update{{Service: "email", Open: true}}})
	claim := []Update{{Service: "email", ClaimVersion: s.Open["email"].Version}, {Service: "other", ClaimVersion: 1}}
	for _, node := range []uint16{2, 3, 2} {
		s.Merge(Report{Node: node, Updates: claim})
	}
	if c := s.Open["email"]; c.EarlyProber != 2 || c.Version != 2 || len(s.Open) != 1 {
		t.Errorf("got %+v, want version 2 granted to node 2, and no other breaker", s.Open)
	}
}

package pace

import (
	"testing"
	"time"

	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
)

func TestCriticalRequestWaitsOnlyForTheProvider(t *testing.T) {
	const s = time.Second
	for _, c := range []struct {
		nodes, cost        int
		critical, ordinary time.Duration
	}{{1, 1, s, s}, {1, 10, 10 * s, 10 * s}, {3, 1, 3 * s, 3 * s}, {3, 2, 3 * s, 6 * s}, {3, 10, 10 * s, 30 * s}} {
		throttle, now := Throttle{configuredRate: 1}, time.Unix(1e9, 0)
		throttle.recordRequest(&Request{Cost: c.cost, ReadyAt: now}, now, c.nodes)
		critical, ordinary := throttle.waitTime(&Request{IsCritical: true}, now), throttle.waitTime(&Request{}, now)
		if critical != c.critical-TimerSlack || ordinary != c.ordinary-TimerSlack {
			t.Errorf("%+v: a critical request waits %v, and another %v", c, critical, ordinary)
		}
	}
}

func TestCriticalBacklogDoesNotKeepItsLead(t *testing.T) {
	throttle, now := Throttle{configuredRate: 1}, time.Unix(1e9, 0)
	throttle.recordRequest(&Request{Cost: 3, ReadyAt: now}, now, 3)
	critical := &Request{IsCritical: true, ReadyAt: now}
	for range 21 {
		now = now.Add(throttle.waitTime(critical, now))
		throttle.recordRequest(critical, now, 3)
	}
	if got, want := throttle.waitTime(&Request{}, now), throttle.waitTime(critical, now); got != want {
		t.Errorf("an ordinary request waits %v, and a critical one %v", got, want)
	}
}

// Any change to a provider's settings resets its Pacer, but the vendor's queue is as long as before.
func TestResetKeepsToAnUnchangedRate(t *testing.T) {
	for rate, want := range map[float64]time.Duration{1: 10*time.Second - TimerSlack, 100: 0} {
		now := time.Unix(1e9, 0)
		p := New(Config{NodeCount: func() int { return 1 }}, now)
		p.Reset(1, false, now)
		p.Start(&Request{Cost: 10, ReadyAt: now}, now)

		p.Reset(rate, false, now)

		if got := p.Wait(LimitThrottle, &Request{}, now).Delay; got != want {
			t.Errorf("with the rate %v, the next request waits %v, want %v", rate, got, want)
		}
	}
}

// Between any two requests, a node sends its share, and at most one costly request on credit.
func TestCostlyRequestsKeepToTheNodesShare(t *testing.T) {
	const maxCost = 25
	testenv.CheckProperty(t, func(t *rapid.T) {
		rate := rapid.SampledFrom([]float64{1, 3, 100}).Draw(t, "rate")
		nodes := rapid.IntRange(1, 5).Draw(t, "nodes")
		throttle, now := Throttle{configuredRate: rate}, time.Unix(1e9, 0)
		var requests []Request // ReadyAt becomes the start
		for range 60 {
			now = now.Add(rapid.SampledFrom([]time.Duration{0, 0, 0, time.Second, time.Minute}).Draw(t, "idle"))
			r := Request{ReadyAt: now, IsCritical: rapid.Bool().Draw(t, "critical"),
				Cost: rapid.IntRange(1, maxCost).Draw(t, "cost")}
			now = now.Add(throttle.waitTime(&r, now))
			throttle.recordRequest(&r, now, nodes)
			r.ReadyAt = now
			requests = append(requests, r)
		}

		for i, first := range requests {
			sent := 0
			for _, r := range requests[i:] {
				elapsed := r.ReadyAt.Sub(first.ReadyAt) + TimerSlack + time.Microsecond
				allowed := elapsed.Seconds() * rate / float64(nodes)
				if r.IsCritical && nodes > 1 {
					allowed += maxCost
				}
				if float64(sent) > allowed {
					t.Fatalf("the node sent %d in %v", sent, elapsed)
				}
				sent += r.Cost
			}
		}
	})
}

package raftstate

import (
	"runtime"
	"slices"
	"testing"
	"time"

	"forebay/appliance/testenv/sim"
	"forebay/raftstate/breaker"
)

// TestBreakersAtAStart: a node that starts lets no call through a breaker that was held open,
// not even while raft brings its state up to date over times at which it was closed.
func TestBreakersAtAStart(t *testing.T) {
	t.Parallel()
	for name, snapshots := range map[string]int{"log alone": 0, "snapshot and log": 1, "snapshots alone": 2} {
		t.Run(name, func(t *testing.T) {
			sim.Run(t, func(t *testing.T) {
				dir := t.TempDir()
				w := open(t, dir).wait(t)
				force := func(positions ...breaker.Mode) {
					for _, to := range positions {
						if err := w.ForceBreaker(t.Context(), "email", to, "test"); err != nil {
							t.Fatalf("force it %s: %v", to, err)
						}
					}
				}
				snapshot := func(from int) {
					if snapshots < from {
						return
					}
					if err := w.Snapshot(t.Context()); err != nil {
						t.Fatalf("snapshot: %v", err)
					}
				}
				force(breaker.ForcedOpen, breaker.Auto)
				snapshot(1)
				force(breaker.ForcedOpen, breaker.ForcedClosed, breaker.Auto, breaker.ForcedOpen)
				snapshot(2)
				w.stop()

				again := open(t, dir)
				eventually(t, "the node is ready", func() bool {
					// Replaying the log takes no virtual time, so check many times before the clock advances.
					for range 1000 {
						ready := again.ready.Load()
						if phase := again.Breakers.Status("email").State; phase != breaker.StateOpen {
							t.Fatalf("ready: %v, and the breaker is %v, want it open", ready, phase)
						}
						if ready {
							return true
						}
						runtime.Gosched()
					}
					return false
				})
			})
		})
	}
}

// TestBreakersThatChangedMeanwhile: a node that is started alone goes by what it last knew,
// until it has caught up with the others. Then it tells who waits.
func TestBreakersThatChangedMeanwhile(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		away := c.follower()
		leader := c.nodes[c.leader()]
		force := func(service string, to breaker.Mode) {
			t.Helper()
			if err := leader.ForceBreaker(t.Context(), service, to, "test"); err != nil {
				t.Fatalf("force %s %s: %v", service, to, err)
			}
		}
		force("email", breaker.ForcedOpen)
		eventually(t, "the node knows", func() bool { return held(c.nodes[away], "email") })
		c.stop(away)
		force("email", breaker.Auto)
		force("whatsapp", breaker.ForcedOpen)
		var others []uint16
		for n := range c.nodes {
			others = append(others, n)
		}
		for _, n := range others {
			c.stop(n)
		}

		back := c.start(away)
		told := make(chan struct{}, 99)
		defer back.Breakers.Subscribe(func(service string) {
			if service == "email" {
				told <- struct{}{}
			}
		})()
		want := func(when string, email, whatsapp bool) {
			t.Helper()
			if e, w := held(back, "email"), held(back, "whatsapp"); e != email || w != whatsapp {
				t.Errorf("%s: email is held: %v, whatsapp: %v; want %v and %v", when, e, w, email, whatsapp)
			}
		}
		want("alone", true, false)
		c.startAll(others...)
		back.wait(t)
		want("together", false, true)
		select {
		case <-told:
		case <-time.After(patience):
			t.Error("nobody was told that email may be called again")
		}
	})
}

func held(w *world, service string) bool {
	return w.Breakers.Status(service).Forced == breaker.ForcedOpen
}

// TestGatesOverARestart: what one node finds out, all know within half a second, and still when all nodes have started again,
// even before they have a leader.
func TestGatesOverARestart(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		for _, w := range c.nodes {
			w.wait(t)
		}
		began := time.Now()
		for range 5 {
			call, ok := c.nodes[2].Breakers.Allow("email")
			if !ok {
				t.Fatal("no call may begin")
			}
			call.Done(breaker.Failure, "connection refused")
		}
		know := func(when string) {
			t.Helper()
			for _, w := range c.nodes {
				eventually(t, when, func() bool {
					s := w.Breakers.Status("email")
					return s.Reason == "connection refused" && slices.Equal(s.OpenOnNodes, []uint16{2})
				})
			}
		}
		know("all nodes know")
		if took := time.Since(began); took > time.Second/2 {
			t.Errorf("all knew after %v, want half a second at most", took)
		}
		for n := range uint16(3) {
			c.stop(n + 1)
		}
		back := c.start(2)
		if s := back.Breakers.Status("email"); s.State != breaker.StateOpen {
			t.Errorf("node 2 has forgotten it: %+v", s)
		}
		c.startAll(1, 3)
		know("all nodes know after a restart")
	})
}

package limiter

import (
	"fmt"
	"testing"
	"time"
)

// withoutQuorum is a world with the usual window, of which one node cannot reach the
// others any more. A client of it asks for more than the whole plan.
func withoutQuorum(t *testing.T, l Limits, b bug) (w *world, n *simNode) {
	w = newWorld(t, 1, 3, map[string]Limits{"a": l}, faults{delay: time.Millisecond, share: true}, b)
	w.setWindow(DefaultWindow)
	n = w.nodes[0]
	w.arrive("a", func() *simNode { return n }, DefaultWindow/time.Duration(2*l.Rate))
	w.run(2 * w.window)
	n.cut(time.Hour)
	return w, n
}

// acceptedBy counts what a node has accepted since a moment.
func (w *world) acceptedBy(n *simNode, since time.Duration) (messages int64) {
	for _, a := range w.accepted["a"] {
		if a.by.node == n.id && a.at >= since {
			messages++
		}
	}
	return messages
}

// TestANodeWithoutQuorumHoldsAccountsToTheirPart: no more, and hardly less, from the
// first minute on. That the group was used up to the plan just before counts there, too.
func TestANodeWithoutQuorumHoldsAccountsToTheirPart(t *testing.T) {
	for _, l := range []Limits{{Rate: 100, Burst: 20, Concurrent: 10}, {Rate: 1000, Burst: 200, Concurrent: 100},
		{Rate: 2, Burst: 1, Concurrent: 1}} {
		w, n := withoutQuorum(t, l, noBug)
		w.run(w.now + 2*w.window) // the leases, and what was accepted from them, are over
		since, part := w.now, l.Divide(3).Rate
		w.run(w.now + 5*w.window)
		if got := w.acceptedBy(n, since); got < 5*part*9/10-1 || got > 5*part+l.Divide(3).Burst {
			t.Errorf("%+v: %d accepted in five minutes, want about %d", l, got, 5*part)
		}
		w.wantChecked(t, "a")
		// When it is back, nobody is refused for what was lent to it before.
		n.cutUntil = w.now
		w.run(w.now + 2*w.window)
		since = w.now
		w.run(w.now + 2*w.window)
		if got := w.acceptedBy(n, since); got < 2*l.Rate*9/10-1 {
			t.Errorf("%+v: %d accepted in two minutes with the group back", l, got)
		}
		w.wantChecked(t, "a")
	}
}

// TestTheCheckerSeesWhatWasAcceptedBefore a node was alone: else the test above says little.
func TestTheCheckerSeesWhatWasAcceptedBefore(t *testing.T) {
	w, _ := withoutQuorum(t, Limits{Rate: 1000, Burst: 200, Concurrent: 100}, bugNoMemory)
	w.run(w.now + w.window)
	if err := w.check(); err == nil {
		t.Error("a node that has forgotten it is not found")
	}
}

// TestACrashLoopAddsNothing: a node without a quorum that starts again and again accepts
// no more than one that runs. In the minute of a crash the burst may come once more.
func TestACrashLoopAddsNothing(t *testing.T) {
	l := Limits{Rate: 1000, Burst: 200, Concurrent: 100}
	for _, lives := range []time.Duration{20 * time.Second, 45 * time.Second} {
		w, n := withoutQuorum(t, l, noBug)
		w.run(w.now + 2*w.window)
		since := w.now
		for w.now < since+10*w.window {
			n.crash()
			w.run(w.now + lives)
		}
		part := l.Divide(3)
		t.Logf("a crash every %v: %d accepted in ten minutes", lives, w.acceptedBy(n, since))
		if got := w.acceptedBy(n, since); got == 0 || got > 10*part.Rate+part.Burst {
			t.Errorf("a crash every %v: %d accepted in ten minutes, want some, and at most %d", lives, got, 10*part.Rate)
		}
		w.wantChecked(t, "a")
	}
}

// TestNobodyIsRefusedForWantOfALeader: whoever needs the group while it has no leader waits
// until the node goes on alone, and then gets its part. Where a node refuses for want of
// the group, it says so of itself at that moment: /readyz goes by that.
func TestNobodyIsRefusedForWantOfALeader(t *testing.T) {
	for name, test := range map[string]struct {
		share bool        // the node goes on alone
		then  LeaseSource // in place of Alone
		want  Reason
	}{
		"share":                   {true, SourceLocal, Allowed},
		"refuse":                  {true, SourceNone, ReasonUnavailable},
		"a leader doesn't answer": {false, SourceLocal, ReasonUnavailable},
	} {
		t.Run(name, func(t *testing.T) {
			const accounts = 24
			plans := map[string]Limits{}
			for i := range accounts {
				plans[fmt.Sprint(i)] = Limits{Rate: 100, Burst: 20, Concurrent: 10}
			}
			w := newWorld(t, 1, 3, plans, faults{delay: time.Millisecond, share: test.share}, noBug)
			n := w.nodes[0]
			source := n.client.cfg.Source
			n.client.cfg.Source = func() LeaseSource {
				if s := source(); s != SourceLocal {
					return s
				}
				return test.then
			}
			w.run(2 * w.window)
			n.cut(time.Hour)
			var all []*request
			for i := range accounts {
				all = append(all, w.send(n, fmt.Sprint(i), 1))
				w.run(w.now + goesAlone/accounts)
			}
			for _, r := range all {
				unavailable := n.client.IsUnavailable()
				w.outcome(r)
				if !r.done || r.verdict().Reason != test.want {
					t.Errorf("got %v (done %v), want %v", r.verdict().Reason, r.done, test.want)
				}
				if test.want == ReasonUnavailable && !unavailable && !n.client.IsUnavailable() {
					t.Error("refused for want of the group, and the node does not say so")
				}
			}
		})
	}
}

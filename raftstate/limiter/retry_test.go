package limiter

import (
	"testing"
	"time"
)

// TestRetryAfterANodeThatIsGone: with it went all that a limit allows. Who is refused for
// that is told when it has run out, and not when a node that lives would have given it back.
func TestRetryAfterANodeThatIsGone(t *testing.T) {
	for reason, l := range map[Reason]Limits{ReasonRate: {Rate: 1, Burst: 9, Concurrent: 9}, ReasonBurst: {Rate: 60, Burst: 1, Concurrent: 9},
		ReasonConcurrency: {Rate: 60, Burst: 60, Concurrent: 1}} {
		t.Run(reason.String(), func(t *testing.T) {
			w := calmWorld(t, l)
			n, other := w.others()[0], w.others()[1]
			w.send(n, "a", 1).hold = time.Hour
			w.run(w.now + time.Second)
			n.gone()
			w.run(w.now + time.Second)
			v := w.wantSent(t, other, 0, reason)
			w.run(w.now + v.RetryAfter)
			if r := w.outcome(w.send(other, "a", 1)); r.got != 1 {
				t.Errorf("refused after having waited %v: %+v", v.RetryAfter, r.verdict())
			}
			w.wantChecked(t, "a")
		})
	}
}

// TestScenario22BatchLargerThanTheBurst: what fits is accepted, the rest is refused and
// uses up nothing.
func TestScenario22BatchLargerThanTheBurst(t *testing.T) {
	l := Limits{Rate: 50, Burst: 10, Concurrent: 2}
	w := calmWorld(t, l)
	r := w.outcome(w.send(w.nodes[0], "a", 25))
	if r.got != l.Burst || r.take.Reason != ReasonBurst {
		t.Errorf("%d of 25 accepted, the others refused for %v; want %d, %v", r.got, r.take.Reason, l.Burst, ReasonBurst)
	}
	w.run(w.now + r.take.RetryAfter)
	if next := w.outcome(w.send(w.nodes[0], "a", 1)); next.got != 1 {
		t.Errorf("refused after the wait that was named: %+v", next.verdict())
	}
	w.run(w.now + simWindow/5)
	if u := w.state.Usage("a", l); u.Spent+u.Held > l.Burst+1+l.Burst {
		t.Errorf("what was refused counts: %+v", u)
	}
	w.wantChecked(t, "a")
}

// TestRetryAfterWhatOtherNodesHold: two nodes have used nearly all of a plan that may be
// used at once, and hold some of the rest. Who is refused for that on the third is told to
// come again within a second, gets it then, and only then has to wait for the window.
func TestRetryAfterWhatOtherNodesHold(t *testing.T) {
	l := Limits{Rate: 600, Burst: 600, Concurrent: 100}
	for _, used := range []int64{80, 90, 95, 98} {
		w := newWorld(t, 1, 3, map[string]Limits{"a": l}, sure, noBug)
		w.setWindow(DefaultWindow)
		for i := range l.Rate * used / 100 {
			w.send(w.nodes[i%2], "a", 1)
			w.run(w.now + 2500*time.Microsecond)
		}
		got, v := w.spend(w.nodes[2], "a")
		if v.RetryAfter > time.Second {
			t.Errorf("%d %% used, and %d more: refused for %v and %v", used, got, v.Reason, v.RetryAfter)
		}
		w.run(w.now + v.RetryAfter)
		more, v := w.spend(w.nodes[2], "a")
		if all := l.Rate*used/100 + got + more; more == 0 || all < l.Rate*99/100 {
			t.Errorf("%d %% used: %d accepted, then %d more, %d of %d in all; refused for %v and %v", used, got, more, all,
				l.Rate, v.Reason, v.RetryAfter)
		}
		w.run(w.now + time.Second)
		if v.RetryAfter < 30*time.Second {
			_, v = w.spend(w.nodes[2], "a")
		}
		if v.Reason != ReasonRate || v.RetryAfter < 30*time.Second {
			t.Errorf("%d %% used, and all of it: refused for %v and %v, want the time until the window lets more in", used,
				v.Reason, v.RetryAfter)
		}
		w.wantChecked(t, "a")
	}
}

package limiter

import (
	"fmt"
	"testing"
	"time"

	"pgregory.net/rapid"
)

// step is one thing that happens in a history.
type step struct {
	What   string
	After  time.Duration
	Node   int
	Amount int64 // of messages, of answers that are lost, or of seconds
	Limits Limits
}

var limitsGen = rapid.Custom(anyLimits)

// histories are of requests and batches, crashes, restarts in good order, nodes that
// stand still or are cut off, leader changes, each from a snapshot, answers that are
// lost, and other plans.
var histories = rapid.SliceOfN(rapid.Custom(func(t *rapid.T) step {
	return step{
		What: rapid.SampledFrom([]string{"messages", "messages", "messages", "messages", "batch", "batch", "in flight",
			"crash", "stop", "pause", "cut", "elect", "lose", "plan"}).Draw(t, "what"),
		After:  time.Duration(rapid.SampledFrom([]int{0, 1, 10, 300, 2000, 11_000}).Draw(t, "after")) * time.Millisecond,
		Node:   rapid.IntRange(0, 2).Draw(t, "node"),
		Amount: rapid.Int64Range(1, 40).Draw(t, "amount"),
		Limits: limitsGen.Draw(t, "limits"),
	}
}), 1, 25)

// play has the history happen to an account. Then all nodes are well again.
func (w *world) play(account string, steps []step) {
	for _, s := range steps {
		w.run(w.now + s.After)
		n := w.nodes[s.Node]
		switch s.What {
		case "messages":
			for range s.Amount {
				w.send(n, account, 1)
			}
		case "batch":
			w.send(n, account, s.Amount)
		case "in flight":
			w.send(n, account, 1).hold = time.Duration(s.Amount) * time.Second
		case "crash":
			n.crash()
		case "stop":
			n.stop()
		case "pause":
			n.pause(time.Duration(s.Amount) * time.Second / 4)
		case "cut":
			n.cut(time.Duration(s.Amount) * time.Second)
		case "elect":
			w.depose()
		case "lose":
			w.lose["an answer"] += int(s.Amount) / 8
		case "plan":
			w.change(account, s.Limits)
		}
	}
	clear(w.lose)
	w.run(w.now + 50*time.Second)
}

// afterHistory plays a history drawn to an account with a plan drawn, holds it against
// the limits, and then has f look at the world.
func afterHistory(t *testing.T, f func(rt *rapid.T, w *world) error) {
	rapid.Check(t, func(rt *rapid.T) {
		w := newWorld(t, rapid.Uint64Range(0, 1000).Draw(rt, "seed"), 3, map[string]Limits{"a": anyLimits(rt)}, sure, noBug)
		defer w.close()
		w.play("a", histories.Draw(rt, "history"))
		err := f(rt, w)
		if err == nil {
			err = w.check()
		}
		if err != nil {
			rt.Fatal(err)
		}
		w.restore() // its bytes are those of the log replayed
	})
}

// TestHistoriesIncludeEveryFault checks the generator of afterHistory. It uses fixed examples,
// because a hundred random ones sometimes lack the rarest fault.
func TestHistoriesIncludeEveryFault(t *testing.T) {
	seen := map[string]int{}
	for seed := range 100 {
		limits := map[string]Limits{"a": rapid.Custom(anyLimits).Example(seed)}
		w := newWorld(t, uint64(seed), 3, limits, sure, noBug)
		w.play("a", histories.Example(seed))
		for what, n := range w.seen {
			seen[what] += n
		}
		seen["leaders"] += int(w.term) - 1
		seen["plans"] += len(w.plans["a"]) - 1
		w.close()
	}
	for _, what := range []string{"a node crashes that holds something", "a node is stopped", "a node is cut off",
		"a node is paused",
		"an answer is lost", "leaders", "plans"} {
		if seen[what] == 0 {
			t.Errorf("no history had this: %s", what)
		}
	}
	t.Logf("seen: %v", seen)
}

// TestProperty11_TheLimitIsThePlansAfterAnyHistory: whatever has happened, no node has
// let in more than the plan that it knew; and when nothing of it counts any more, the
// account gets what its plan gives, neither more nor less. (The bucket of another plan
// begins to fill with the first request under it.)
func TestProperty11_TheLimitIsThePlansAfterAnyHistory(t *testing.T) {
	afterHistory(t, func(rt *rapid.T, w *world) error {
		w.outcome(w.send(w.anyNode(), "a", 1))
		l, _ := w.plan("a")
		fill := time.Duration(float64(l.Burst)/float64(l.Rate)*float64(simWindow)) + time.Second
		w.run(w.now + LeaseDuration + slotGracePeriod + 2*simWindow + fill)
		began := w.now
		n, v := w.spend(w.nodes[rapid.IntRange(0, 2).Draw(rt, "node")], "a")
		refilled := int64(float64(w.now-began)/float64(simWindow)*float64(l.Rate)) + 1
		if n < min(l.Rate, l.Burst) || n > min(l.Rate, l.Burst+refilled) {
			return fmt.Errorf("%d accepted at once in %v, then %v, with %+v", n, w.now-began, v.Reason, l)
		}
		return nil
	})
}

// TestProperty12_RetryAfterSufficesAfterAnyHistory: who is refused and waits as long as
// it was told is let in, on any node.
func TestProperty12_RetryAfterSufficesAfterAnyHistory(t *testing.T) {
	afterHistory(t, func(rt *rapid.T, w *world) error {
		for i := range 3 {
			l, _ := w.plan("a")
			_, v := w.spend(w.nodes[rapid.IntRange(0, 2).Draw(rt, "refused by")], "a")
			wait := (v.RetryAfter + time.Second - 1) / time.Second * time.Second
			if wait < time.Second || wait > 2*simWindow {
				return fmt.Errorf("visit %d: refused for %v with a wait of %v, with %+v", i, v.Reason, wait, l)
			}
			w.run(w.now + wait)
			if n, again := w.spend(w.nodes[rapid.IntRange(0, 2).Draw(rt, "let in by")], "a"); n == 0 {
				return fmt.Errorf("visit %d: refused for %v after having waited %v for %v, with %+v", i, again.Reason, wait,
					v.Reason, l)
			}
		}
		return nil
	})
}

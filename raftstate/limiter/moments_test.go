package limiter

import (
	"testing"
	"time"
)

// Short scenarios of the design, by number: each brings about one moment in the
// simulated world, and says that it was there.

// sure is a network that does what it should.
var sure = faults{delay: 2 * time.Millisecond}

var three = Limits{Rate: 60, Burst: 60, Concurrent: 6}

func calmWorld(t *testing.T, l Limits) *world {
	w := newWorld(t, 1, 3, map[string]Limits{"a": l}, sure, noBug)
	w.run(time.Second)
	return w
}

// others are the nodes that do not lead.
func (w *world) others() (list []*simNode) {
	for _, n := range w.nodes {
		if n != w.leader {
			list = append(list, n)
		}
	}
	return list
}

// wantSent sends messages one by one until one is refused, and wants so many accepted
// and that reason.
func (w *world) wantSent(t *testing.T, n *simNode, want int64, reason Reason) Decision {
	t.Helper()
	got, v := w.spend(n, "a")
	if got != want || v.Reason != reason {
		t.Errorf("node %d at %v: %d accepted, then %v; want %d, then %v", n.id, w.now, got, v.Reason, want, reason)
	}
	return v
}

// held is what the group counts as a node's.
func (w *world) held(n *simNode) Lease {
	l, _ := w.plan("a")
	for _, h := range w.state.Usage("a", l).Leases {
		if h.Node == n.id {
			return h
		}
	}
	return Lease{}
}

// has is what a node takes as lent: to spend, on its way to disk, and not reported.
func (n *simNode) has() int64 {
	e := n.client.accounts.byName["a"]
	if e == nil {
		return 0
	}
	t := &e.lease.tokens
	return t.free + t.reserved + t.spent
}

// TestScenario01EdgeOfAFixedWindow: the whole plan just before a full minute, and once
// more just after.
func TestScenario01EdgeOfAFixedWindow(t *testing.T) {
	w := calmWorld(t, three)
	w.run(3*simWindow - 3*time.Second)
	began := w.now
	w.wantSent(t, w.nodes[0], three.Rate, ReasonRate)
	if w.now >= 3*simWindow {
		t.Fatalf("the first were sent until %v: not before the edge", w.now)
	}
	w.run(3*simWindow + time.Second/10)
	w.wantSent(t, w.nodes[0], 0, ReasonRate)
	w.run(began + simWindow*102/100 + 3*time.Second)
	if n, _ := w.spend(w.nodes[0], "a"); n < three.Rate*9/10 {
		t.Errorf("only %d accepted a window later", n)
	}
	w.wantChecked(t, "a")
}

// TestScenario02LeaderKilledBetweenGrantAndAnswer: the next leader gives the same answer
// to the same request, and what was lent is lent once.
func TestScenario02LeaderKilledBetweenGrantAndAnswer(t *testing.T) {
	w := calmWorld(t, three)
	n, killed := w.others()[0], int64(0)
	w.applied = func(_ []asked, answers []Response) {
		if len(answers[0].Grants) > 0 && killed == 0 {
			killed = answers[0].Grants[0].Tokens
			w.leader.crash()
		}
	}
	r := w.outcome(w.send(n, "a", 1))
	if killed == 0 || w.seen["a leader is gone between the grant and its answer"] != 1 {
		t.Fatalf("no leader was killed after it had lent something: %v", w.seen)
	}
	if r.got != 1 || w.held(n).Tokens != killed || n.has() != killed {
		t.Errorf("%d accepted; lent %d, the group counts %d, the node has %d", r.got, killed, w.held(n).Tokens, n.has())
	}
	w.wantChecked(t, "a")
}

// TestScenario03AnswerLostRequestRepeated: as with a leader that dies, and the same one
// answers again.
func TestScenario03AnswerLostRequestRepeated(t *testing.T) {
	w := calmWorld(t, three)
	n, lent := w.nodes[0], []int64{}
	w.applied = func(together []asked, answers []Response) {
		for i := range together {
			lent = append(lent, answers[i].Grants[0].Tokens)
		}
	}
	w.lose["an answer"] = 3
	r := w.outcome(w.send(n, "a", 1))
	if len(lent) != 4 || lent[0] == 0 || lent[3] != lent[0] {
		t.Fatalf("lent %v, want four times the same", lent)
	}
	if r.got != 1 || n.has() != lent[0] || w.held(n).Tokens != lent[0] {
		t.Errorf("%d accepted; the group counts %d, the node has %d", r.got, w.held(n).Tokens, n.has())
	}
	w.wantChecked(t, "a")
}

// TestScenario04NodeCrashesWithAFullLease: nobody else gets what it held, until that has
// run out; or until it is back, and then it counts as spent.
func TestScenario04NodeCrashesWithAFullLease(t *testing.T) {
	for name, back := range map[string]bool{"for good": false, "and is back": true} {
		t.Run(name, func(t *testing.T) {
			w := calmWorld(t, three)
			n, other := w.others()[0], w.others()[1]
			w.outcome(w.send(n, "a", 10))
			lent := w.held(n).Tokens
			if n.has() != lent || lent <= 10 {
				t.Fatalf("the node had 10 accepted and has %d, the group counts %d: no lease to crash with", n.has(), lent)
			}
			n.gone()
			w.run(w.now + 3*time.Second)
			w.wantSent(t, other, three.Rate-lent, ReasonRate)
			until := w.now + LeaseDuration + 2*simWindow
			if back {
				n.start()
				until = w.now + 2*simWindow
			}
			w.run(until)
			w.wantSent(t, other, three.Rate, ReasonRate)
			w.wantChecked(t, "a")
		})
	}
}

// TestScenario06MinorityKeepsSpending: a node that may not go on alone goes on with what
// it holds, and with no more. When it is back the group learns of what it has spent.
func TestScenario06MinorityKeepsSpending(t *testing.T) { leaseSpent(t, false) }

// TestScenario21LeaseSpentThenHeal is the same, and how it ends.
func TestScenario21LeaseSpentThenHeal(t *testing.T) { leaseSpent(t, true) }

func leaseSpent(t *testing.T, heal bool) {
	w := calmWorld(t, three)
	n, other := w.others()[0], w.others()[1]
	w.outcome(w.send(n, "a", 1))
	w.outcome(w.send(other, "a", 1))
	w.run(w.now + time.Second)
	stock := n.client.accounts.byName["a"].lease.tokens.free
	if stock == 0 {
		t.Fatal("the node holds nothing")
	}
	n.cut(time.Hour)
	parted := len(w.accepted["a"])
	w.wantSent(t, n, stock, ReasonUnavailable)
	_, _ = w.spend(other, "a")
	if all := int64(len(w.accepted["a"]) - parted); all > three.Rate || all < three.Rate*9/10 {
		t.Errorf("%d accepted on both sides, of %d", all, three.Rate)
	}
	if !heal {
		w.wantChecked(t, "a")
		return
	}
	before := w.state.Usage("a", three).Spent
	n.cutUntil = w.now
	w.run(w.now + 2*time.Second)
	if after := w.state.Usage("a", three).Spent; after < before+stock {
		t.Errorf("the group knew of %d spent, and of %d after the node was back with %d", before, after, stock)
	}
	w.wantSent(t, n, 0, ReasonRate)
	w.run(w.now + simWindow + 3*time.Second)
	if got, _ := w.spend(n, "a"); got < three.Rate*9/10 {
		t.Errorf("only %d accepted on the node a window later", got)
	}
	w.wantChecked(t, "a")
}

// TestScenario08NewLeadersClock: the next leader's clock is an hour ahead, or behind.
// Cluster time goes on from where it was. The control stamps by the leader's own
// clock, and the checker must see the limit broken.
func TestScenario08NewLeadersClock(t *testing.T) {
	run := func(t *testing.T, skew time.Duration, b bug) error {
		w := newWorld(t, 1, 3, map[string]Limits{"a": three}, sure, b)
		w.arrive("a", w.anyNode, 20*time.Millisecond)
		w.run(5 * time.Second)
		next := w.others()[0]
		for _, n := range w.nodes {
			n.pausedUntil = map[bool]time.Duration{true: 0, false: w.now + electTime}[n == next]
		}
		next.skew = skew
		before, at := w.state.Now, w.now
		w.depose()
		w.run(w.now + electTime)
		if w.leader != next {
			t.Fatal("another node leads")
		}
		w.run(w.now + 3*simWindow)
		passed, stamped := (w.now - at).Milliseconds(), w.state.Now-before
		if b == noBug && (stamped > passed || stamped < passed-2*electTime.Milliseconds()) {
			t.Errorf("%d ms have passed, and %d by the stamps", passed, stamped)
		}
		if w.between("a", w.now-simWindow, w.now) < int(three.Rate)*8/10 {
			t.Error("little was accepted after the election")
		}
		return w.check()
	}
	for name, skew := range map[string]time.Duration{"ahead": time.Hour, "behind": -time.Hour} {
		t.Run(name, func(t *testing.T) {
			if err := run(t, skew, noBug); err != nil {
				t.Error(err)
			}
		})
	}
	if err := run(t, time.Hour, bugOwnClock); err == nil {
		t.Error("a leader that stamps by its own clock was not found out")
	} else {
		t.Logf("control: %v", err)
	}
}

// TestScenario12ReturnArrivesAfterExpiry: a node that could not report until its lease
// was over reports then. What it spent counts, and what it gives back is not lent twice.
func TestScenario12ReturnArrivesAfterExpiry(t *testing.T) {
	l := Limits{Rate: 60, Burst: 120, Concurrent: 6} // so that the window is what keeps out
	w := calmWorld(t, l)
	n, other := w.others()[0], w.others()[1]
	w.outcome(w.send(n, "a", 12))
	lent := w.held(n)
	n.cut(LeaseDuration + time.Second)
	late := false
	w.applied = func(together []asked, _ []Response) {
		for _, a := range together {
			late = late || a.request.Node == n.id && len(a.request.Reports) > 0 && a.request.Reports[0].Spent == 12
		}
	}
	w.run(n.cutUntil - time.Second/2)
	w.outcome(w.send(other, "a", 1))
	if h := w.held(n); late || h.Tokens != lent.Tokens || h.Tokens < 12 || h.isActive(w.state.Now) {
		t.Fatalf("it was lent %+v, and has %+v", lent, h)
	}
	w.run(w.now + 2*time.Second)
	if !late {
		t.Fatal("the return has not arrived")
	}
	w.wantSent(t, other, l.Rate-13, ReasonRate)
	if h := w.held(n).Tokens; h != n.has() {
		t.Errorf("the group counts %d as the node's, and it has %d", h, n.has())
	}
	w.wantChecked(t, "a")
}

// TestScenario13ReturnTwice: a copy of a return comes when it has been carried out, and
// another one when the node has asked for more since.
func TestScenario13ReturnTwice(t *testing.T) {
	w := calmWorld(t, three)
	n, returned := w.nodes[0], []asked{}
	w.applied = func(together []asked, _ []Response) {
		for _, a := range together {
			if len(a.request.Reports) > 0 && a.request.Reports[0].Spent > 0 && len(returned) == 0 {
				returned = []asked{{a.request, func(*Response) {}}}
			}
		}
	}
	again := func(when string) {
		t.Helper()
		before := w.state.Usage("a", three)
		w.apply(w.state.Now, returned)
		if after := w.state.Usage("a", three); after.Spent != before.Spent || after.Held != before.Held ||
			after.BucketLevel != before.BucketLevel {
			t.Errorf("%s: %+v before the copy, %+v after", when, before, after)
		}
	}
	w.outcome(w.send(n, "a", 20))
	w.run(w.now + time.Second)
	if len(returned) == 0 {
		t.Fatal("nothing was returned")
	}
	again("at once")
	w.wantSent(t, n, three.Rate-20, ReasonRate)
	again("late")
	w.wantChecked(t, "a")
}

// TestScenario15HotAccountOnThreeNodes: all nodes have a share, and together the plan.
func TestScenario15HotAccountOnThreeNodes(t *testing.T) {
	w := calmWorld(t, three)
	for _, n := range w.nodes {
		w.arrive("a", func() *simNode { return n }, 30*time.Millisecond)
	}
	w.run(6 * simWindow)
	shares := map[uint16]int{}
	for _, r := range w.requests["a"] {
		shares[r.node] += int(r.got)
	}
	for _, n := range w.nodes {
		if shares[n.id] < int(three.Rate) {
			t.Errorf("node %d has accepted %d of %v", n.id, shares[n.id], shares)
		}
	}
	w.wantChecked(t, "a")
}

// TestScenario16ClientMovesFromNodeToNode: what it has left of its plan it finds on
// each, and no more.
func TestScenario16ClientMovesFromNodeToNode(t *testing.T) {
	w := calmWorld(t, three)
	sent := int64(0)
	for _, n := range w.nodes {
		for range three.Rate / 3 {
			r := w.outcome(w.send(n, "a", 1))
			for r.got == 0 && w.now < simWindow { // the node before has it still, and gives it back
				w.run(w.now + time.Second/2)
				r = w.outcome(w.send(n, "a", 1))
			}
			sent += r.got
		}
	}
	if sent != three.Rate || w.now >= simWindow {
		t.Errorf("%d of %d accepted until %v", sent, three.Rate, w.now)
	}
	for _, n := range w.nodes {
		w.wantSent(t, n, 0, ReasonRate)
	}
	w.wantChecked(t, "a")
}

// TestScenario17ConcurrencySlotHolderCrashes: its slots are free when it is back, or when
// its requests are surely over.
func TestScenario17ConcurrencySlotHolderCrashes(t *testing.T) {
	for name, back := range map[string]bool{"for good": false, "and is back": true} {
		t.Run(name, func(t *testing.T) {
			w := calmWorld(t, three)
			n, other := w.others()[0], w.others()[1]
			for range three.Concurrent {
				w.after(0, n, func() { n.serve(&request{account: "a", size: 1, hold: time.Hour}) })
			}
			w.run(w.now + time.Second)
			if flying := int64(len(n.flying)); flying != three.Concurrent {
				t.Fatalf("%d in flight when the node crashes", flying)
			}
			n.gone()
			w.wantSent(t, other, 0, ReasonConcurrency)
			if back {
				n.start()
				w.run(w.now + time.Second)
			} else {
				w.run(w.now + LeaseDuration + slotGracePeriod)
			}
			if r := w.outcome(w.send(other, "a", 1)); r.got != 1 {
				t.Errorf("still refused: %+v", r.verdict())
			}
			w.wantChecked(t, "a")
		})
	}
}

// TestScenario18SnapshotAndRestoreAmidLeases: what is lent before counts after, and the
// nodes go on with it. The world compares the bytes with a log that was replayed.
func TestScenario18SnapshotAndRestoreAmidLeases(t *testing.T) {
	w := calmWorld(t, three)
	n := w.nodes[0]
	w.outcome(w.send(n, "a", 10))
	if w.held(n).Tokens <= 10 {
		t.Fatalf("nothing is lent: %+v", w.held(n))
	}
	before := w.state
	w.restore()
	if w.state == before || w.held(n).Tokens != n.has() {
		t.Errorf("the group counts %d after it, and the node has %d", w.held(n).Tokens, n.has())
	}
	w.wantSent(t, n, three.Rate-10, ReasonRate)
	w.restore()
	w.wantSent(t, w.nodes[1], 0, ReasonRate)
	w.wantChecked(t, "a")
}

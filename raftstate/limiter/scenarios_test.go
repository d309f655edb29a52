package limiter

import (
	"fmt"
	"maps"
	"testing"
	"time"

	"forebay/appliance/testenv"
)

// Scenarios of the design that need a story of their own, each in the simulated
// world, by number. The short ones are in moments_test.go.

// calmly are messages that only take their time.
var calmly = faults{delay: 5 * time.Millisecond}

// wantChecked holds the world against the limits, and wants that something was
// accepted at all.
func (w *world) wantChecked(t *testing.T, accounts ...string) {
	t.Helper()
	if err := w.check(); err != nil {
		t.Fatal(err)
	}
	for _, a := range accounts {
		if len(w.accepted[a]) == 0 {
			t.Errorf("nothing of %s was accepted: the check says nothing", a)
		}
	}
}

// between counts what was accepted in a span of true time.
func (w *world) between(account string, from, to time.Duration) (n int) {
	for _, a := range w.accepted[account] {
		if a.at >= from && a.at < to {
			n++
		}
	}
	return n
}

// TestScenario07LeaderIsolatedThinksItLeads: a leader that is alone is asked by its
// own node and goes on applying to a log that nobody else has; a new one leads the
// others from the state before. What the old one lent was never agreed, so its node
// gets no answer: the future of an entry that is not committed does not return. The
// control lets it return, and the checker must see the limit broken.
func TestScenario07LeaderIsolatedThinksItLeads(t *testing.T) {
	run := func(seed uint64, uncommitted bool) (*world, error) {
		w := newWorld(t, seed, 3, map[string]Limits{"a": {Rate: 60, Burst: 60, Concurrent: 60}}, calmly, noBug)
		w.arrive("a", w.anyNode, 10*time.Millisecond)
		w.run(2 * time.Second)
		isolated := w.leader
		if uncommitted {
			// The old leader's state answers its own node as if it still led.
			isolated.alone = restored(stateBytes(w.state))
		}
		isolated.cut(20 * time.Second)
		w.run(40 * time.Second)
		return w, w.check()
	}
	for seed := range uint64(5) {
		w, err := run(seed, false)
		if err != nil {
			t.Fatalf("seed %d: %v", seed, err)
		}
		if w.between("a", 4*time.Second, 22*time.Second) == 0 {
			t.Errorf("seed %d: the majority accepted nothing while the old leader was alone", seed)
		}
		if w.between("a", 25*time.Second, 40*time.Second) == 0 {
			t.Errorf("seed %d: nothing was accepted after it was back", seed)
		}
	}
	for seed := range uint64(20) {
		if _, err := run(seed, true); err != nil {
			t.Logf("control, seed %d: %v", seed, err)
			return
		}
	}
	t.Error("a leader that lends without the others was not found out in 20 seeds")
}

// TestScenario11AccountDeletedAndMadeAgain: while leases of it are out. What was
// spent under the name before counts for the one that has it now.
func TestScenario11AccountDeletedAndMadeAgain(t *testing.T) {
	for seed := range uint64(5) {
		l := Limits{Rate: 50, Burst: 50, Concurrent: 20}
		plans := map[string]Limits{"a": l, "other": l}
		w := newWorld(t, seed, 3, plans, rough, noBug)
		w.arrive("a", w.anyNode, 20*time.Millisecond)
		w.arrive("other", w.anyNode, 50*time.Millisecond)
		for i := range 6 {
			gone := time.Duration(5+10*i) * time.Second
			w.after(gone, nil, func() { w.change("a", Limits{}) })
			w.after(gone+w.upTo(4*time.Second), nil, func() { w.change("a", l) })
		}
		w.run(80 * time.Second)
		w.wantChecked(t, "a", "other")
	}
}

// TestScenario14HundredThousandColdAccounts: all of them in one second, on three
// nodes. Each is admitted once, few commands carry them, and nothing of them is
// left when it has aged out. Only the soak tests use the full number of accounts.
func TestScenario14HundredThousandColdAccounts(t *testing.T) {
	accounts := testenv.Rounds(20_000, 100_000)
	plans := make(map[string]Limits, accounts)
	for i := range accounts {
		plans[fmt.Sprint("cold-", i)] = Limits{Rate: 10, Burst: 5, Concurrent: 5}
	}
	w := newWorld(t, 1, 3, plans, calmly, noBug)
	at := time.Duration(0)
	for i := range accounts {
		n := w.anyNode()
		at += time.Second / time.Duration(accounts)
		w.after(at, n, func() { n.serve(&request{account: fmt.Sprint("cold-", i), size: 1}) })
	}
	w.run(3 * time.Second)
	took := 0
	for _, times := range w.accepted {
		took += len(times)
	}
	if took != accounts {
		t.Errorf("%d of %d first requests were admitted", took, accounts)
	}
	if err := w.check(); err != nil {
		t.Error(err)
	}
	t.Logf("%d accounts, %d known to the group, %d commands", took, len(w.state.Usages), w.commands)
	if int(w.commands) > accounts/50 {
		t.Errorf("%d commands for them: they do not travel together", w.commands)
	}
	w.state.Apply((w.now + LeaseDuration + time.Hour).Milliseconds(), &Request{}, w.plan)
	if n := len(w.state.Usages); n != 0 {
		t.Errorf("%d accounts are still known when nothing of them counts", n)
	}
}

// TestScenario19AllNodesRestart: at once, with everything lent, again and again.
func TestScenario19AllNodesRestart(t *testing.T) {
	for seed := range uint64(5) {
		w := newWorld(t, seed, 3, maps.Clone(simPlans), calmly, noBug)
		w.arrive("hot", w.anyNode, 10*time.Millisecond)
		w.arrive("small", w.anyNode, 300*time.Millisecond)
		for i := range 8 {
			w.after(time.Duration(3+7*i)*time.Second, nil, func() {
				for _, n := range w.nodes {
					n.crash()
				}
			})
		}
		w.run(70 * time.Second)
		w.wantChecked(t, "hot", "small")
		if n := w.between("hot", 62*time.Second, 70*time.Second); n == 0 {
			t.Errorf("seed %d: nothing was accepted after the last restart", seed)
		}
	}
}

// TestScenario20NodeRemovedWhileItHoldsLeases: a node that holds leases leaves for
// good, without a word. What it held counts until it has surely run out, and then
// the others have the whole plan.
func TestScenario20NodeRemovedWhileItHoldsLeases(t *testing.T) {
	for seed := range uint64(testenv.Rounds(2, 5)) {
		l := Limits{Rate: 120, Burst: 120, Concurrent: 9}
		w := newWorld(t, seed, 3, map[string]Limits{"a": l}, calmly, noBug)
		w.arrive("a", w.anyNode, 15*time.Millisecond)
		w.run(3 * time.Second)
		removed := w.nodes[2]
		holds := func() bool {
			a := w.state.Usages["a"]
			i, found := a.findLease(removed.id)
			return found && a.Leases[i].Slots > 0
		}
		for !holds() {
			w.run(w.now + time.Millisecond)
			if w.now > 10*time.Second {
				t.Fatalf("seed %d: the node holds nothing", seed)
			}
		}
		removed.gone() // and no process comes after it
		w.nodes = w.nodes[:2]
		end := w.now + LeaseDuration + slotGracePeriod + 2*simWindow
		w.run(end + 10*simWindow)
		w.wantChecked(t, "a")
		if _, found := w.state.Usages["a"].findLease(removed.id); found {
			t.Errorf("seed %d: what the removed node held still counts", seed)
		}
		got, want := w.between("a", end, end+10*simWindow), int(10*l.Rate)
		if got < want*95/100 {
			t.Errorf("seed %d: the others got %d of %d after it had run out", seed, got, want)
		}
	}
}

// TestScenario05NodePausedForLongerThanItsLease: a process, or a machine whose clock
// goes on, stands still until what it held has been given to others. What it had on its
// way to disk counts from when it took its token. The control spends what it held, and
// the checker must see the limit broken.
func TestScenario05NodePausedForLongerThanItsLease(t *testing.T) {
	run := func(seed uint64, b bug) *world {
		w := newWorld(t, seed, 3, map[string]Limits{"a": {Rate: 100, Burst: 100, Concurrent: 9}}, calmly, b)
		defer w.close()
		w.arrive("a", w.anyNode, 20*time.Millisecond)
		n := w.anyNode()
		for n.has() < 5 && w.now < time.Minute {
			w.run(w.now + time.Millisecond)
		}
		if n.has() < 5 {
			t.Errorf("seed %d: the node holds nothing", seed)
		}
		n.pause(LeaseDuration + 2*simWindow + w.upTo(LeaseDuration))
		w.run(n.pausedUntil + 2*simWindow)
		return w
	}
	for seed := range uint64(testenv.Rounds(2, 5)) {
		run(seed, noBug).wantChecked(t, "a")
	}
	for seed := range uint64(20) {
		if err := run(seed, bugNoDeadline).check(); err != nil {
			t.Logf("control, seed %d: %v", seed, err)
			return
		}
	}
	t.Error("a node that spends past its deadline was not found out in 20 seeds")
}

package limiter

import (
	"fmt"
	"testing"
	"time"

	"forebay/appliance/testenv"
)

// TestBytesOverThreeNodes: whatever happens to the nodes and the network, no day stores more than its quota. A request gets all
// that it needs or nothing. The control forgets what a crashed node held, and must be found out.
func TestBytesOverThreeNodes(t *testing.T) {
	const quota = 5000
	l := Limits{Rate: 400, Burst: 400, Concurrent: 40, Quotas: [3]int64{0, 0, quota}, TimeZone: "Europe/Berlin"}
	f := rough
	f.share, f.plans, f.crashes = false, 0, 15*time.Second
	run := func(seed uint64, b bug) error {
		w := newWorld(t, seed, 3, map[string]Limits{"a": l}, f, b)
		defer w.close()
		w.every(500*time.Millisecond, func() {
			n, r := w.anyNode(), &request{account: "a", size: 1, stores: 1 + w.rng.Int64N(80)}
			w.after(0, n, func() { n.serve(r) })
		})
		w.run(8 * time.Minute)
		for day, n := range w.stored {
			if n > quota {
				return fmt.Errorf("seed %d: %d units stored on %s, quota %d", seed, n, day, quota)
			}
		}
		if b == noBug && (len(w.stored) != 2 || w.stored["2026-03-28"] < quota/2 || w.stored["2026-03-29"] < quota/2 ||
			w.refused[ReasonStorageQuota] == 0) {
			t.Errorf("seed %d: stored %v, refused %v: the check says nothing", seed, w.stored, w.refused)
		}
		return w.check()
	}
	for seed := range uint64(testenv.Rounds(2, 200)) {
		if err := run(seed, noBug); err != nil {
			t.Error(err)
		}
	}
	for seed := range uint64(10) {
		if err := run(seed, bugForgetCrash); err != nil {
			t.Logf("control: %v", err)
			return
		}
	}
	t.Error("a group that forgets what a crashed node held was not found out in 10 seeds")
}

// TestBytesAreUsedUp: all of the quota can be used, on any node. Who is over it is told when the day ends where the account is,
// and gets in then. What is refused, or was not stored after all, has used up nothing.
func TestBytesAreUsedUp(t *testing.T) {
	w := calmWorld(t, Limits{Rate: 200, Burst: 200, Concurrent: 6, Quotas: [3]int64{0, 0, 1000}, TimeZone: "Europe/Berlin"})
	store := func(node int, units int64) (v Decision) {
		for range 5 { // what another node holds and does not use comes within a second
			r := &request{account: "a", size: 1, stores: units, hold: time.Millisecond}
			w.after(0, w.nodes[node], func() { w.nodes[node].serve(r) })
			if v = w.outcome(r).verdict(); v.RetryAfter == 0 || v.RetryAfter > 3*time.Second {
				break
			}
			w.run(w.now + v.RetryAfter)
		}
		return v
	}
	for i, units := range []int64{300, 300, 300} {
		if v := store(i, units); v.Reason != Allowed {
			t.Fatalf("%d units on node %d: refused for %v", units, i, v.Reason)
		}
	}
	v, ends := store(0, 101), time.Date(2026, 3, 28, 23, 0, 0, 0, time.UTC)
	if wait := ends.Sub(simBegins.Add(w.now)); v.Reason != ReasonStorageQuota || v.RetryAfter < wait || v.RetryAfter > wait+3*time.Second {
		t.Errorf("101 units of 100: %v, wait %v; want bytes, %v", v.Reason, v.RetryAfter, wait)
	}
	if last := store(1, 100); last.Reason != Allowed {
		t.Errorf("100 units of 100: refused for %v", last.Reason)
	}
	w.run(w.now + v.RetryAfter)
	if store(2, 1000).Reason != Allowed {
		t.Error("refused on the next day")
	}
	if w.stored["2026-03-28"] != 1000 {
		t.Errorf("stored %v", w.stored)
	}
}

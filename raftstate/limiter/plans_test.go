package limiter

import (
	"testing"
	"time"

	"forebay/appliance/testenv"
)

// TestScenario09PlanLoweredWhileAllIsLeased lowers a plan under a load that would use up
// any, while a node dies with what it holds, another does not hear of it, and others
// refuse part of what was admitted: from the moment that a node knows, it lets nobody in
// over the new limits. The control leaves a node what it held, and must be found out.
func TestScenario09PlanLoweredWhileAllIsLeased(t *testing.T) {
	before, after := Limits{Rate: 400, Burst: 80, Concurrent: 40}, Limits{Rate: 40, Burst: 10, Concurrent: 4}
	run := func(t *testing.T, seed uint64, b bug) error {
		w := newWorld(t, seed, 3, map[string]Limits{"a": before},
			faults{delay: 5 * time.Millisecond, lost: 0.02, twice: 0.1, refused: 0.2}, b)
		defer w.close()
		w.hold = 300 * time.Millisecond // so long are requests in flight
		w.arrive("a", w.anyNode, 2*time.Millisecond)
		w.run(20 * time.Second)
		lowered, crashed, cut := w.now, w.others()[0], w.others()[1]
		if n := w.between("a", lowered-simWindow, lowered); n < int(after.Rate) || !crashed.client.holds() ||
			!cut.client.holds() {
			t.Fatalf("seed %d: %d accepted before: there was nothing to lower", seed, n)
		}
		cut.cut(5 * time.Second)
		w.change("a", after)
		w.after(w.upTo(2*followLag), nil, crashed.crash)
		w.run(45 * time.Second)
		if n := w.between("a", lowered+simWindow, w.now); n < int(after.Rate) {
			t.Errorf("seed %d: %d accepted under the new plan", seed, n)
		}
		return w.check()
	}
	for seed := range uint64(testenv.Rounds(2, 4)) {
		if err := run(t, seed, noBug); err != nil {
			t.Errorf("seed %d: %v", seed, err)
		}
	}
	for seed := range uint64(10) {
		if err := run(t, seed, bugLowered); err != nil {
			t.Logf("control, seed %d: %v", seed, err)
			return
		}
	}
	t.Error("a node that keeps what it held was not found out in 10 seeds")
}

// TestWhatALoweringLeaves: who leaves after it makes no room, and who gives back tokens
// from before gives them to the group, until the group has said how much there is.
func TestWhatALoweringLeaves(t *testing.T) {
	high, low := Limits{Rate: 100, Burst: 50, Concurrent: 9}, Limits{Rate: 90, Burst: 50, Concurrent: 9}
	for name, l := range map[string]Limits{"lowered": low, "as it was": high} {
		t.Run(name, func(t *testing.T) {
			s := NewClient(Config{Node: 1, Cluster: noGroup{}}, 1)
			e := served(s, "a", high, 0)
			e.lease = localLease{tokens: tokenCounts{free: 20}, slots: slotCounts{limit: 2}, expiresAt: time.Hour}
			p, _ := s.Admit(t.Context(), "a", high)
			other, _ := s.Admit(t.Context(), "a", high)
			p.AcquireTokens(t.Context(), 5)
			s.UpdatePlans(func(string) (Limits, bool) { return l, true })
			other.Release()
			p.SettleTokens(2)
			want := int64(18)
			if l == low {
				want = 0
			}
			if free, room := e.lease.tokens.free, e.hasFreeSlotLocked(); free != want || room != (l == high) {
				t.Errorf("%d tokens left, want %d; there is room: %v", free, want, room)
			}
		})
	}
}

// TestAGrantFromBeforeALoweringIsVoid: an answer that comes after the change may be
// from before it.
func TestAGrantFromBeforeALoweringIsVoid(t *testing.T) {
	high, low := Limits{Rate: 100, Burst: 50, Concurrent: 9}, Limits{Rate: 10, Burst: 5, Concurrent: 2}
	for name, lowered := range map[string]bool{"lowered": true, "as it was": false} {
		t.Run(name, func(t *testing.T) {
			e := &accountState{account: "a", limits: high}
			e.takeSlotLocked(0)
			e.buildReportLocked(time.Second)
			if lowered {
				e.setLimitsLocked(low)
			}
			e.applyGrantLocked(&Grant{Tokens: 7, Slots: 5}, time.Second, time.Second)
			if got := e.lease.tokens.free > 0 && e.hasFreeSlotLocked(); got == lowered {
				t.Errorf("%d tokens, %d slots with one request in flight", e.lease.tokens.free, e.lease.slots.limit)
			}
			out := e.buildReportLocked(2 * time.Second)
			if want := map[bool]int64{true: 0, false: 7}[lowered]; out.Held != want {
				t.Errorf("reports that it holds %d, want %d", out.Held, want)
			}
		})
	}
}

// TestARefusalFromBeforeARaiseIsNotRepeated: an answer by the plan before, which comes
// after the change, must not keep the account out for as long as a refusal is taken as
// read.
func TestARefusalFromBeforeARaiseIsNotRepeated(t *testing.T) {
	low, high := Limits{Rate: 10, Burst: 5, Concurrent: 2}, Limits{Rate: 100, Burst: 50, Concurrent: 9}
	for name, raised := range map[string]bool{"raised": true, "as it was": false} {
		t.Run(name, func(t *testing.T) {
			e := &accountState{account: "a", limits: low}
			e.buildReportLocked(time.Second)
			if raised {
				e.setLimitsLocked(high)
			}
			e.applyGrantLocked(&Grant{Reason: ReasonRate, RetryAfterMillis: 30_000}, time.Second, time.Second)
			if refuses := e.rejection.isCached(time.Second); refuses == raised {
				t.Errorf("it refuses for %s until %s", e.rejection.reason, e.rejection.cachedUntil)
			}
			if lacks := e.rejection.noSlotsUntil > 0; lacks == raised {
				t.Errorf("it has no slot until %s", e.rejection.noSlotsUntil)
			}
			e.buildReportLocked(2 * time.Second)
			e.applyGrantLocked(&Grant{Reason: ReasonRate, RetryAfterMillis: 30_000}, 2*time.Second, 2*time.Second)
			if e.rejection.reason != ReasonRate {
				t.Error("the answer after that is not taken as read")
			}
		})
	}
}

// TestScenario10PlanRaised: who has just been refused is let in, up to the new plan.
func TestScenario10PlanRaised(t *testing.T) {
	w := calmWorld(t, three)
	w.wantSent(t, w.nodes[0], three.Rate, ReasonRate)
	raised := Limits{Rate: 3 * three.Rate, Burst: 3 * three.Burst, Concurrent: three.Concurrent}
	w.change("a", raised)
	w.run(w.now + time.Second)
	got := int64(0)
	for until := w.now + simWindow/2; w.now < until; w.run(w.now + time.Second/10) { // the larger bucket fills as it is used
		n, _ := w.spend(w.nodes[1], "a")
		got += n
	}
	if got < raised.Rate/3 {
		t.Errorf("%d more accepted within the same window", got)
	}
	w.wantChecked(t, "a")
}

package limiter

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"forebay/appliance/testenv"
)

// simBegins is the date when simulated worlds begin: in Berlin four minutes before a day of 23 hours.
var simBegins = time.Date(2026, 3, 28, 22, 56, 0, 0, time.UTC)

func inBerlin(at time.Duration) string {
	berlin, err := time.LoadLocation("Europe/Berlin")
	if err != nil {
		panic(err)
	}
	return simBegins.Add(at).In(berlin).Format(time.DateOnly)
}

// byDay counts what was accepted, by the date in Berlin.
func (w *world) byDay(account string) map[string]int64 {
	days := map[string]int64{}
	for _, a := range w.accepted[account] {
		days[inBerlin(a.took)]++
	}
	return days
}

// TestQuotaOverThreeNodes: whatever happens to the nodes and the network, no day has more than its quota, and a new
// leader or a restart gives nothing back. The control forgets what a crashed node held, and must be found out.
func TestQuotaOverThreeNodes(t *testing.T) {
	const quota = 120
	l := Limits{Rate: 400, Burst: 400, Concurrent: 40, Quotas: [3]int64{0, quota}, TimeZone: "Europe/Berlin"}
	f := rough
	f.share, f.plans, f.crashes = false, 0, 15*time.Second
	run := func(seed uint64, b bug) error {
		w := newWorld(t, seed, 3, map[string]Limits{"a": l}, f, b)
		defer w.close()
		w.arrive("a", w.anyNode, 700*time.Millisecond)
		w.run(8 * time.Minute)
		days := w.byDay("a")
		for day, n := range days {
			if n > quota {
				return fmt.Errorf("seed %d: %d accepted on %s, quota %d", seed, n, day, quota)
			}
		}
		if b == noBug && (len(days) != 2 || days["2026-03-28"] < quota/2 || days["2026-03-29"] < quota/2 || w.refused[ReasonDailyQuota] == 0) {
			t.Errorf("seed %d: accepted %v, refused %v: the check says nothing", seed, days, w.refused)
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

// TestQuotaIsUsedUp: all of it can be used, on any node; who is over it is told when the day ends where the account
// is, and gets in then. What is refused has used up nothing of the window. The account is told at 80 and 100 %.
func TestQuotaIsUsedUp(t *testing.T) {
	for name, quotas := range map[string][3]int64{"day": {0, 50}, "month": {50, 0}, "both": {50, 50}, "the smaller": {50, 70}} {
		t.Run(name, func(t *testing.T) {
			l := Limits{Rate: 200, Burst: 200, Concurrent: 6, Quotas: quotas, TimeZone: "Europe/Berlin"}
			w := calmWorld(t, l)
			var told []int64
			for _, n := range w.nodes {
				n.client.cfg.OnQuotaThreshold = func(_ string, percent int64) { told = append(told, percent) }
			}
			total, last := int64(0), Decision{}
			for i := range 9 { // what a node holds and does not use is another's a second later
				n, v := w.spend(w.nodes[i%3], "a")
				total, last = total+n, v
				w.run(w.now + time.Second)
			}
			reason, ends := ReasonDailyQuota, time.Date(2026, 3, 28, 23, 0, 0, 0, time.UTC)
			if quotas[0] > 0 {
				reason, ends = ReasonMonthlyQuota, time.Date(2026, 3, 31, 22, 0, 0, 0, time.UTC)
			}
			wait := ends.Sub(simBegins.Add(w.now))
			if total != 50 || last.Reason != reason || last.RetryAfter < wait || last.RetryAfter > wait+3*time.Second {
				t.Errorf("%d accepted, then refused for %v and %v; want 50, %v and %v", total, last.Reason, last.RetryAfter, reason,
					wait)
			}
			want := "[80 100]"
			if quotas[0] == quotas[1] {
				want = "[80 80 100 100]"
			}
			slices.Sort(told)
			if fmt.Sprint(told) != want {
				t.Errorf("the account was told of %v %%, want %s", told, want)
			}
			if use := w.state.Usage("a", l); use.Spent > 50 {
				t.Errorf("what was refused counts: %+v", use)
			}
			if reason == ReasonDailyQuota {
				w.run(w.now + last.RetryAfter)
				if r := w.outcome(w.send(w.nodes[0], "a", 1)); r.got != 1 {
					t.Errorf("refused on the next day: %+v", r.verdict())
				}
			}
		})
	}
}

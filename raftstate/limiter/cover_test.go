package limiter

import (
	"fmt"
	"testing"
	"time"

	"forebay/appliance/testenv"
)

// sent is a message of a client, and when it came.
type sent struct {
	*request
	at time.Duration
}

// keepSending has a client send one message after the other, to some nodes in turn and at
// a rate that hardly changes. all gets them.
func (w *world) keepSending(nodes []*simNode, gap time.Duration, all *[]sent) {
	*all = append(*all, sent{w.send(nodes[len(*all)%len(nodes)], "a", 1), w.now})
	w.after(gap*9/10+w.upTo(gap/5), nil, func() { w.keepSending(nodes, gap, all) })
}

// waitWithoutLeader is how long a message has waited at most that came while nobody led, in
// some elections; an hour if one was refused. The account uses a part of its plan.
func waitWithoutLeader(t *testing.T, l Limits, nodes int, use float64, away time.Duration) (longest time.Duration) {
	w := newWorld(t, 1, 3, map[string]Limits{"a": l}, sure, noBug)
	w.setWindow(DefaultWindow)
	var all []sent
	w.keepSending(w.nodes[:nodes], time.Duration(float64(w.window)/float64(l.Rate)/use), &all)
	for range testenv.Rounds(2, 8) {
		w.run(w.now + 2*w.window + w.upTo(5*time.Second)) // what the last election cost the account is over
		first := len(all)
		w.leader = nil
		w.after(away, nil, w.elect)
		w.run(w.now + away)
		last := len(all)
		w.run(w.now + WaitTimeout + time.Second)
		if last == first {
			t.Error("nothing came while nobody led")
		}
		for _, m := range all[first:last] {
			if m.got == 0 {
				return time.Hour
			}
			longest = max(longest, m.took-m.at)
		}
	}
	w.wantChecked(t, "a")
	return longest
}

// TestNobodyWaitsForAnElection whose account is known and keeps to its plan, be it on one
// node or on all: they hold as much as it uses meanwhile. Who uses nearly all of the
// plan leaves too little that could be held.
func TestNobodyWaitsForAnElection(t *testing.T) {
	basic, premium := Limits{Rate: 100, Burst: 20, Concurrent: 10}, Limits{Rate: 1000, Burst: 200, Concurrent: 100}
	for _, l := range []Limits{basic, premium, {Rate: 10_000, Burst: 2000, Concurrent: 1000}} {
		for _, nodes := range []int{1, 3} {
			for _, use := range []float64{0.5, 0.85} {
				t.Run(fmt.Sprintf("%d a minute, %.0f %% of them, on %d", l.Rate, 100*use, nodes), func(t *testing.T) {
					if d := waitWithoutLeader(t, l, nodes, use, electTime); d > 0 {
						t.Errorf("a message waited for %v", d)
					}
				})
			}
		}
	}
	if waitWithoutLeader(t, premium, 1, 0.85, 4*electTime) == 0 {
		t.Error("control: nobody waited for a leader that was away for four times as long")
	}
}

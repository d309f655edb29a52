package raftstate

import (
	"testing"

	gocmp "github.com/google/go-cmp/cmp"

	"forebay/appliance/testenv/sim"
	"forebay/raftstate/limiter"
)

// TestWhatANodeTookAlong: who finds all slots of an account with a node that is gone is
// told when they have run out.
func TestWhatANodeTookAlong(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		create(t, c.nodes[1], "a")
		leader, gone := c.leader(), c.follower()
		exchange := func(q limiter.Request) *limiter.Response {
			answer, err := c.nodes[q.Node].Limits.Exchange(t.Context(), &q)
			if err != nil {
				t.Fatal(err)
			}
			return answer
		}
		for _, node := range []uint16{leader, gone} {
			exchange(limiter.Request{Node: node, Session: 1, Nonce: 1})
		}
		exchange(limiter.Request{Node: gone, Session: 1, Seq: 1, Reports: []limiter.Report{{Account: "a", WantedSlots: 10}}})
		seq := uint64(0)
		ask := func() limiter.Grant {
			seq++
			return exchange(limiter.Request{Node: leader, Session: 1, Seq: seq,
				Reports: []limiter.Report{{Account: "a", Needed: 1, WantedSlots: 1}}}).Grants[0]
		}
		if g := ask(); g.Slots != 0 || g.RetryAfterMillis != 0 {
			t.Fatalf("with the node there: %+v, want no slot and no wait: it gives one back soon", g)
		}
		c.stop(gone)
		eventually(t, "the wait is until the slots have run out", func() bool {
			g := ask()
			return g.Reason == limiter.ReasonConcurrency && g.RetryAfterMillis > limiter.LeaseDuration.Milliseconds()
		})
	})
}

// TestALeaseIsCarriedOutOnce: a request that is repeated because its answer was late is answered from
// the state. On a slow disk a command for it would be late again.
func TestALeaseIsCarriedOutOnce(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		w := open(t, t.TempDir()).wait(t)
		create(t, w, "a")
		for _, q := range []limiter.Request{{Node: 1, Session: 1, Nonce: 1},
			{Node: 1, Session: 1, Seq: 1, Reports: []limiter.Report{{Account: "a", Needed: 1, WantedSlots: 1}}}} {
			first, err := w.Limits.Exchange(t.Context(), &q)
			if err != nil {
				t.Fatal(err)
			}
			applied := w.Status().AppliedIndex
			again, err := w.Limits.Exchange(t.Context(), &q)
			if diff := gocmp.Diff(first, again); err != nil || diff != "" || w.Status().AppliedIndex != applied {
				t.Errorf("sequence %d again: %v, at %d after %d commands (-first +again):\n%s", q.Seq, err, w.Status().AppliedIndex,
					applied, diff)
			}
		}
	})
}

package raftstate

import (
	"testing"

	gocmp "github.com/google/go-cmp/cmp"

	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/limiter"
)

// An unreachable node holds all of an account's concurrency slots. When another node requests a
// slot, the cluster must tell that node to retry once the unreachable node's lease has expired.
func TestRetryAfterLastsUntilUnreachableNodeLeaseExpires(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		mustCreateAccount(t, c.nodes[1], "a")
		leader, slotHolder := c.leader(), c.follower()
		exchange := func(req limiter.Request) *limiter.Response {
			resp, err := c.nodes[req.Node].Limits.Exchange(t.Context(), &req)
			if err != nil {
				t.Fatal(err)
			}
			return resp
		}
		for _, node := range []uint16{leader, slotHolder} {
			exchange(limiter.Request{Node: node, Session: 1, Nonce: 1})
		}
		exchange(limiter.Request{
			Node: slotHolder, Session: 1, Seq: 1,
			Reports: []limiter.AccountLeaseReport{{Account: "a", WantedSlots: 10}},
		})
		seq := uint64(0)
		requestSlot := func() limiter.LeaseGrant {
			seq++
			return exchange(limiter.Request{Node: leader, Session: 1, Seq: seq,
				Reports: []limiter.AccountLeaseReport{{Account: "a", NeededTokens: 1, WantedSlots: 1}}}).Grants[0]
		}
		if g := requestSlot(); g.ConcurrencySlots != 0 || g.RetryAfterMillis != 0 {
			t.Fatalf("while the holder is reachable: got %+v, want no slot and no delay, "+
				"because a slot will be returned soon", g)
		}
		c.stop(slotHolder)
		eventually(t, "the retry delay covers the stopped node's lease", func() bool {
			g := requestSlot()
			return g.Reason == limiter.ReasonConcurrencyLimit &&
				g.RetryAfterMillis > limiter.LeaseDuration.Milliseconds()
		})
	})
}

// A lease request that is retried after a timeout must get the leader's cached response to the
// first request. The retry must not cause a second Raft command. If a slow disk made the first
// command time out, the second one would time out too.
func TestRetriedLeaseRequestIsAppliedOnce(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		node := startNode(t, t.TempDir()).waitUntilReady(t)
		mustCreateAccount(t, node, "a")
		for _, req := range []limiter.Request{{Node: 1, Session: 1, Nonce: 1},
			{Node: 1, Session: 1, Seq: 1,
				Reports: []limiter.AccountLeaseReport{{Account: "a", NeededTokens: 1, WantedSlots: 1}}}} {
			first, err := node.Limits.Exchange(t.Context(), &req)
			if err != nil {
				t.Fatal(err)
			}
			appliedIndex := node.Status().AppliedIndex
			retryResponse, err := node.Limits.Exchange(t.Context(), &req)
			if diff := gocmp.Diff(first, retryResponse); err != nil || diff != "" ||
				node.Status().AppliedIndex != appliedIndex {
				t.Errorf("retry of sequence %d: %v, applied index %d, was %d (-first +retry):\n%s",
					req.Seq, err, node.Status().AppliedIndex,
					appliedIndex, diff)
			}
		}
	})
}

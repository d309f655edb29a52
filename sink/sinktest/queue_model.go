package sinktest

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"forebay/appliance/testenv/sim"
	"forebay/sink"
	"forebay/wal/message"
)

// testFlows: Scan pages through flows in the order of account and destination, whatever is
// in them, and Read goes on in each.
func (q *queueSuite) testFlows(t *testing.T) {
	n := q.node()
	var want []message.ID
	for _, account := range []string{"flow-a", "flow-a b", "flow-b"} {
		for _, destination := range []string{"email", "webhook:a", "webhook:a/1", "webhook:ä"} {
			want = append(want, idsOf(q.send(t, n, letter(account, "a"), destination, 3))[:2]...)
		}
	}
	after := q.flow("flow-a", "") // after what is before the account's first destination
	for _, limit := range []int{1, 5, 12, 100} {
		var got []message.ID
		for at := after; at.Account <= "flow-b"; {
			found, heads := q.scan(t, at, limit, 2)
			for _, d := range heads {
				if d.Record.Account <= "flow-b" {
					got = append(got, d.Record.ID)
				}
			}
			if len(found) < limit {
				break
			}
			at = found[limit-1]
		}
		equal(t, fmt.Sprintf("flows in pages of %d", limit), got, want)
	}
	rest, err := q.queue.ReadFlows(context.Background(), []sink.Cursor{{Flow: q.flow("flow-b", "email"), After: want[17], Limit: 5}, {Flow: q.flow("flow-a", "email"), After: want[0], Limit: 1}, {Flow: q.flow("flow-a", "none"), Limit: 1}})
	if err != nil || len(rest) != 2 || rest[0].Record.Account != "flow-b" || rest[1].Record.ID != want[1] {
		t.Errorf("read on: %v, error %v", idsOf(rest), err)
	}
}

// scan returns flows, and the first deliveries of each.
func (q *queueSuite) scan(t tb, after sink.Flow, limit, each int) ([]sink.Flow, []*sink.Delivery) {
	t.Helper()
	flows, err := q.queue.ScanFlows(context.Background(), after, limit)
	from := make([]sink.Cursor, len(flows))
	for i, f := range flows {
		from[i] = sink.Cursor{Flow: f, Limit: each}
	}
	heads, errRead := q.queue.ReadFlows(context.Background(), from)
	if err != nil || errRead != nil {
		t.Fatalf("scan: %v, %v", err, errRead)
	}
	return flows, heads
}

// testQueueModel drives the queue and an obvious model of it with the same calls, in any
// order, and wants the same deliveries in both.
func (q *queueSuite) testQueueModel(t *testing.T) {
	rapid.Check(sim.TB(t), func(t *rapid.T) {
		n, accounts := q.node(), []string{q.account(), q.account()}
		open := make(map[message.ID]*sink.Delivery)
		ready := make(map[message.ID]bool)
		for range rapid.IntRange(1, 15).Draw(t, "steps") {
			if len(open) == 0 || rapid.IntRange(0, 2).Draw(t, "insert") == 0 {
				m := letter(rapid.SampledFrom(accounts).Draw(t, "account"), "a")
				m.Priority = message.Priority(rapid.IntRange(0, message.NumPriorities-1).Draw(t, "priority"))
				for _, d := range q.send(t, n, m, rapid.SampledFrom([]string{"email", "webhook:a/1", "webhook:a/2"}).Draw(t, "destination"), rapid.IntRange(1, 3).Draw(t, "count")) {
					open[d.Record.ID], ready[d.Record.ID] = d, true
				}
				continue
			}
			all := make([]message.ID, 0, len(open))
			for id := range open {
				all = append(all, id)
			}
			slices.SortFunc(all, message.ID.Compare)
			var changes []sink.Change
			for _, id := range rapid.SliceOfNDistinct(rapid.SampledFrom(all), 1, len(all), rapid.ID).Draw(t, "recorded") {
				d := *open[id]
				c := sink.Change{Delivery: &d, State: attempted(d.Record.State, rapid.SampledFrom([]message.Status{message.Queued, message.Sending, message.Failed, message.Delivered}).Draw(t, "status"), "")}
				if c.State.Status.IsPending() && rapid.Bool().Draw(t, "later") {
					c.RetryDelay = 1 << 42 // more than an hour
				}
				changes = append(changes, c)
			}
			q.record(t, changes...)
			for _, c := range changes {
				id := c.Delivery.Record.ID
				next := *c.Delivery
				next.Record.State = c.State
				open[id], ready[id] = &next, c.RetryDelay == 0
				if !c.State.Status.IsPending() {
					delete(open, id)
				}
			}
		}
		q.checkModel(t, accounts, open, ready)
	})
}

// checkModel compares what Scan finds of the accounts with what should be ready.
func (q *queueSuite) checkModel(
	t tb, accounts []string, open map[message.ID]*sink.Delivery, ready map[message.ID]bool,
) {
	t.Helper()
	for lane := range message.Priority(message.NumPriorities) {
		for _, account := range accounts {
			var want []*sink.Delivery
			for id, d := range open {
				if ready[id] && d.Record.Priority == lane && d.Record.Account == account {
					want = append(want, d)
				}
			}
			slices.SortFunc(want, func(a, b *sink.Delivery) int {
				return cmp.Or(cmp.Compare(a.Record.Destination, b.Record.Destination),
					cmp.Compare(min(len(a.Record.Attempts), 1), min(len(b.Record.Attempts), 1)), a.Record.ID.Compare(b.Record.ID))
			})
			flow := q.flow(account, "")
			flow.Priority = lane
			const flows = 6 // three destinations, with first tries and those that were tried before
			_, found := q.scan(t, flow, flows, 100)
			found = slices.DeleteFunc(found, func(d *sink.Delivery) bool { return d.Record.Account != account })
			equal(t, "ready", idsOf(found), idsOf(want))
			for i := range min(len(found), len(want)) {
				equal(t, "state", found[i].Record.State, want[i].Record.State)
			}
		}
	}
}

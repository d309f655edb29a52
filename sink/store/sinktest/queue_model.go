package sinktest

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/sink"
	"forebay/wal/message"
)

// testScanSubqueues checks the paging of subqueues, which are queues of deliveries that share an
// account and a destination. ScanSubqueues must return the subqueues sorted by account and
// destination, no matter which characters those names contain. ReadSubqueues must be able to
// resume from a cursor in the middle of a subqueue.
func (q *queueSuite) testScanSubqueues(t *testing.T) {
	n := q.newNode()
	var want []message.ID
	for _, account := range []string{"subqueue-a", "subqueue-a b", "subqueue-b"} {
		for _, destination := range []string{"email", "webhook:a", "webhook:a/1", "webhook:ä"} {
			want = append(want, deliveryIDs(q.enqueue(t, n, webhookMessage(account, "a"), destination, 3))[:2]...)
		}
	}
	// startCursor sorts before all subqueues (groups of deliveries; see sink.Subqueue) of the
	// account "subqueue-a".
	startCursor := q.deliverySubqueueFor("subqueue-a", "")
	for _, limit := range []int{1, 5, 12, 100} {
		var got []message.ID
		for cursor := startCursor; cursor.Account <= "subqueue-b"; {
			foundSubqueues, firstDeliveries := q.scanSubqueues(t, cursor, limit, 2)
			for _, d := range firstDeliveries {
				if d.Record.Account <= "subqueue-b" {
					got = append(got, d.Record.ID)
				}
			}
			if len(foundSubqueues) < limit {
				break
			}
			cursor = foundSubqueues[limit-1]
		}
		checkEqual(t, fmt.Sprintf("subqueues in pages of %d", limit), got, want)
	}
	remainingDeliveries, _, err := q.queue.ReadSubqueues(context.Background(), []sink.SubqueueCursor{
		{Subqueue: q.deliverySubqueueFor("subqueue-b", "email"), After: want[17], Limit: 5},
		{Subqueue: q.deliverySubqueueFor("subqueue-a", "email"), After: want[0], Limit: 1},
		{Subqueue: q.deliverySubqueueFor("subqueue-a", "none"), Limit: 1},
	}, math.MaxInt)
	if err != nil || len(remainingDeliveries) != 2 || remainingDeliveries[0].Record.Account != "subqueue-b" ||
		remainingDeliveries[1].Record.ID != want[1] {
		t.Errorf("read from cursors: got %v, error %v", deliveryIDs(remainingDeliveries), err)
	}
}

// testReadStopsAtByteLimit checks that a bounded read is the shortest prefix of the unbounded read
// that reaches the limit, wherever the content is stored and however well it compresses.
func (q *queueSuite) testReadStopsAtByteLimit(t *testing.T) {
	n, account, large := q.newNode(), q.newAccount(), strings.Repeat("a", 100_000)
	withParts, event := webhookMessage(account, "a"), eventMessage(account, "ep_a", "ep_b", "ep_c")
	withParts.Parts = &message.ChannelFields{Headers: map[string]string{"X-Large": large}}
	event.Body = large
	q.enqueue(t, n, webhookMessage(account, "a"), "email/b", 2)
	q.enqueue(t, n, withParts, "email/b", 2)
	withBody := webhookMessage(account, "a")
	withBody.Body = large
	q.enqueue(t, n, withBody, "email/a", 2)
	q.enqueue(t, n, webhookMessage(account, "a"), "email/a", 2)
	q.insert(t, n.acceptMessage(event))
	var cursors []sink.SubqueueCursor
	for _, destination := range []string{"email/a", "none", "webhook", "email/b"} {
		subqueue := q.deliverySubqueueFor(account, destination)
		cursors = append(cursors, sink.SubqueueCursor{Subqueue: subqueue, Limit: 10})
	}
	all, isCut, err := q.queue.ReadSubqueues(t.Context(), cursors, math.MaxInt)
	if err != nil || isCut || len(all) != 11 {
		t.Fatalf("got %d deliveries, isCut %t, error %v; want all 11", len(all), isCut, err)
	}
	bytesBefore := 0
	for i, last := range all {
		size := last.Record.EncodedSizeHint()
		for _, maxBytes := range []int{bytesBefore + 1, bytesBefore + size} {
			got, isCut, err := q.queue.ReadSubqueues(t.Context(), cursors, maxBytes)
			if err != nil || len(got) != i+1 || isCut != (i+1 < len(all)) {
				t.Fatalf("limit of %d bytes: got %d deliveries, isCut %t, error %v; want %d",
					maxBytes, len(got), isCut, err, i+1)
			}
			for j, d := range got {
				checkEqual(t, "record", d.Record, all[j].Record)
			}
		}
		bytesBefore += size
	}
}

// scanSubqueues returns up to limit delivery subqueues (see sink.Subqueue) that sort after
// afterSubqueue. It also returns the first deliveriesPerSubqueue deliveries of each subqueue.
func (q *queueSuite) scanSubqueues(
	t testingT, afterSubqueue sink.Subqueue, limit, deliveriesPerSubqueue int,
) ([]sink.Subqueue, []*sink.Delivery) {
	t.Helper()
	subqueues, err := q.queue.ScanSubqueues(context.Background(), afterSubqueue, limit)
	cursors := make([]sink.SubqueueCursor, len(subqueues))
	for i, f := range subqueues {
		cursors[i] = sink.SubqueueCursor{Subqueue: f, Limit: deliveriesPerSubqueue}
	}
	firstDeliveries, _, readErr := q.queue.ReadSubqueues(context.Background(), cursors, math.MaxInt)
	if err != nil || readErr != nil {
		t.Fatalf("scan: %v, %v", err, readErr)
	}
	return subqueues, firstDeliveries
}

// testQueueModel applies the same random sequence of inserts and changes to the queue and to a
// reference model, and checks that both have the same ready deliveries.
func (q *queueSuite) testQueueModel(t *testing.T) {
	testenv.CheckProperty(sim.TB(t), func(t *rapid.T) {
		n, accounts := q.newNode(), []string{q.newAccount(), q.newAccount()}
		pendingByID := make(map[message.ID]*sink.Delivery)
		isReadyByID := make(map[message.ID]bool)
		for range rapid.IntRange(1, 15).Draw(t, "steps") {
			if len(pendingByID) == 0 || rapid.IntRange(0, 2).Draw(t, "insert") == 0 {
				m := webhookMessage(rapid.SampledFrom(accounts).Draw(t, "account"), "a")
				m.Priority = message.Priority(rapid.IntRange(0, message.NumPriorities-1).Draw(t, "priority"))
				for _, d := range q.enqueue(t, n, m,
					rapid.SampledFrom([]string{"email", "webhook:a/1", "webhook:a/2"}).Draw(t, "destination"),
					rapid.IntRange(1, 3).Draw(t, "count")) {
					pendingByID[d.Record.ID], isReadyByID[d.Record.ID] = d, true
				}
				continue
			}
			ids := make([]message.ID, 0, len(pendingByID))
			for id := range pendingByID {
				ids = append(ids, id)
			}
			slices.SortFunc(ids, message.ID.Compare)
			var changes []sink.DeliveryChange
			for _, id := range rapid.SliceOfNDistinct(rapid.SampledFrom(ids), 1, len(ids), rapid.ID).Draw(t,
				"recorded") {
				d := *pendingByID[id]
				c := sink.DeliveryChange{
					Delivery: &d,
					State: withAttempt(d.Record.State,
						rapid.SampledFrom([]message.Status{
							message.Queued, message.Sending, message.Failed, message.Delivered,
						}).Draw(t, "status"), ""),
				}
				if c.State.Status.IsPending() && rapid.Bool().Draw(t, "deferred") {
					c.RetryDelay = 1 << 42 // 2^42 ns, about 73 minutes
				}
				changes = append(changes, c)
			}
			q.recordChanges(t, changes...)
			for _, c := range changes {
				id := c.Delivery.Record.ID
				nextDelivery := *c.Delivery
				nextDelivery.Record.State = c.State
				pendingByID[id], isReadyByID[id] = &nextDelivery, c.RetryDelay == 0
				if !c.State.Status.IsPending() {
					delete(pendingByID, id)
				}
			}
		}
		q.checkReadyDeliveries(t, accounts, pendingByID, isReadyByID)
	})
}

// checkReadyDeliveries checks that the queue and the model have the same ready deliveries for the
// given accounts.
func (q *queueSuite) checkReadyDeliveries(
	t testingT, accounts []string, pending map[message.ID]*sink.Delivery, ready map[message.ID]bool,
) {
	t.Helper()
	for priority := range message.Priority(message.NumPriorities) {
		for _, account := range accounts {
			var want []*sink.Delivery
			for id, d := range pending {
				if ready[id] && d.Record.Priority == priority && d.Record.Account == account {
					want = append(want, d)
				}
			}
			slices.SortFunc(want, func(a, b *sink.Delivery) int {
				return cmp.Or(cmp.Compare(a.Record.Destination, b.Record.Destination),
					cmp.Compare(min(len(a.Record.Attempts), 1), min(len(b.Record.Attempts), 1)),
					a.Record.ID.Compare(b.Record.ID))
			})
			subqueue := q.deliverySubqueueFor(account, "")
			subqueue.Priority = priority
			// There are three destinations. Each has two delivery subqueues (see sink.Subqueue):
			// one for first attempts and one for retries.
			const subqueues = 6
			_, scannedDeliveries := q.scanSubqueues(t, subqueue, subqueues, 100)
			scannedDeliveries = slices.DeleteFunc(scannedDeliveries, func(d *sink.Delivery) bool {
				return d.Record.Account != account
			})
			checkEqual(t, "ready", deliveryIDs(scannedDeliveries), deliveryIDs(want))
			for i := range min(len(scannedDeliveries), len(want)) {
				checkEqual(t, "state", scannedDeliveries[i].Record.State, want[i].Record.State)
			}
		}
	}
}

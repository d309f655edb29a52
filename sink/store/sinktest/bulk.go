package sinktest

import (
	"slices"
	"testing"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// deferDeliveries records a failed attempt for each delivery, with a retry in an hour.
func (q *queueSuite) deferDeliveries(t testingT, deliveries []*sink.Delivery) {
	t.Helper()
	var changes []sink.DeliveryChange
	for _, d := range deliveries {
		state := withAttempt(d.Record.State, message.Queued, "temporary_failure")
		changes = append(changes,
			sink.DeliveryChange{Delivery: d, State: state, RetryDelay: time.Hour})
	}
	q.recordChanges(t, changes...)
}

// cancelDeliveries keeps deliveries from affecting the cases that follow.
func (q *queueSuite) cancelDeliveries(t testingT, deliveries []*sink.Delivery) {
	t.Helper()
	var changes []sink.DeliveryChange
	for _, d := range deliveries {
		state := d.Record.State.AsCanceled()
		changes = append(changes, sink.DeliveryChange{Delivery: d, State: state})
	}
	q.recordChanges(t, changes...)
}

func sortedDeliveryIDs(deliveries []*sink.Delivery) []message.ID {
	return slices.SortedFunc(slices.Values(deliveryIDs(deliveries)), message.ID.Compare)
}

// testVisitPendingHonorsFilter checks that VisitPending visits exactly the selected deliveries,
// each once, in batches of limited size, and deferred deliveries first.
func (q *queueSuite) testVisitPendingHonorsFilter(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	toA := q.enqueue(t, n, webhookMessage(account, "a"), "webhook:a", sink.PendingBatchSize+3)
	toAB := q.enqueue(t, n, webhookMessage(account, "ab"), "webhook:ab", 2)
	others := q.enqueue(t, n, webhookMessage(account+"0", "a"), "webhook:a", 2)
	defer q.cancelDeliveries(t, slices.Concat(toA, toAB, others))
	deferred := slices.Concat(toA[2:], toAB[1:], others[1:])
	q.deferDeliveries(t, deferred)
	for filter, want := range map[sink.PendingFilter][]*sink.Delivery{
		{Account: account}:                                               slices.Concat(toA, toAB),
		{Account: account, Destination: "webhook:"}:                      nil,
		{Account: account, Destination: "webhook:a"}:                     toA,
		{Account: account, Destination: "webhook:a", DeferredOnly: true}: toA[2:],
	} {
		var visited []*sink.Delivery
		err := q.queue.VisitPending(t.Context(), filter, func(batch []*sink.Delivery) error {
			if len(batch) > sink.PendingBatchSize {
				t.Errorf("%+v: got a batch of %d deliveries", filter, len(batch))
			}
			visited = append(visited, batch...)
			return nil
		})
		if err != nil {
			t.Fatalf("%+v: %v", filter, err)
		}
		checkEqual(t, "visited deliveries", sortedDeliveryIDs(visited), sortedDeliveryIDs(want))
		if len(visited) > 0 && !visited[0].Record.HasAttempts() {
			t.Errorf("%+v: a ready delivery was visited before the deferred ones", filter)
		}
	}
}

func (q *queueSuite) testFindOwnedDeliveries(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	deliveries := q.enqueue(t, n, webhookMessage(account, "a"), "webhook:a", 3)
	defer q.cancelDeliveries(t, deliveries[:2])
	q.deferDeliveries(t, deliveries[1:2])
	q.cancelDeliveries(t, deliveries[2:])
	unknownID := n.acceptMessage(webhookMessage(account, "a")).ID
	found, rest, err := q.queue.FindOwnedDeliveries(t.Context(),
		append(deliveryIDs(deliveries), unknownID))
	if err != nil || len(rest) > 0 {
		t.Fatalf("%d IDs remain, error %v", len(rest), err)
	}
	checkEqual(t, "deliveries", sortedDeliveryIDs(found), sortedDeliveryIDs(deliveries[:2]))
}

// testListPendingMessagesOfAllAccounts pages through the queued and the scheduled messages without
// naming an account. The stores use other indexes for these lists than for one account's list.
func (q *queueSuite) testListPendingMessagesOfAllAccounts(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	m := webhookMessage(account, "a")
	queued := q.enqueue(t, n, m, "webhook:a", 3)
	defer q.cancelDeliveries(t, queued)
	q.deferDeliveries(t, queued[:1])
	scheduled := n.acceptMessage(m)
	scheduled.Destination, scheduled.SendAt = "webhook:a", time.Now().Add(time.Hour)
	scheduled.State = q.insert(t, scheduled)[0].State
	defer q.cancelDeliveries(t, []*sink.Delivery{{Record: scheduled}})
	for status, want := range map[message.Status][]message.ID{
		message.Queued: sortedDeliveryIDs(queued), message.Scheduled: {scheduled.ID},
	} {
		var got []message.ID
		query := message.Query{Status: status, At: time.Now(), OldestFirst: true, Limit: 2}
		for hasMore := true; hasMore; hasMore = !query.Cursor.IsZero() {
			page, err := q.store.List(t.Context(), query)
			if err != nil {
				t.Fatal(err)
			}
			for _, r := range page.Records {
				if r.Account == account {
					got = append(got, r.ID)
				}
			}
			query.Cursor = page.Next
		}
		checkEqual(t, status.String()+" messages", got, want)
	}
}

// testListCallbacks checks that ListCallbacks returns neither the callbacks of other messages nor a
// submitted message whose client_ref happens to be a message ID.
func (q *queueSuite) testListCallbacks(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	wanted := n.acceptMessage(archiveMessage(account)).ID
	other := n.acceptMessage(archiveMessage(account)).ID
	newRecord := func(about message.ID, isCallback bool) message.Record {
		m := archiveMessage(account)
		m.ClientRef, m.IsCallback = about.String(), isCallback
		return n.acceptMessage(m)
	}
	first, second := newRecord(wanted, true), newRecord(wanted, true)
	q.insert(t, first, second, newRecord(wanted, false), newRecord(other, true))
	callbacks, err := q.store.ListCallbacks(t.Context(), []message.ID{first.ID, wanted})
	if err != nil {
		t.Fatal(err)
	}
	var got []message.ID
	for _, r := range callbacks {
		got = append(got, r.ID)
	}
	slices.SortFunc(got, message.ID.Compare)
	checkEqual(t, "callbacks", got, []message.ID{first.ID, second.ID})
}

package sinktest

import (
	"context"
	"math"
	"slices"
	"sync"
	"testing"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// listDeliveries returns the event's deliveries, as reported by Store.List.
func (q *queueSuite) listDeliveries(t testingT, event message.ID, limit int) []message.Record {
	t.Helper()
	page, err := q.store.List(context.Background(), message.Query{Event: event, Limit: limit})
	if err != nil {
		t.Fatalf("list deliveries: %v", err)
	}
	return page.Records
}

// testEventFanOut checks that inserting an event creates one delivery per endpoint. The deliveries
// carry the event's payload, which is stored only once, and are sent like any other message.
// Inserting the event again creates no further deliveries.
func (q *queueSuite) testEventFanOut(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	input := n.acceptMessage(eventMessage(account, "ep_a", "ep_b", "ep_c"))
	input.ClientRef, input.AgeSinceAcceptance = "import", time.Minute
	q.hooks.takeRecordedCalls()
	insertResult := q.insert(t, input)[0]
	checkInsertResult(t, input, insertResult, sink.InsertStored, message.ID{})
	handedOff, changedRecords, _ := q.hooks.takeRecordedCalls()
	if len(handedOff) != 3 || len(changedRecords) != 1 {
		t.Fatalf("got %d handed off and %d changed, want 3 deliveries handed off and the event changed",
			len(handedOff), len(changedRecords))
	}
	readDeliveries, _, err := q.queue.ReadSubqueues(context.Background(),
		[]sink.SubqueueCursor{{Subqueue: q.deliverySubqueueFor(account, "webhook"), Limit: 10}}, math.MaxInt)
	if err != nil || len(readDeliveries) != 3 {
		t.Fatalf("read: %d deliveries, error %v", len(readDeliveries), err)
	}
	listedDeliveries := q.listDeliveries(t, input.ID, 10)
	for i, d := range slices.Concat(handedOff, readDeliveries) {
		r := d.Record
		if r.To != []string{"ep_a", "ep_b", "ep_c"}[i%3] || r.EventID != input.ID || r.WebhookID() != input.ID ||
			r.Type != input.Type || r.ClientRef != "" || r.EventClientRef != input.ClientRef ||
			r.Body != input.Body || !r.Parts.BodyIsJSON || r.TraceParent != input.TraceParent ||
			r.Status != message.Queued || r.Seq != 0 {
			t.Errorf("delivery %d: %+v", i, r)
		}
		if timeUntilExpiry := time.Until(d.ExpiresAt); timeUntilExpiry != 59*time.Minute {
			t.Errorf("the delivery expires in %v, want 59m (the TTL minus the time spent in the "+
				"WAL)", timeUntilExpiry)
		}
		storedDelivery := q.get(t, account, r.ID)
		checkEqual(t, "stored delivery", storedDelivery.Message, r.WithoutEventContent())
		checkEqual(t, "stored delivery state", storedDelivery.State, r.State)
		if !slices.ContainsFunc(listedDeliveries, func(l message.Record) bool { return l.ID == r.ID }) {
			t.Errorf("%s is not among the deliveries of its event", r.ID)
		}
	}
	q.recordChanges(t, sink.DeliveryChange{
		Delivery: readDeliveries[0], State: withAttempt(readDeliveries[0].Record.State, message.Delivered, "sent"),
	},
		sink.DeliveryChange{
			Delivery:   readDeliveries[1],
			State:      withAttempt(readDeliveries[1].Record.State, message.Queued, "temporary_failure"),
			RetryDelay: time.Millisecond,
		})
	if retriedDelivery := q.pollUntilDeliveryReady(t,
		readDeliveries[1].Record.ID); retriedDelivery.Record.Body != input.Body {
		t.Errorf("the retry does not have the event's body: %+v", retriedDelivery.Record.Message)
	}
	if reinserted := q.insert(t, input)[0]; reinserted.Outcome != sink.InsertAlreadyStored ||
		reinserted.State.Status != message.Stored {
		t.Errorf("reinsert: got outcome %v and status %v", reinserted.Outcome,
			reinserted.State.Status)
	}
	checkEqual(t, "deliveries after reinsert", len(q.listDeliveries(t, input.ID, 10)), 3)
	checkEqual(t, "callbacks", len(q.readyDeliveryIDs(t, account, "webhook:callback")), 0)
	q.checkEventCountedOnce(t, n, account)
}

// checkEventCountedOnce checks that an event counts as exactly one message, however many endpoints
// it is delivered to. This must hold for sequence number verification, for the usage counts and for
// the list of submitted messages.
func (q *queueSuite) checkEventCountedOnce(t testingT, n *fakeNode, account string) {
	t.Helper()
	counts, err := q.store.CountInSequenceRange(context.Background(), n.id, 1, 10)
	if err != nil || counts != (sink.MessageCounts{Stored: 1, Final: 1}) {
		t.Errorf("got counts %+v, error %v, want 1 stored and 1 final", counts, err)
	}
	usage, err := q.store.Usage(context.Background(),
		message.UsageQuery{Account: account, From: time.Now().Add(-48 * time.Hour), To: time.Now().Add(24 * time.Hour)})
	if err != nil || len(usage) != 1 || usage[0].Status != message.Stored || usage[0].Count != 1 {
		t.Errorf("usage %+v, error %v", usage, err)
	}
	for _, c := range []struct {
		query message.Query
		want  int
	}{{message.Query{}, 4}, {message.Query{Submitted: true}, 1}, {message.Query{To: "ep_b"}, 1}} {
		c.query.Account, c.query.Limit = account, 10
		page, err := q.store.List(context.Background(), c.query)
		if err != nil || len(page.Records) != c.want {
			t.Errorf("query %+v: got %d messages, error %v, want %d",
				c.query, len(page.Records), err, c.want)
		}
	}
}

// testEventsWithoutDeliveries checks that an event has no deliveries in each of these cases:
//
//   - The event is canceled.
//   - The event is rejected.
//   - The event is a duplicate.
//   - No endpoint subscribes to the event.
//
// It also checks that all deliveries of a scheduled event are scheduled too.
func (q *queueSuite) testEventsWithoutDeliveries(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	m := eventMessage(account, "ep_a", "ep_b")
	keyedEvent := m
	keyedEvent.IdempotencyKey = "key"
	batch := []message.Record{n.acceptMessage(m), n.acceptMessage(m), n.acceptMessage(eventMessage(account)),
		n.acceptMessage(keyedEvent), n.acceptMessage(keyedEvent), n.acceptMessage(m)}
	batch[0].State = batch[0].AsCanceled()
	batch[1].State = message.State{Status: message.Rejected, FailedAt: recentTimePlusMillis(1)}
	batch[5].SendAt = batch[5].AcceptedAt().Add(time.Hour)
	q.hooks.takeRecordedCalls()
	results := q.insert(t, batch...)
	checkEqual(t, "states", []message.Status{results[2].State.Status, results[4].State.Status, results[5].State.Status},
		[]message.Status{message.Stored, message.Duplicate, message.Stored})
	for i, want := range []int{0, 0, 0, 2, 0, 2} {
		deliveries := q.listDeliveries(t, batch[i].ID, 10)
		if len(deliveries) != want {
			t.Errorf("event %d has %d deliveries, want %d", i, len(deliveries), want)
		}
		for _, d := range deliveries {
			if isScheduled := d.Status == message.Scheduled &&
				d.ScheduledAt.Equal(batch[5].SendAt); isScheduled != (i == 5) {
				t.Errorf("a delivery of event %d has the wrong state: %+v", i, d.State)
			}
		}
	}
	// The store must hand five deliveries directly to the dispatcher. Two of them send an event to
	// webhook endpoints. The other three are callbacks, which notify the client of a status change.
	if handedOff, _, _ := q.hooks.takeRecordedCalls(); len(handedOff) != 5 {
		t.Errorf("got %d handed off deliveries, want 5", len(handedOff))
	}
}

// testConcurrentEventInserts checks that each endpoint gets exactly one delivery per event when the
// same events are inserted concurrently. Some events have the maximum number of endpoints.
func (q *queueSuite) testConcurrentEventInserts(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	var events []message.Record
	for i := range 12 {
		endpoints := make([]string, []int{1, 3, 100, 1000}[i%4])
		for e := range endpoints {
			endpoints[e] = "ep_" + string(rune('a'+e%26)) + string(rune('a'+e/26))
		}
		events = append(events, n.acceptMessage(eventMessage(account, endpoints...)))
	}
	var wg sync.WaitGroup
	for i := range 4 {
		wg.Go(func() {
			if _, err := q.insertWithRetry(events[2*i : 2*i+6]); err != nil {
				t.Errorf("insert: %v", err)
			}
		})
	}
	wg.Wait()
	for _, r := range events {
		got := map[string]int{}
		for _, d := range q.listDeliveries(t, r.ID, 1000) {
			got[d.To]++
		}
		for _, e := range r.EndpointIDs {
			if got[e] != 1 {
				t.Fatalf("endpoint %s (one of %d) got %d deliveries of the event, want 1",
					e, len(r.EndpointIDs), got[e])
			}
		}
	}
}

// testResendHistories follows one event through several resends. Each endpoint's history must
// reflect the current status of every related message, including resends of resends and the
// deliveries of a resent event. The history must exclude test messages and messages to other
// endpoints.
func (q *queueSuite) testResendHistories(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	m := eventMessage(account, "ep_a", "ep_b")
	m.CallbackURL = ""
	event := n.acceptMessage(m)
	q.insert(t, event)
	groups := []message.ResendGroup{
		{OriginalID: event.ID, To: "ep_a"}, {OriginalID: event.ID, To: "ep_b"},
		{OriginalID: event.ID, To: "ep_a", Test: true},
	}
	want := make([]message.ResendHistory, len(groups))
	check := func(label string) {
		t.Helper()
		got, err := q.store.ResendHistories(context.Background(), groups)
		if err != nil {
			t.Fatalf("%s: %v", label, err)
		}
		checkEqual(t, label, got, want)
	}
	insertResend := func(m message.Message, status message.Status) message.Record {
		r := n.acceptMessage(m)
		r.Status = status
		q.insert(t, r)
		return r
	}
	check("no resends")

	first := insertResend(event.EndpointDeliveries()[0].CopyForResend(time.Now()), message.Failed)
	want[0] = message.ResendHistory{Pending: true, LastResendID: first.ID, FailedResendID: first.ID}
	check("failed resend of a pending original")

	m = first.CopyForResend(time.Now())
	m.Test = true
	test := insertResend(m, message.Delivered)
	want[2] = message.ResendHistory{Arrived: true, LastResendID: test.ID, ArrivedResendID: test.ID}
	check("test resend")

	m = first.CopyForResend(time.Now())
	m.SetResendIdempotencyKey(first.ID, &want[0], true)
	forced := insertResend(m, message.Delivered)
	want[0] = message.ResendHistory{Arrived: true, LastResendID: forced.ID, LastForcedResendID: forced.ID,
		ArrivedResendID: forced.ID, FailedResendID: first.ID}
	check("forced resend of a resend")

	m = event.CopyForResend(time.Now())
	m.EndpointIDs = []string{"ep_b"}
	q.hooks.takeRecordedCalls()
	insertResend(m, message.Accepted)
	handedOff, _, _ := q.hooks.takeRecordedCalls()
	if len(handedOff) != 1 {
		t.Fatalf("the resent event has %d deliveries, want 1", len(handedOff))
	}
	delivery := handedOff[0]
	want[1] = message.ResendHistory{Pending: true, LastResendID: delivery.Record.ID,
		PendingResendID: delivery.Record.ID}
	check("resent event")

	q.recordChanges(t,
		sink.DeliveryChange{Delivery: delivery, State: withAttempt(delivery.Record.State, message.Delivered, "sent")})
	want[1] = message.ResendHistory{Arrived: true, LastResendID: delivery.Record.ID,
		ArrivedResendID: delivery.Record.ID}
	check("resent event after its delivery")

	if err := q.store.EraseMessages(context.Background(), []message.ID{delivery.Record.ID}); err != nil {
		t.Fatal(err)
	}
	want[1] = message.ResendHistory{}
	check("erased resend")

	tombstone := q.get(t, "", delivery.Record.ID)
	q.recordChanges(t,
		sink.DeliveryChange{Delivery: delivery, State: withAttempt(delivery.Record.State, message.Delivered, "sent")})
	checkEqual(t, "tombstone after a late outcome", q.get(t, "", delivery.Record.ID), tombstone)
}

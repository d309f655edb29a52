package sinktest

import (
	"context"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// testRetry checks that a retry becomes ready after its RetryDelay, or immediately if the delay is
// zero.
func (q *queueSuite) testRetry(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	deliveries := q.enqueue(t, n, webhookMessage(account, "a"), "webhook:a", 3)
	delayedDelivery, immediateDelivery, untouchedDelivery := deliveries[0], deliveries[1], deliveries[2]
	retryState := withAttempt(delayedDelivery.Record.State, message.Queued, "temporary_failure")
	q.recordChanges(t, sink.DeliveryChange{
		Delivery: delayedDelivery, State: retryState, RetryDelay: 200 * time.Millisecond,
	}, sink.DeliveryChange{Delivery: immediateDelivery, State: retryState})
	checkEqual(t, "ready deliveries", q.readyDeliveryIDs(t, account, "webhook:a"),
		[]message.ID{immediateDelivery.Record.ID, untouchedDelivery.Record.ID})
	if d := q.pollUntilDeliveryReady(t, delayedDelivery.Record.ID); len(d.Record.Attempts) != 1 {
		t.Errorf("promoted with %d attempts, want 1", len(d.Record.Attempts))
	}
	checkEqual(t, "ready deliveries", q.readyDeliveryIDs(t, account, "webhook:a"), deliveryIDs(deliveries))
	if promoted, nextDueIn, err := q.queue.MarkDueDeliveriesReady(context.Background(), 100); err != nil ||
		len(promoted) != 0 || nextDueIn >= 0 {
		t.Errorf("promote: got %d ready, next due in %v, error %v; want nothing due",
			len(promoted), nextDueIn, err)
	}
}

// testVisitPendingDeliveriesOfAccount checks that VisitPending visits all of an account's pending
// deliveries, both ready and deferred. It also checks that the visitor function can cancel each
// delivery that it visits.
func (q *queueSuite) testVisitPendingDeliveriesOfAccount(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	deliveries := q.enqueue(t, n, webhookMessage(account, "a"), "webhook:a", 600)
	lowPriorityMsg := webhookMessage(account, "b")
	lowPriorityMsg.Priority = message.Low
	deliveries = append(deliveries, q.enqueue(t, n, lowPriorityMsg, "webhook:b", 1)...)
	q.enqueue(t, n, webhookMessage(q.newAccount(), "a"), "webhook:a", 1)
	q.recordChanges(t, sink.DeliveryChange{
		Delivery: deliveries[0], State: withAttempt(deliveries[0].Record.State, message.Queued, "temporary_failure"),
		RetryDelay: time.Hour,
	})
	for _, want := range []int{len(deliveries), 0} {
		ids := map[message.ID]bool{}
		err := q.queue.VisitPending(context.Background(), sink.PendingFilter{Account: account},
			func(page []*sink.Delivery) error {
				var changes []sink.DeliveryChange
				for _, d := range page {
					ids[d.Record.ID] = true
					changes = append(changes, sink.DeliveryChange{Delivery: d, State: d.Record.State.AsCanceled()})
				}
				return q.queue.RecordChanges(context.Background(), changes)
			})
		if err != nil || len(ids) != want {
			t.Errorf("visited %d deliveries, error %v, want %d", len(ids), err, want)
		}
	}
}

// testListExpired checks that ListExpired returns the delivery of an expired message, whether the
// delivery is ready or deferred. ListExpired must keep returning the delivery until a final status
// is recorded.
func (q *queueSuite) testListExpired(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	m := webhookMessage(account, "a")
	// q.enqueue gives each message an age of 1s, so this TTL has already expired.
	m.TTL = time.Second
	deliveries := q.enqueue(t, n, m, "webhook:a", 2)
	m.TTL = time.Hour
	q.enqueue(t, n, m, "webhook:a", 1)
	q.recordChanges(t, sink.DeliveryChange{
		Delivery: deliveries[1], State: withAttempt(deliveries[1].Record.State, message.Queued, "temporary_failure"),
		RetryDelay: time.Hour,
	})
	time.Sleep(time.Millisecond) // a store may round the remaining TTL up to a millisecond
	for _, want := range [][]message.ID{deliveryIDs(deliveries), deliveryIDs(deliveries), nil} {
		found, err := q.queue.ListExpired(context.Background(), 100)
		if err != nil {
			t.Fatalf("expired: %v", err)
		}
		if len(found) != len(want) {
			t.Fatalf("%d expired, want %d", len(found), len(want))
		}
		if want == nil {
			break
		}
		if found, err = q.queue.ListExpired(context.Background(), 1); err != nil || len(found) != 1 {
			t.Errorf("expired: %d found with limit 1, error %v", len(found), err)
		}
		if q.get(t, account, deliveries[0].Record.ID).Status == message.Queued {
			q.recordChanges(t, sink.DeliveryChange{
				Delivery: deliveries[0],
				State:    withAttempt(deliveries[0].Record.State, message.Queued, "temporary_failure"),
			})
		}
		if len(q.get(t, account, deliveries[0].Record.ID).Attempts) > 0 && want != nil {
			for _, d := range deliveries {
				q.recordChanges(t, sink.DeliveryChange{
					Delivery: d, State: withAttempt(withAttempt(d.Record.State, message.Queued, "temporary_failure"),
						message.Expired, "expired"),
				})
			}
			break
		}
	}
	if found, err := q.queue.ListExpired(context.Background(), 100); err != nil || len(found) != 0 {
		t.Errorf("%d are still expired, error %v", len(found), err)
	}
}

// testBatchesStopAtByteLimit checks that large deliveries that are due are returned in several
// batches. Expired ones need only one, because they have no content.
func (q *queueSuite) testBatchesStopAtByteLimit(t *testing.T) {
	m := webhookMessage(q.newAccount(), "a")
	m.Body = strings.Repeat("a", sink.MaxBatchBytes/16)
	m.TTL = time.Second // q.enqueue gives each message that age
	deliveries := q.enqueue(t, q.newNode(), m, "webhook:a", 20)
	for _, d := range deliveries {
		state := withAttempt(d.Record.State, message.Queued, "temporary_failure")
		q.recordChanges(t, sink.DeliveryChange{Delivery: d, State: state, RetryDelay: time.Millisecond})
	}
	time.Sleep(10 * time.Millisecond)
	for _, want := range []int{16, 4} {
		ready, nextDue, err := q.queue.MarkDueDeliveriesReady(t.Context(), 100)
		if err != nil || len(ready) != want || (nextDue == 0) != (want == 16) {
			t.Errorf("%d are due, and the next in %v, error %v; want %d", len(ready), nextDue, err, want)
		}
	}
	if expired, err := q.queue.ListExpired(t.Context(), 100); err != nil || len(expired) != 20 {
		t.Errorf("%d expired, error %v; want 20", len(expired), err)
	}
	for _, d := range deliveries {
		q.recordChanges(t, sink.DeliveryChange{Delivery: d, State: d.Record.State.AsCanceled()})
	}
}

// testRecordOutcomes checks that a batch with different kinds of outcomes updates each message's
// state, and that a final status removes the delivery.
func (q *queueSuite) testRecordOutcomes(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	deliveries := q.enqueue(t, n, webhookMessage(account, "a"), "webhook:a", 4)
	s := deliveries[0].Record.State
	failedState := withAttempt(s, message.Failed, "permanent_failure")
	failedState.FailedAt, failedState.Error = recentTimePlusMillis(7),
		&message.Failure{Code: "gone", Category: "recipient", ChannelCode: "410", Message: "It is gone."}
	delivered := withAttempt(s, message.Delivered, "sent")
	delivered.SentAt, delivered.DeliveredAt = recentTimePlusMillis(8), recentTimePlusMillis(8)
	changes := []sink.DeliveryChange{{Delivery: deliveries[0], State: delivered},
		{Delivery: deliveries[1], State: failedState},
		{Delivery: deliveries[2], State: message.State{Status: message.Canceled, StoredAt: s.StoredAt}},
		{Delivery: deliveries[3], State: withAttempt(s, message.Sending, "sending")}}
	q.hooks.takeRecordedCalls()
	q.recordChanges(t, changes...)
	if _, changedRecords, _ := q.hooks.takeRecordedCalls(); len(changedRecords) != 4 {
		t.Errorf("OnStatusChange reported %d changes, want 4", len(changedRecords))
	}
	for i, c := range changes {
		checkEqual(t, "state", q.get(t, account, deliveries[i].Record.ID).State, c.State)
		q.checkFindDelivery(t, deliveries[i].Record.ID, i == 3)
	}
	// If a batch has two changes for one delivery, the later one wins.
	q.recordChanges(t, sink.DeliveryChange{
		Delivery: deliveries[3], State: withAttempt(s, message.Queued, "temporary_failure"),
	}, sink.DeliveryChange{Delivery: deliveries[3], State: delivered})
	checkEqual(t, "status after two changes",
		q.get(t, account, deliveries[3].Record.ID).Status, message.Delivered)
	q.checkFindDelivery(t, deliveries[3].Record.ID, false)
	if err := q.queue.RecordChanges(context.Background(), nil); err != nil {
		t.Errorf("record an empty batch: %v", err)
	}
}

// testChangeDestination checks that a change can move a delivery to a new destination. A later
// change that names no destination must keep the new destination.
func (q *queueSuite) testChangeDestination(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	for _, d := range q.enqueue(t, n, webhookMessage(account, "a"), "first/a", 2) {
		movedDelivery := *d
		movedDelivery.Record.Destination = "second/a"
		q.recordChanges(t, sink.DeliveryChange{Delivery: &movedDelivery, State: d.Record.State})
		checkEqual(t, "ready at the old destination",
			slices.Contains(q.readyDeliveryIDs(t, account, "first/a"), d.Record.ID), false)
		checkEqual(t, "ready at the new destination",
			slices.Contains(q.readyDeliveryIDs(t, account, "second/a"), d.Record.ID), true)
		// A change with an empty destination must not overwrite the stored destination. A caller
		// leaves the destination empty if it has loaded only the message and not the message's
		// delivery.
		deliveryWithoutDestination := *d
		deliveryWithoutDestination.Record.Destination = ""
		q.recordChanges(t, sink.DeliveryChange{
			Delivery: &deliveryWithoutDestination,
			State:    withAttempt(d.Record.State, message.Queued, "temporary_failure"),
		})
		if found := q.checkFindDelivery(t, d.Record.ID, true); found.Record.Destination != "second/a" {
			t.Errorf("got %+v, want the new destination", found)
		}
	}
}

// testRecordChangesIsIdempotent records the same change twice, as a caller does if the store's
// first response is lost. The repetition must create no duplicate callbacks or hook calls.
func (q *queueSuite) testRecordChangesIsIdempotent(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	m := webhookMessage(account, "a")
	m.CallbackURL = "webhook:callback"
	deliveries := q.enqueue(t, n, m, "webhook:a", 2)
	var d *sink.Delivery
	for _, o := range deliveries {
		if !o.Record.IsCallback {
			d = o
			break
		}
	}
	sentState := withAttempt(d.Record.State, message.Sent, "sent")
	sentState.SentAt = recentTimePlusMillis(1)
	q.hooks.takeRecordedCalls()
	for range 3 {
		q.recordChanges(t, sink.DeliveryChange{Delivery: d, State: sentState})
	}
	checkEqual(t, "callbacks", q.callbackStatuses(t, account, d.Record.ID), []string{"queued", "sent"})
	if handedOff, changedRecords, _ := q.hooks.takeRecordedCalls(); len(handedOff) != 1 || len(changedRecords) != 1 {
		t.Errorf("got %d handed off and %d changed, want one callback handed off and one message "+
			"changed", len(handedOff), len(changedRecords))
	}
	// Recording a late temporary failure from an earlier attempt must not requeue the sent message.
	q.recordChanges(t, sink.DeliveryChange{
		Delivery: d, State: withAttempt(d.Record.State, message.Queued, "temporary_failure"), RetryDelay: time.Hour,
	})
	checkEqual(t, "state", q.get(t, account, d.Record.ID).State, sentState)
	q.checkFindDelivery(t, d.Record.ID, false)
}

// testOutcomeWithUnstorableText records a batch of attempt outcomes. One outcome quotes a
// provider's response that the store cannot save. All outcomes must still be recorded, and the
// affected one is recorded without the provider's text.
func (q *queueSuite) testOutcomeWithUnstorableText(t *testing.T) {
	if q.makeStateUnstorable == nil {
		return // The store under test accepts any text, so there is nothing to check.
	}
	n, account := q.newNode(), q.newAccount()
	deliveries := q.enqueue(t, n, webhookMessage(account, "a"), "webhook:a", 9)
	var changes []sink.DeliveryChange
	for i, d := range deliveries {
		s := withAttempt(d.Record.State, message.Failed, "permanent_failure")
		s.Error = &message.Failure{Code: "gone", Category: "recipient", Message: "text"}
		if i == 4 {
			q.makeStateUnstorable(&s)
		}
		changes = append(changes, sink.DeliveryChange{Delivery: d, State: s})
	}
	q.recordChanges(t, changes...)
	for i, d := range deliveries {
		got := q.get(t, account, d.Record.ID)
		if got.Status != message.Failed || got.Error == nil || got.Error.Code != "gone" ||
			(got.Error.Message == "text") != (i != 4) {
			t.Errorf("state of %d: %v %+v", i, got.Status, got.Error)
		}
		q.checkFindDelivery(t, d.Record.ID, false)
	}
}

// testReportCompletesDelivery checks the case in which a provider's report arrives before the
// attempt's outcome is recorded. The report proves that the message was sent, so the store must
// remove the pending delivery. When the outcome is recorded later, it must be merged into the
// message's state.
func (q *queueSuite) testReportCompletesDelivery(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	m := webhookMessage(account, "a")
	m.Channel = message.ChannelWhatsApp
	d := q.enqueue(t, n, m, "whatsapp", 1)[0]
	q.applyReports(t, message.Report{
		Channel: message.ChannelWhatsApp, ID: d.Record.ID, Status: message.Delivered, At: recentTimePlusMillis(9),
	})
	q.checkFindDelivery(t, d.Record.ID, false)
	sent := withAttempt(d.Record.State, message.Sent, "sent")
	sent.SentAt, sent.ProviderID = recentTimePlusMillis(8), account+"p"
	q.recordChanges(t, sink.DeliveryChange{Delivery: d, State: sent})
	got := q.get(t, account, d.Record.ID)
	if got.Status != message.Delivered || got.ProviderID != sent.ProviderID ||
		!got.SentAt.Equal(recentTimePlusMillis(8)) || !got.DeliveredAt.Equal(recentTimePlusMillis(9)) ||
		len(got.Attempts) != 1 {
		t.Errorf("state %+v", got.State)
	}
}

// testReportArrivesBeforeOutcome checks that the store saves a delivery report whose provider ID
// matches no message yet. The store must apply the report later, when it records an attempt's
// outcome with that provider ID.
func (q *queueSuite) testReportArrivesBeforeOutcome(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	m := webhookMessage(account, "a")
	m.Channel = message.ChannelWhatsApp
	d := q.enqueue(t, n, m, "whatsapp", 1)[0]
	q.applyReports(t, message.Report{
		Channel: message.ChannelWhatsApp, ProviderID: account + "p", Status: message.Read, At: recentTimePlusMillis(9),
	})
	sentUpdate := withAttempt(d.Record.State, message.Sent, "sent")
	sentUpdate.ProviderID = account + "p"
	q.recordChanges(t, sink.DeliveryChange{Delivery: d, State: sentUpdate})
	if got := q.get(t, account, d.Record.ID); got.Status != message.Read || !got.ReadAt.Equal(recentTimePlusMillis(9)) {
		t.Errorf("state %+v, want read", got.State)
	}
}

// testRetryableFailureReportQueuesMessageAgain checks that a message is queued again when the
// provider reports a retryable failure. The failure report may arrive before or after the outcome
// "sent" is recorded. A duplicate failure report must not queue the message again, and a later
// report of successful delivery is final.
func (q *queueSuite) testRetryableFailureReportQueuesMessageAgain(t *testing.T) {
	for _, reportArrivesEarly := range []bool{false, true} {
		n, account := q.newNode(), q.newAccount()
		m := webhookMessage(account, "a")
		m.Channel, m.TTL = message.ChannelWhatsApp, time.Hour
		d := q.enqueue(t, n, m, "whatsapp", 1)[0]
		report := message.Report{Channel: message.ChannelWhatsApp, ID: d.Record.ID, ProviderID: account + "p",
			Status: message.Queued,
			At:     time.Now().Add(-time.Hour), Failure: &message.Failure{Code: "x"}}
		sentState := withAttempt(d.Record.State, message.Sent, "sent")
		sentState.SentAt, sentState.ProviderID = recentTimePlusMillis(8), report.ProviderID
		sentReport := message.Report{
			Channel: message.ChannelWhatsApp, ID: d.Record.ID, ProviderID: report.ProviderID, Status: message.Sent,
			At: recentTimePlusMillis(8),
		}
		if reportArrivesEarly {
			q.applyReports(t, sentReport)
			q.applyReports(t, report)
		}
		q.recordChanges(t, sink.DeliveryChange{Delivery: d, State: sentState})
		if !reportArrivesEarly {
			q.applyReports(t, report)
		}
		// Apply the "sent" report after the failure report. If reportArrivesEarly is true, the
		// "sent" report was already applied above, and this call applies it a second time.
		q.applyReports(t, sentReport)
		requeuedDelivery := q.pollUntilDeliveryReady(t, d.Record.ID)
		if r := requeuedDelivery.Record; r.Status != message.Queued || r.Destination != "whatsapp" ||
			len(r.Attempts) != 1 || r.ProviderID != "" || requeuedDelivery.ExpiresAt.IsZero() {
			t.Errorf("early %v: requeued with state %+v, destination %q and expiry %v",
				reportArrivesEarly, r.State, r.Destination, requeuedDelivery.ExpiresAt)
		}
		sentState = withAttempt(requeuedDelivery.Record.State, message.Sent, "sent")
		sentState.SentAt, sentState.ProviderID = recentTimePlusMillis(9), account+"again"
		q.recordChanges(t, sink.DeliveryChange{Delivery: requeuedDelivery, State: sentState})
		q.applyReports(t, report)
		q.checkFindDelivery(t, d.Record.ID, false)
		report.ProviderID, report.Status, report.Failure = sentState.ProviderID, message.Delivered, nil
		q.applyReports(t, report)
		if got := q.get(t, account, d.Record.ID); got.Status != message.Delivered || got.Error != nil {
			t.Errorf("early %v: got %+v, want delivered", reportArrivesEarly, got.State)
		}
	}
}

// testFailureReportRequeuesAfterLostResponse records an unknown outcome (u), a "sent" report (s)
// and a retryable failure report (f) in every order. The message must end up queued, as if the
// response had arrived. With R, the reports are about a retry whose outcome is recorded last.
func (q *queueSuite) testFailureReportRequeuesAfterLostResponse(t *testing.T) {
	for _, order := range []string{"usf", "ufs", "suf", "sfu", "fus", "fsu", "usfR"} {
		n, account := q.newNode(), q.newAccount()
		d := q.enqueue(t, n, whatsAppMessage(account), "whatsapp", 1)[0]
		unknown := withAttempt(d.Record.State, message.Queued, "unknown")
		unknown.MaybeSent = true
		sent := message.Report{Channel: message.ChannelWhatsApp, ID: d.Record.ID,
			ProviderID: account + "p", Status: message.Sent, At: recentTimePlusMillis(8)}
		if order == "usfR" {
			sent.At = sent.At.Add(30 * time.Second)
		}
		failed := sent
		failed.Status = message.Queued
		failed.Failure = &message.Failure{Code: "x", Retryable: true}
		for _, step := range order {
			switch step {
			case 'u':
				q.recordChanges(t, sink.DeliveryChange{Delivery: d, State: unknown, RetryDelay: 10 * time.Millisecond})
			case 's':
				q.applyReports(t, sent)
			case 'f':
				q.applyReports(t, failed)
			case 'R':
				retried := withAttempt(unknown, message.Sent, "sent")
				retried.SentAt, retried.ProviderID = sent.At, sent.ProviderID
				q.recordChanges(t, sink.DeliveryChange{Delivery: d, State: retried})
			}
		}
		q.applyReports(t, sent) // a repeated report must not stop the retry
		if got := q.get(t, account, d.Record.ID); got.Status != message.Queued {
			t.Errorf("%s: got %v, want queued", order, got.Status)
			continue
		}
		r := q.pollUntilDeliveryReady(t, d.Record.ID).Record
		if r.Attempts[len(r.Attempts)-1].Outcome != "sent" {
			t.Errorf("%s: got the attempts %+v, want the last one accepted", order, r.Attempts)
		}
	}
}

// testReportExplainsAttempt checks that the provider's explanation in a failure report becomes the
// response of the attempt, whether the report arrives before or after the attempt is recorded.
func (q *queueSuite) testReportExplainsAttempt(t *testing.T) {
	for _, reportArrivesEarly := range []bool{false, true} {
		n, account := q.newNode(), q.newAccount()
		d := q.enqueue(t, n, whatsAppMessage(account), "whatsapp", 1)[0]
		report := message.Report{Channel: message.ChannelWhatsApp, ID: d.Record.ID,
			ProviderID: account + "p", Status: message.Undelivered, At: time.Now(),
			Failure: &message.Failure{Code: "x"}, Response: "the file is too large"}
		sentState := withAttempt(d.Record.State, message.Sent, "sent")
		sentState.SentAt, sentState.ProviderID = recentTimePlusMillis(8), report.ProviderID
		if reportArrivesEarly {
			q.applyReports(t, report)
		}
		q.recordChanges(t, sink.DeliveryChange{Delivery: d, State: sentState})
		if !reportArrivesEarly {
			q.applyReports(t, report)
		}
		got := q.get(t, account, d.Record.ID)
		if got.Status != message.Undelivered || *got.Error != *report.Failure ||
			len(got.Attempts) != 1 || got.Attempts[0].Response != report.Response {
			t.Errorf("early %v: got %+v", reportArrivesEarly, got.State)
		}
	}
}

// testCallbacks checks that every status change after the initial status "accepted" creates a
// callback, whichever store method makes the change. It also checks that callbacks do not have
// callbacks of their own.
func (q *queueSuite) testCallbacks(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	m := webhookMessage(account, "a")
	m.Channel, m.CallbackURL = message.ChannelWhatsApp, "webhook:callback"
	deliveries := q.enqueue(t, n, m, "whatsapp", 1)
	if len(deliveries) != 2 {
		t.Fatalf("%d handed off, want the message and its callback", len(deliveries))
	}
	d := deliveries[0]
	if d.Record.IsCallback {
		d = deliveries[1]
	}
	q.recordChanges(t, sink.DeliveryChange{Delivery: d, State: withAttempt(d.Record.State, message.Sending, "")})
	q.recordChanges(t,
		sink.DeliveryChange{Delivery: d, State: withAttempt(d.Record.State, message.Queued, "temporary_failure")})
	sentState := withAttempt(withAttempt(d.Record.State, message.Queued, "temporary_failure"), message.Sent, "sent")
	sentState.SentAt = recentTimePlusMillis(3)
	q.recordChanges(t, sink.DeliveryChange{Delivery: d, State: sentState})
	q.applyReports(t, message.Report{
		Channel: message.ChannelWhatsApp, ID: d.Record.ID, Status: message.Delivered, At: recentTimePlusMillis(9),
	})
	checkEqual(t, "callbacks", q.callbackStatuses(t, account, d.Record.ID), []string{"delivered", "queued", "sent"})

	// If the provider never reports on a sent message, FinalizeUnreportedMessages makes the message
	// final. This creates one more callback.
	whatsAppDeliveries := q.enqueue(t, n, m, "whatsapp", 1)
	d = whatsAppDeliveries[0]
	if d.Record.IsCallback {
		d = whatsAppDeliveries[1]
	}
	sentState = withAttempt(d.Record.State, message.Sent, "sent")
	sentState.SentAt = recentTimePlusMillis(3)
	q.recordChanges(t, sink.DeliveryChange{Delivery: d, State: sentState})
	if _, err := q.store.FinalizeUnreportedMessages(context.Background(), recentTimePlusMillis(4), 100); err != nil {
		t.Fatalf("unreported: %v", err)
	}
	checkEqual(t, "callbacks", q.callbackStatuses(t, account, d.Record.ID), []string{"queued", "sent", "sent"})

	rejected := n.acceptMessage(m)
	rejected.State = message.State{Status: message.Rejected, Error: &message.Failure{Code: "no_number"}}
	q.insert(t, rejected)
	checkEqual(t, "callbacks", q.callbackStatuses(t, account, rejected.ID), []string{"rejected"})

	foundDeliveries, _, err := q.queue.ReadSubqueues(context.Background(),
		[]sink.SubqueueCursor{{Subqueue: q.deliverySubqueueFor(account, "webhook:callback"), Limit: 100}}, math.MaxInt)
	if err != nil {
		t.Fatalf("read: %v", err)
	}
	for _, c := range foundDeliveries {
		if !c.Record.IsCallback || c.Record.Seq != 0 || c.Record.Channel != message.ChannelWebhook {
			t.Errorf("callback %+v", c.Record)
		}
		q.recordChanges(t,
			sink.DeliveryChange{Delivery: c, State: withAttempt(c.Record.State, message.Delivered, "sent")})
	}
	checkEqual(t, "callbacks of callbacks", len(q.readyDeliveryIDs(t, account, "webhook:callback")), 0)
}

// testUniqueCallbacks repeats callbacks within a call and in concurrent calls.
func (q *queueSuite) testUniqueCallbacks(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	m := archiveMessage(account)
	first, second, crowded := n.acceptMessage(m), n.acceptMessage(m), n.acceptMessage(m)
	records := []message.Record{first, second, crowded}
	m.ClientRef = crowded.ID.String()
	neighbor := archiveMessage(q.newAccount()) // knows the ID if it has received the email
	neighbor.ClientRef = first.ID.String()
	for range sink.MaxCallbackSearch {
		records = append(records, n.acceptMessage(m), n.acceptMessage(neighbor))
	}
	q.insert(t, records...)
	unknown := n.acceptMessage(m)
	want := map[message.ID][]string{
		first.ID: {"a", "b"}, second.ID: {"a", "b"}, crowded.ID: nil, unknown.ID: nil,
	}
	var callbacks []sink.UniqueCallback
	for id := range want {
		for _, key := range []string{"a", "b", "a"} {
			r := &message.Record{Message: webhookMessage(account, "a")}
			r.IsCallback, r.Destination = true, "webhook:callback"
			r.ClientRef, r.Body = id.String(), id.String()+" "+key
			callbacks = append(callbacks, sink.UniqueCallback{About: id, Key: key, Record: r})
		}
	}
	for range 2 {
		errs := make(chan error, 4)
		for range cap(errs) {
			go func() { errs <- q.store.AddUniqueCallbacks(t.Context(), callbacks) }()
		}
		for range cap(errs) {
			checkEqual(t, "error", <-errs, nil)
		}
		time.Sleep(time.Millisecond) // a repeat would now get another ID
	}
	for id, keys := range want {
		checkEqual(t, "callbacks", q.callbackStatuses(t, account, id), keys)
	}
}

// testCallbacksHaveNoSequenceNumber checks that callback messages have no sequence number.
// Verification looks for lost messages by sequence number, and must ignore callbacks.
func (q *queueSuite) testCallbacksHaveNoSequenceNumber(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	m := webhookMessage(account, "a")
	m.CallbackURL = "webhook:callback"
	q.enqueue(t, n, m, "webhook:a", 5)
	counts, err := q.store.CountInSequenceRange(context.Background(), n.id, 0, 100)
	if err != nil || counts != (sink.MessageCounts{Stored: 5}) {
		t.Errorf("got counts %+v, error %v, want only the 5 messages", counts, err)
	}
	missingSeqs, err := q.store.MissingSequences(context.Background(), n.id, 1, 6, 10)
	if err != nil || len(missingSeqs) != 1 || missingSeqs[0] != 6 {
		t.Errorf("missing %v, error %v, want 6", missingSeqs, err)
	}
	firstSeq, err := q.store.FirstSequenceSince(context.Background(), n.id, time.Time{})
	if err != nil || firstSeq != 1 {
		t.Errorf("got first sequence number %d, error %v, want 1", firstSeq, err)
	}
}

// testBacklog checks that Backlog counts deliveries by service and priority, with ready and
// deferred deliveries counted separately.
func (q *queueSuite) testBacklog(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	deliveries := append(q.enqueue(t, n, webhookMessage(account, "a"), "webhook:backlog.example:443/a", 3),
		q.enqueue(t, n, webhookMessage(account, "a"), "webhook:backlog.example:443/b", 2)...)
	q.recordChanges(t, sink.DeliveryChange{
		Delivery: deliveries[4], State: withAttempt(deliveries[4].Record.State, message.Queued, "temporary_failure"),
		RetryDelay: time.Hour,
	})
	low := webhookMessage(account, "a")
	low.Priority = message.Low
	q.enqueue(t, n, low, "webhook:backlog.example:443/a", 1)
	// Poll, because a store may cache the backlog counts for a few seconds.
	for deadline := time.Now().Add(waitTimeout); ; time.Sleep(50 * time.Millisecond) {
		backlogs, _, err := q.queue.Backlog(context.Background())
		if err != nil {
			t.Fatalf("backlog: %v", err)
		}
		for _, b := range backlogs {
			if b.Service == "webhook:backlog.example:443" && b.Priority != message.Low {
				want := sink.Backlog{Queue: q.queue.Ownership().Queues[0], OwnerNode: b.OwnerNode,
					CreatorNode: b.OwnerNode,
					Account:     account, Service: b.Service, Priority: deliveries[0].Record.Priority,
					ReadyCount: 4, DeferredCount: 1, OldestAge: b.OldestAge, HasRetries: true}
				checkEqual(t, "backlog", b, want)
				return
			}
		}
		if time.Now().After(deadline) {
			t.Fatalf("the service is missing from the backlog: %+v", backlogs)
		}
	}
}

// newUniqueCallbacks returns a callback with a new key for each of an account's messages.
func newUniqueCallbacks(account string, ids ...message.ID) (callbacks []sink.UniqueCallback) {
	key := message.RandomID(time.Now(), 1, message.Normal).String()
	for _, id := range ids {
		r := &message.Record{Message: webhookMessage(account, "a")}
		r.IsCallback, r.Destination, r.ClientRef = true, "webhook:callback", id.String()
		callbacks = append(callbacks, sink.UniqueCallback{About: id, Key: key, Record: r})
	}
	return callbacks
}

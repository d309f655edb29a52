package sinktest

import (
	"testing"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// testFallbackInsert checks the fallbacks of messages that have ended by the time of their insert.
func (q *queueSuite) testFallbackInsert(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	newPair := func(key string, status message.Status) message.Record {
		fallback := message.Message{Channel: message.ChannelSMS, To: "+4940123456", Body: "SMS", TTL: time.Hour}
		r := n.acceptMessage(message.Message{Account: account, Channel: message.ChannelWhatsApp, To: fallback.To,
			Body: "b", TTL: time.Minute, IdempotencyKey: key, HasFallback: true, Fallback: &fallback})
		r.Status, r.Destination = status, "whatsapp"
		return r
	}
	tomorrow, overdueDuplicate := newPair("key", message.Rejected), newPair("key", message.Accepted)
	tomorrow.SendAt = time.Now().Add(24 * time.Hour).UTC().Truncate(time.Millisecond)
	overdueDuplicate.AgeSinceAcceptance = 2 * time.Minute
	q.hooks.takeRecordedCalls()
	q.insert(t, tomorrow, overdueDuplicate)
	handedOff, _, _ := q.hooks.takeRecordedCalls()
	for _, d := range handedOff {
		checkEqual(t, "a fallback was handed off", d.Record.IsFallback, false)
	}
	checkEqual(t, "duplicate's fallback", q.get(t, account, overdueDuplicate.ID.FallbackID()).Status, message.Canceled)
	checkEqual(t, "stored with the first message", q.get(t, account, tomorrow.ID).Fallback != nil, false)

	d := q.checkFindDelivery(t, tomorrow.ID.FallbackID(), true)
	checkEqual(t, "due time", d.Record.ScheduledAt, tomorrow.SendAt)
	checkEqual(t, "expiry", d.Record.ExpiresAt(), tomorrow.SendAt.Add(time.Minute+time.Hour))
	q.recordChanges(t, sink.DeliveryChange{Delivery: d, State: d.Record.AsCanceled()})
	q.insert(t, tomorrow)
	checkEqual(t, "fallback after a second insert", q.get(t, account, d.Record.ID).Status, message.Canceled)
}

// testOverduePairMeetsOptOut lets both messages become due in one batch, as after an outage.
func (q *queueSuite) testOverduePairMeetsOptOut(t *testing.T) {
	account := q.newAccount()
	r := q.newNode().acceptMessage(message.Message{Account: account, Channel: message.ChannelWhatsApp,
		Priority: message.Low, To: "+4940123456", Body: "b", TTL: time.Second, HasFallback: true,
		Fallback: &message.Message{Channel: message.ChannelSMS, To: "+4940654321", Body: "b"}})
	r.SendAt, r.Destination = r.AcceptedAt().Add(time.Second), "whatsapp"
	q.insert(t, r)
	optOut := message.Suppression{Account: account, Address: r.To, Reason: message.ReasonUnsubscribe}
	if err := q.store.UpdateSuppressions(t.Context(), []message.Suppression{optOut}, 0); err != nil {
		t.Fatal(err)
	}
	time.Sleep(3 * time.Second)
	ready, _, err := q.queue.MarkDueDeliveriesReady(t.Context(), 1000)
	if err != nil {
		t.Fatal(err)
	}
	for _, d := range ready {
		checkEqual(t, "a fallback is ready", d.Record.IsFallback, false)
	}
	checkEqual(t, "fallback", q.get(t, account, r.ID.FallbackID()).Status, message.Canceled)
}

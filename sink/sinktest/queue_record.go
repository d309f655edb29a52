package sinktest

import (
	"context"
	"slices"
	"testing"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// testRetry: what is to be sent again is due then, and ready at once if it says so.
func (q *queueSuite) testRetry(t *testing.T) {
	n, account := q.node(), q.account()
	all := q.send(t, n, letter(account, "a"), "webhook:a", 3)
	later, now, stays := all[0], all[1], all[2]
	retry := attempted(later.Record.State, message.Queued, "temporary_failure")
	q.record(t, sink.Change{Delivery: later, State: retry, RetryDelay: 200 * time.Millisecond}, sink.Change{Delivery: now, State: retry})
	equal(t, "waiting", q.waiting(t, account, "webhook:a"), []message.ID{now.Record.ID, stays.Record.ID})
	if d := q.wake(t, later.Record.ID); len(d.Record.Attempts) != 1 {
		t.Errorf("woken with %d attempts, want 1", len(d.Record.Attempts))
	}
	equal(t, "waiting", q.waiting(t, account, "webhook:a"), idsOf(all))
	if ready, next, err := q.queue.PromoteDue(context.Background(), 100); err != nil || len(ready) != 0 || next >= 0 {
		t.Errorf("wake: %d ready, next in %v, error %v; want nothing", len(ready), next, err)
	}
}

// testWaiting: all that waits of one account is found, ready or not, and may be ended meanwhile.
func (q *queueSuite) testWaiting(t *testing.T) {
	n, account := q.node(), q.account()
	all := q.send(t, n, letter(account, "a"), "webhook:a", 600)
	low := letter(account, "b")
	low.Priority = message.Low
	all = append(all, q.send(t, n, low, "webhook:b", 1)...)
	q.send(t, n, letter(q.account(), "a"), "webhook:a", 1)
	q.record(t, sink.Change{Delivery: all[0], State: attempted(all[0].Record.State, message.Queued, "temporary_failure"), RetryDelay: time.Hour})
	for _, want := range []int{len(all), 0} {
		ids := map[message.ID]bool{}
		err := q.queue.VisitPending(context.Background(), account, func(some []*sink.Delivery) error {
			var changes []sink.Change
			for _, d := range some {
				ids[d.Record.ID] = true
				changes = append(changes, sink.Change{Delivery: d, State: d.Record.State.AsCanceled()})
			}
			return q.queue.RecordChanges(context.Background(), changes)
		})
		if err != nil || len(ids) != want {
			t.Errorf("%d wait, error %v, want %d", len(ids), err, want)
		}
	}
}

// testExpired: a delivery whose message has expired is found, ready or not, and stays until
// its end is recorded.
func (q *queueSuite) testExpired(t *testing.T) {
	n, account := q.node(), q.account()
	m := letter(account, "a")
	m.TTL = time.Second // which it was in the log for
	all := q.send(t, n, m, "webhook:a", 2)
	m.TTL = time.Hour
	q.send(t, n, m, "webhook:a", 1)
	q.record(t, sink.Change{Delivery: all[1], State: attempted(all[1].Record.State, message.Queued, "temporary_failure"), RetryDelay: time.Hour})
	time.Sleep(time.Millisecond) // a store may round the rest of a life up to that
	for _, want := range [][]message.ID{idsOf(all), idsOf(all), nil} {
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
		if q.get(t, account, all[0].Record.ID).Status == message.Queued {
			q.record(t, sink.Change{Delivery: all[0], State: attempted(all[0].Record.State, message.Queued, "temporary_failure")})
		}
		if len(q.get(t, account, all[0].Record.ID).Attempts) > 0 && want != nil {
			for _, d := range all {
				q.record(t, sink.Change{Delivery: d, State: attempted(attempted(d.Record.State, message.Queued, "temporary_failure"), message.Expired, "expired")})
			}
			break
		}
	}
	if found, err := q.queue.ListExpired(context.Background(), 100); err != nil || len(found) != 0 {
		t.Errorf("%d are still expired, error %v", len(found), err)
	}
}

// testRecord: outcomes of all kinds in one batch are in the message, and what is at an end
// has no delivery.
func (q *queueSuite) testRecord(t *testing.T) {
	n, account := q.node(), q.account()
	all := q.send(t, n, letter(account, "a"), "webhook:a", 4)
	s := all[0].Record.State
	failed := attempted(s, message.Failed, "permanent_failure")
	failed.FailedAt, failed.Error = at(7), &message.Failure{Code: "gone", Category: "recipient", ChannelCode: "410", Message: "It is gone."}
	delivered := attempted(s, message.Delivered, "sent")
	delivered.SentAt, delivered.DeliveredAt = at(8), at(8)
	changes := []sink.Change{{Delivery: all[0], State: delivered}, {Delivery: all[1], State: failed},
		{Delivery: all[2], State: message.State{Status: message.Canceled, StoredAt: s.StoredAt}}, {Delivery: all[3], State: attempted(s, message.Sending, "sending")}}
	q.heard.take()
	q.record(t, changes...)
	if _, changed, _ := q.heard.take(); len(changed) != 4 {
		t.Errorf("%d changes heard, want 4", len(changed))
	}
	for i, c := range changes {
		equal(t, "state", q.get(t, account, all[i].Record.ID).State, c.State)
		q.find(t, all[i].Record.ID, i == 3)
	}
	// Two changes of one delivery: the later one counts.
	q.record(t, sink.Change{Delivery: all[3], State: attempted(s, message.Queued, "temporary_failure")}, sink.Change{Delivery: all[3], State: delivered})
	equal(t, "the later state", q.get(t, account, all[3].Record.ID).Status, message.Delivered)
	q.find(t, all[3].Record.ID, false)
	if err := q.queue.RecordChanges(context.Background(), nil); err != nil {
		t.Errorf("record nothing: %v", err)
	}
}

// testMove: a delivery goes to another destination with a change, and stays there with a later one.
func (q *queueSuite) testMove(t *testing.T) {
	n, account := q.node(), q.account()
	for _, d := range q.send(t, n, letter(account, "a"), "first/a", 2) {
		moved := *d
		moved.Record.Destination = "second/a"
		q.record(t, sink.Change{Delivery: &moved, State: d.Record.State})
		equal(t, "waiting at the first", slices.Contains(q.waiting(t, account, "first/a"), d.Record.ID), false)
		equal(t, "waiting at the second", slices.Contains(q.waiting(t, account, "second/a"), d.Record.ID), true)
		unnamed := *d // as whoever knows the message alone has it
		unnamed.Record.Destination = ""
		q.record(t, sink.Change{Delivery: &unnamed, State: attempted(d.Record.State, message.Queued, "temporary_failure")})
		found, _, err := q.queue.FindDelivery(context.Background(), d.Record.ID)
		if err != nil || found.Record.Destination != "second/a" {
			t.Errorf("found %+v, error %v, want it at the second", found, err)
		}
	}
}

// testRecordAgain: whoever has no answer records the same again, and nothing happens twice.
func (q *queueSuite) testRecordAgain(t *testing.T) {
	n, account := q.node(), q.account()
	m := letter(account, "a")
	m.CallbackURL = "webhook:callback"
	all := q.send(t, n, m, "webhook:a", 2)
	var d *sink.Delivery
	for _, o := range all {
		if !o.Record.IsCallback {
			d = o
			break
		}
	}
	sent := attempted(d.Record.State, message.Sent, "sent")
	sent.SentAt = at(1)
	q.heard.take()
	for range 3 {
		q.record(t, sink.Change{Delivery: d, State: sent})
	}
	equal(t, "callbacks", q.callbacks(t, account, d.Record.ID), []string{"queued", "sent"})
	if offered, changed, _ := q.heard.take(); len(offered) != 1 || len(changed) != 1 {
		t.Errorf("%d offered and %d changed, want the callback and the message once", len(offered), len(changed))
	}
	// An outcome that comes late does not bring a message back.
	q.record(t, sink.Change{Delivery: d, State: attempted(d.Record.State, message.Queued, "temporary_failure"), RetryDelay: time.Hour})
	equal(t, "state", q.get(t, account, d.Record.ID).State, sent)
	q.find(t, d.Record.ID, false)
}

// testRecordRefused: a text of others that the store does not take costs nobody an outcome.
func (q *queueSuite) testRecordRefused(t *testing.T) {
	if q.spoil == nil {
		return // the store takes every text
	}
	n, account := q.node(), q.account()
	all := q.send(t, n, letter(account, "a"), "webhook:a", 9)
	var changes []sink.Change
	for i, d := range all {
		s := attempted(d.Record.State, message.Failed, "permanent_failure")
		s.Error = &message.Failure{Code: "gone", Category: "recipient", Message: "text"}
		if i == 4 {
			q.spoil(&s)
		}
		changes = append(changes, sink.Change{Delivery: d, State: s})
	}
	q.record(t, changes...)
	for i, d := range all {
		got := q.get(t, account, d.Record.ID)
		if got.Status != message.Failed || got.Error == nil || got.Error.Code != "gone" || (got.Error.Message == "text") != (i != 4) {
			t.Errorf("state of %d: %v %+v", i, got.Status, got.Error)
		}
		q.find(t, d.Record.ID, false)
	}
}

// testReportsEnd: a report that proves the sending ends the delivery, and the record of the
// sending that comes later is merged.
func (q *queueSuite) testReportsEnd(t *testing.T) {
	n, account := q.node(), q.account()
	m := letter(account, "a")
	m.Channel = message.ChannelWhatsApp
	d := q.send(t, n, m, "whatsapp", 1)[0]
	q.report(t, message.Report{Channel: message.ChannelWhatsApp, ID: d.Record.ID, Status: message.Delivered, At: at(9)})
	q.find(t, d.Record.ID, false)
	sent := attempted(d.Record.State, message.Sent, "sent")
	sent.SentAt, sent.ProviderID = at(8), account+"p"
	q.record(t, sink.Change{Delivery: d, State: sent})
	got := q.get(t, account, d.Record.ID)
	if got.Status != message.Delivered || got.ProviderID != sent.ProviderID || !got.SentAt.Equal(at(8)) || !got.DeliveredAt.Equal(at(9)) || len(got.Attempts) != 1 {
		t.Errorf("state %+v", got.State)
	}
}

// testEarly: a report by the provider's id waits for the record that names it.
func (q *queueSuite) testEarly(t *testing.T) {
	n, account := q.node(), q.account()
	m := letter(account, "a")
	m.Channel = message.ChannelWhatsApp
	d := q.send(t, n, m, "whatsapp", 1)[0]
	q.report(t, message.Report{Channel: message.ChannelWhatsApp, ProviderID: account + "p", Status: message.Read, At: at(9)})
	sent := attempted(d.Record.State, message.Sent, "sent")
	sent.ProviderID = account + "p"
	q.record(t, sink.Change{Delivery: d, State: sent})
	if got := q.get(t, account, d.Record.ID); got.Status != message.Read || !got.ReadAt.Equal(at(9)) {
		t.Errorf("state %+v, want read", got.State)
	}
}

// testGivenBack: a message that the provider could not deliver after all is to be sent again,
// whether that is reported before our record of the sending or after it; but not for a report that
// is repeated. If it is delivered meanwhile, that is the end.
func (q *queueSuite) testGivenBack(t *testing.T) {
	for _, early := range []bool{false, true} {
		n, account := q.node(), q.account()
		m := letter(account, "a")
		m.Channel, m.TTL = message.ChannelWhatsApp, time.Hour
		d := q.send(t, n, m, "whatsapp", 1)[0]
		report := message.Report{Channel: message.ChannelWhatsApp, ID: d.Record.ID, ProviderID: account + "p", Status: message.Queued,
			At: time.Now().Add(-time.Hour), Failure: &message.Failure{Code: "x"}}
		sent := attempted(d.Record.State, message.Sent, "sent")
		sent.SentAt, sent.ProviderID = at(8), report.ProviderID
		went := message.Report{Channel: message.ChannelWhatsApp, ID: d.Record.ID, ProviderID: report.ProviderID, Status: message.Sent, At: at(8)}
		if early {
			q.report(t, went)
			q.report(t, report)
		}
		q.record(t, sink.Change{Delivery: d, State: sent})
		if !early {
			q.report(t, report)
		}
		q.report(t, went) // late, or once more
		again := q.wake(t, d.Record.ID)
		if r := again.Record; r.Status != message.Queued || r.Destination != "whatsapp" || len(r.Attempts) != 1 || r.ProviderID != "" || again.ExpiresAt.IsZero() {
			t.Errorf("early %v: it is to be sent again as %+v to %q, expires %v", early, r.State, r.Destination, again.ExpiresAt)
		}
		sent = attempted(again.Record.State, message.Sent, "sent")
		sent.SentAt, sent.ProviderID = at(9), account+"again"
		q.record(t, sink.Change{Delivery: again, State: sent})
		q.report(t, report)
		q.find(t, d.Record.ID, false)
		report.ProviderID, report.Status, report.Failure = sent.ProviderID, message.Delivered, nil
		q.report(t, report)
		if got := q.get(t, account, d.Record.ID); got.Status != message.Delivered || got.Error != nil {
			t.Errorf("early %v: %+v, want it delivered", early, got.State)
		}
	}
}

// testCallbacks: each change of status after accepted has its callback, whoever makes it,
// and a callback has none.
func (q *queueSuite) testCallbacks(t *testing.T) {
	n, account := q.node(), q.account()
	m := letter(account, "a")
	m.Channel, m.CallbackURL = message.ChannelWhatsApp, "webhook:callback"
	all := q.send(t, n, m, "whatsapp", 1)
	if len(all) != 2 {
		t.Fatalf("%d offered, want the message and its callback", len(all))
	}
	d := all[0]
	if d.Record.IsCallback {
		d = all[1]
	}
	q.record(t, sink.Change{Delivery: d, State: attempted(d.Record.State, message.Sending, "")})
	q.record(t, sink.Change{Delivery: d, State: attempted(d.Record.State, message.Queued, "temporary_failure")})
	sent := attempted(attempted(d.Record.State, message.Queued, "temporary_failure"), message.Sent, "sent")
	sent.SentAt = at(3)
	q.record(t, sink.Change{Delivery: d, State: sent})
	q.report(t, message.Report{Channel: message.ChannelWhatsApp, ID: d.Record.ID, Status: message.Delivered, At: at(9)})
	equal(t, "callbacks", q.callbacks(t, account, d.Record.ID), []string{"delivered", "queued", "sent"})

	// One that nobody reports of is told to be at its end.
	other := q.send(t, n, m, "whatsapp", 1)
	d = other[0]
	if d.Record.IsCallback {
		d = other[1]
	}
	sent = attempted(d.Record.State, message.Sent, "sent")
	sent.SentAt = at(3)
	q.record(t, sink.Change{Delivery: d, State: sent})
	if _, err := q.store.FinalizeUnreported(context.Background(), at(4), 100); err != nil {
		t.Fatalf("unreported: %v", err)
	}
	equal(t, "callbacks", q.callbacks(t, account, d.Record.ID), []string{"queued", "sent", "sent"})

	rejected := n.accept(m)
	rejected.State = message.State{Status: message.Rejected, Error: &message.Failure{Code: "no_number"}}
	q.insert(t, rejected)
	equal(t, "callbacks", q.callbacks(t, account, rejected.ID), []string{"rejected"})

	found, err := q.queue.ReadFlows(context.Background(), []sink.Cursor{{Flow: q.flow(account, "webhook:callback"), Limit: 100}})
	if err != nil {
		t.Fatalf("read: %v", err)
	}
	for _, c := range found {
		if !c.Record.IsCallback || c.Record.Seq != 0 || c.Record.Channel != message.ChannelWebhook {
			t.Errorf("callback %+v", c.Record)
		}
		q.record(t, sink.Change{Delivery: c, State: attempted(c.Record.State, message.Delivered, "sent")})
	}
	equal(t, "callbacks of callbacks", len(q.waiting(t, account, "webhook:callback")), 0)
}

// testUnnumbered: callbacks have no sequence number, and an audit does not see them.
func (q *queueSuite) testUnnumbered(t *testing.T) {
	n, account := q.node(), q.account()
	m := letter(account, "a")
	m.CallbackURL = "webhook:callback"
	q.send(t, n, m, "webhook:a", 5)
	tally, err := q.store.CountInRange(context.Background(), n.number, 0, 100)
	if err != nil || tally != (sink.MessageCounts{Stored: 5}) {
		t.Errorf("tally %+v, error %v, want the 5 messages", tally, err)
	}
	missing, err := q.store.MissingSequences(context.Background(), n.number, 1, 6, 10)
	if err != nil || len(missing) != 1 || missing[0] != 6 {
		t.Errorf("missing %v, error %v, want 6", missing, err)
	}
	first, err := q.store.FirstSequenceSince(context.Background(), n.number, time.Time{})
	if err != nil || first != 1 {
		t.Errorf("first %d, error %v", first, err)
	}
}

// testBacklog: deliveries are counted by service, ready and later ones apart.
func (q *queueSuite) testBacklog(t *testing.T) {
	n, account := q.node(), q.account()
	all := append(q.send(t, n, letter(account, "a"), "webhook:backlog.example:443/a", 3), q.send(t, n, letter(account, "a"), "webhook:backlog.example:443/b", 2)...)
	q.record(t, sink.Change{Delivery: all[4], State: attempted(all[4].Record.State, message.Queued, "temporary_failure"), RetryDelay: time.Hour})
	for deadline := time.Now().Add(patience); ; time.Sleep(50 * time.Millisecond) { // it may be some seconds old
		list, err := q.queue.Backlog(context.Background())
		if err != nil {
			t.Fatalf("backlog: %v", err)
		}
		for _, b := range list {
			if b.Service == "webhook:backlog.example:443" {
				want := sink.Backlog{Queue: q.queue.Ownership().Queues[0], OwnerNode: b.OwnerNode, CreatorNode: b.OwnerNode, Service: b.Service, Ready: 4, Deferred: 1}
				equal(t, "backlog", b, want)
				return
			}
		}
		if time.Now().After(deadline) {
			t.Fatalf("backlog without the service: %+v", list)
		}
	}
}

package sinktest

import (
	"slices"
	"testing"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// runNewestFormatQueueCases opens a store of its own, because these cases need both the newest
// format version, like RunStoreSuite, and callbacks, like RunQueueSuite.
func runNewestFormatQueueCases(t *testing.T, open func(*testing.T, sink.StoreHooks) QueueStore) {
	hooks := &HookRecorder{}
	store := open(t, hooks.Hooks())
	q := &queueSuite{storeSuite: storeSuite{store: store, hooks: hooks}, queue: store}
	StartStore(t, store)
	runCases(t, []suiteCase{
		{"suppression when due", q.testScheduledMessageIsCheckedWhenDue},
		{"suppression during promotion", q.testSuppressionWhileMessageBecomesDue},
		{"suppression when almost due", q.testAlmostDueMessageIsChecked},
		{"unique callbacks", q.testUniqueCallbacks},
	})
}

// scheduledEmail returns an email that is due a second after it is inserted.
func scheduledEmail(n *fakeNode, account, to string, cc ...string) message.Record {
	m := archiveMessage(account)
	m.Channel, m.To, m.CallbackURL = message.ChannelEmail, to, "webhook:callback"
	if cc != nil {
		m.Parts = &message.ChannelFields{CC: cc}
	}
	r := n.acceptMessage(m)
	r.Destination, r.SendAt = "email", r.AcceptedAt().Add(time.Second)
	return r
}

// setSuppression adds an address to an account's list, or removes it if reason is empty.
func (s *storeSuite) setSuppression(t *testing.T, account, address, reason string) {
	t.Helper()
	entry := message.Suppression{
		Account: account, Address: address, Reason: reason, CreatedAt: time.Now()}
	if err := s.store.UpdateSuppressions(t.Context(), []message.Suppression{entry}, 0); err != nil {
		t.Errorf("update the suppression list: %v", err)
	}
}

// promoteAllDue returns the deliveries of an account that become ready, in batches of two.
func (q *queueSuite) promoteAllDue(t *testing.T, account string) map[message.ID]message.State {
	t.Helper()
	states := map[message.ID]message.State{}
	for {
		ready, nextDueIn, err := q.queue.MarkDueDeliveriesReady(t.Context(), 2)
		if err != nil {
			t.Errorf("promote due deliveries: %v", err)
		}
		for _, d := range ready {
			if d.Record.Account == account {
				states[d.Record.ID] = d.Record.State
			}
		}
		if err != nil || nextDueIn != 0 {
			return states
		}
	}
}

// testScheduledMessageIsCheckedWhenDue checks that only the list at the due time counts, whether an
// entry was added before or after the message was stored.
func (q *queueSuite) testScheduledMessageIsCheckedWhenDue(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	const listedEarly, listedLate = "early@example.org", "late@example.org"
	const releasedEarly, releasedLate = "ann@example.org", "bob@example.org"
	email := func(to string, cc ...string) message.Record {
		return scheduledEmail(n, account, to, cc...)
	}
	suppressed := []message.Record{
		email(listedEarly), email(listedLate), email(listedLate, listedEarly)}
	partly := email(listedLate, releasedLate)
	queued := []message.Record{email(releasedEarly), email(releasedLate), partly,
		email(releasedEarly, releasedLate)}
	all := slices.Concat(suppressed, queued)

	q.setSuppression(t, account, listedEarly, message.ReasonBounce)
	q.setSuppression(t, account, releasedEarly, message.ReasonUnsubscribe)
	q.insert(t, all...)
	q.setSuppression(t, account, listedLate, message.ReasonUnsubscribe)
	q.setSuppression(t, account, releasedLate, message.ReasonManual)
	for _, r := range all {
		checkEqual(t, "status before the due time", q.get(t, account, r.ID).Status, message.Scheduled)
	}
	q.setSuppression(t, account, releasedEarly, "")
	q.setSuppression(t, account, releasedLate, "")
	time.Sleep(time.Second)

	ready := q.promoteAllDue(t, account)
	checkEqual(t, "promoted deliveries", len(ready), len(queued))
	checkEqual(t, "ready deliveries", len(q.readyDeliveryIDs(t, account, "email")), len(queued))
	for _, r := range suppressed {
		got := q.get(t, account, r.ID).State
		if got.Status != message.Suppressed || got.Error == nil || got.HoldReason != "" {
			t.Errorf("email to %v: got %+v, want suppressed", r.Recipients(), got)
		}
		q.checkFindDelivery(t, r.ID, false)
		checkEqual(t, "callbacks", q.callbackStatuses(t, account, r.ID),
			[]string{"scheduled", "suppressed"})
	}
	q.checkOnMessageFinalCalls(t, 1, suppressed...)
	for _, r := range queued {
		for _, got := range []message.State{ready[r.ID], q.get(t, account, r.ID).State} {
			checkEqual(t, "status", got.Status, message.Queued)
			for i, recipient := range got.RecipientStates {
				checkEqual(t, recipient.Address+" is left out",
					recipient.Status == message.Suppressed, r.ID == partly.ID && i == 0)
			}
			checkEqual(t, "has recipients", len(got.RecipientStates) > 0, r.RecipientCount() > 1)
		}
		checkEqual(t, "callbacks", q.callbackStatuses(t, account, r.ID),
			[]string{"queued", "scheduled"})
	}

	// From now on, a new entry applies at once.
	q.setSuppression(t, account, releasedEarly, message.ReasonManual)
	checkEqual(t, "status", q.get(t, account, queued[0].ID).Status, message.Suppressed)
}

// testAlmostDueMessageIsChecked inserts messages around their due time, one of them with the status
// scheduled already set. None may become ready without the check.
func (q *queueSuite) testAlmostDueMessageIsChecked(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	q.setSuppression(t, account, "ann@example.org", message.ReasonManual)
	var records []message.Record
	for _, delay := range []time.Duration{-1, 0, 1, time.Millisecond - 1, time.Millisecond} {
		r := scheduledEmail(n, account, "ann@example.org")
		r.AgeSinceAcceptance = time.Second - delay
		records = append(records, r)
	}
	records[0].Status, records[0].ScheduledAt = message.Scheduled, records[0].SendAt
	q.insert(t, records...)
	checkEqual(t, "ready deliveries", len(q.readyDeliveryIDs(t, account, "email")), 0)
	time.Sleep(time.Millisecond)
	q.promoteAllDue(t, account)
	for _, r := range records {
		checkEqual(t, "status with "+(time.Second-r.AgeSinceAcceptance).String()+" left",
			q.get(t, account, r.ID).Status, message.Suppressed)
	}
}

// testSuppressionWhileMessageBecomesDue lets each of the two transactions start while the other one
// is about to commit. The message must not slip between them.
func (q *queueSuite) testSuppressionWhileMessageBecomesDue(t *testing.T) {
	for _, isPromotedFirst := range []bool{true, false} {
		n, account := q.newNode(), q.newAccount()
		// The callback of the second email lets runInNextTx interrupt the suppression.
		r, immediate := scheduledEmail(n, account, "ann@example.org"),
			scheduledEmail(n, account, "ann@example.org")
		immediate.SendAt = time.Time{}
		q.insert(t, r, immediate)
		time.Sleep(time.Second)
		first := func() { q.setSuppression(t, account, r.To, message.ReasonManual) }
		second := func() { q.promoteAllDue(t, account) }
		if isPromotedFirst {
			first, second = second, first
		}
		done := make(chan struct{})
		q.hooks.runInNextTx(func() {
			go func() {
				defer close(done)
				second()
			}()
			time.Sleep(50 * time.Millisecond)
		})
		first()
		<-done
		checkEqual(t, "status", q.get(t, account, r.ID).Status, message.Suppressed)
	}
}

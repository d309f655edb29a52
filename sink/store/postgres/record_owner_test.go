package postgres

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv/pgtest"
	"forebay/raftstate/failover"
	"forebay/sink"
	"forebay/wal/message"
)

// changeStatus returns the change that gives d a status and adds attempts, and d as it is afterward.
func changeStatus(
	d *sink.Delivery, status message.Status, attempts ...message.Attempt,
) ([]sink.DeliveryChange, *sink.Delivery) {
	changed := *d
	changed.Record.Status, changed.Record.MaybeSent = status, true // as after a restart
	changed.Record.Attempts = slices.Concat(changed.Record.Attempts, attempts)
	return []sink.DeliveryChange{{Delivery: d, State: changed.Record.State}}, &changed
}

func (f *fixture) mustChangeStatus(
	t *testing.T, d *sink.Delivery, status message.Status, attempts ...message.Attempt,
) *sink.Delivery {
	t.Helper()
	changes, changed := changeStatus(d, status, attempts...)
	if err := f.RecordChanges(t.Context(), changes); err != nil {
		t.Fatal(err)
	}
	return changed
}

func (f *fixture) wantStatusAndAttempts(
	t *testing.T, what string, d *sink.Delivery, status message.Status, attemptCount int,
) {
	t.Helper()
	r, err := f.Get(t.Context(), "", d.Record.ID)
	if err != nil || r.Status != status || len(r.Attempts) != attemptCount {
		t.Errorf("%s: got %s with %d attempts and error %v, want %s with %d",
			what, r.Status, len(r.Attempts), err, status, attemptCount)
	}
}

func attemptWithLostResponse() message.Attempt {
	return message.Attempt{Number: 1, At: time.Now().UTC().Truncate(time.Millisecond), Outcome: "unknown"}
}

// A node is frozen just before it records the status "sending". When it resumes, it records that
// status, finds that its lease has expired, and sets the status back. With unknown_outcome: fail,
// the status is all that keeps the new owner from sending a message again.
func testFormerOwnerCannotQueueOrMarkMessage(t *testing.T, pg *pgtest.Postgres) {
	url := pg.NewDatabase()
	a, b := startNode(t, pg, url, 1), startNode(t, pg, url, 2)
	a.insert(t, a.gen.webhookRecords(3)...)
	deliveries := a.readyDeliveries(t)
	inDoubt, inFlight, waiting := deliveries[0], deliveries[1], deliveries[2]

	// Until the takeover, it makes no difference which node writes the owner's changes.
	for _, status := range []message.Status{message.Sending, message.Queued} {
		var changes []sink.DeliveryChange
		changes, waiting = changeStatus(waiting, status)
		if err := b.RecordChangesOf(t.Context(), 1, changes); err != nil {
			t.Fatal(err)
		}
		b.wantStatusAndAttempts(t, "forwarded for the owner", waiting, status, 0)
	}

	a.setHeartbeatsStopped(true)
	b.waitForTakeover(t, waiting.Queue)
	b.mustChangeStatus(t, b.mustChangeStatus(t, inDoubt, message.Sending), message.Sending, attemptWithLostResponse())
	b.mustChangeStatus(t, inFlight, message.Sending)

	for _, d := range []*sink.Delivery{inDoubt, inFlight} {
		a.mustChangeStatus(t, a.mustChangeStatus(t, d, message.Sending), message.Queued)
		changes, _ := changeStatus(d, message.Queued)
		if err := b.RecordChangesOf(t.Context(), 1, changes); err != nil {
			t.Fatal(err)
		}
	}
	a.mustChangeStatus(t, waiting, message.Sending)

	b.wantStatusAndAttempts(t, "response lost", inDoubt, message.Sending, 1)
	b.wantStatusAndAttempts(t, "in flight", inFlight, message.Sending, 0)
	b.wantStatusAndAttempts(t, "waiting", waiting, message.Queued, 0)
}

// A node that is cut off before it learns of its commit repeats the outcome until it reaches the
// database again. By then, the new owner may have made the retry.
func testRepeatedOutcomeKeepsRetry(t *testing.T, pg *pgtest.Postgres) {
	url := pg.NewDatabase()
	a, b := startNode(t, pg, url, 1), startNode(t, pg, url, 2)
	a.insert(t, a.gen.webhookRecords(3)...)
	var sending, queued []*sink.Delivery
	throttled := message.Attempt{At: time.Now().UTC().Truncate(time.Millisecond), Outcome: "throttled"}
	for _, d := range a.readyDeliveries(t) {
		sending = append(sending, a.mustChangeStatus(t, d, message.Sending))
	}
	for _, d := range sending[:2] {
		queued = append(queued, a.mustChangeStatus(t, d, message.Queued, throttled))
	}

	a.setHeartbeatsStopped(true)
	b.waitForTakeover(t, sending[0].Queue)
	b.mustChangeStatus(t, b.mustChangeStatus(t, queued[0], message.Sending), message.Sending, attemptWithLostResponse())
	b.mustChangeStatus(t, queued[1], message.Sending)
	for _, d := range sending {
		a.mustChangeStatus(t, d, message.Queued, throttled)
	}

	b.wantStatusAndAttempts(t, "response lost", sending[0], message.Sending, 2)
	b.wantStatusAndAttempts(t, "in flight", sending[1], message.Sending, 1)
	b.wantStatusAndAttempts(t, "outcome not stored before", sending[2], message.Queued, 1)
}

// The dispatcher's copies of a lost queue's deliveries are stale, and would be sent again if the
// queue came back before the dispatcher had noticed the loss.
func testLostQueueDoesNotReturnAtOnce(t *testing.T, pg *pgtest.Postgres) {
	url := pg.NewDatabase()
	a, b := startNode(t, pg, url, 1), startNode(t, pg, url, 2)
	a.insert(t, a.gen.webhookRecords(1)...)
	queue := a.Ownership().Queues[0]
	a.setHeartbeatsStopped(true)
	b.waitForTakeover(t, queue)
	mustSucceed(t, b.ReleaseQueues(t.Context()))

	a.setHeartbeatsStopped(false)
	time.Sleep(failover.QueueLease)
	synctest.Wait()
	if queues := a.Ownership().Queues; slices.Contains(queues, queue) {
		t.Errorf("the node has the queues %v, want the lost queue %d to stay away", queues, queue)
	}
	a.waitForTakeover(t, queue)
}

// A node that forwards its writes repeats one that gets no response. The first can then arrive last.
func testLateRequeueKeepsNewerAttempt(t *testing.T, pg *pgtest.Postgres) {
	f := startNode(t, pg, pg.NewDatabase(), 1)
	f.insert(t, f.gen.webhookRecords(1)...)
	sending := f.mustChangeStatus(t, f.readyDeliveries(t)[0], message.Sending)
	f.mustChangeStatus(t, sending, message.Sending, attemptWithLostResponse())

	f.mustChangeStatus(t, sending, message.Queued)

	f.wantStatusAndAttempts(t, "response lost", sending, message.Sending, 1)
}

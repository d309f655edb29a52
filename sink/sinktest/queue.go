package sinktest

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"forebay/appliance/testenv/sim"
	"forebay/sink"
	"forebay/wal/message"
)

// QueueStore is a store with its queue.
type QueueStore interface {
	sink.Store
	sink.Queue
}

// queueSuite is one store under test.
type queueSuite struct {
	storeSuite
	queue  sink.Queue
	poison func(*message.State)
}

// RunQueueSuite holds a store to what sink.Queue promises. open returns a new, empty store
// with these hooks that does not run yet. spoil, if not nil, puts a text of others into a
// state that the store refuses.
//
// The suite runs in a simulation, whose t is passed to open.
func RunQueueSuite(
	t *testing.T, open func(*testing.T, sink.Hooks) QueueStore, poison func(*message.State),
) {
	sim.Run(t, func(t *testing.T) {
		hooks := &HookRecorder{}
		store := open(t, hooks.Hooks())
		q := &queueSuite{storeSuite: storeSuite{store: store, hooks: hooks}, queue: store, poison: poison}
		StartStore(t, store)
		hooks.takeRecorded()
		runCases(t, []suiteCase{
			{"insert delivers", q.testInsertCreatesDeliveries}, {"nothing to send", q.testInsertWithoutDelivery}, {"flows", q.testScanFlows},
			{"first tries", q.testRetriesHaveOwnFlow},
			{"schedule", q.testSchedule}, {"wake during a change", q.testWakeDuringChange}, {"retry", q.testRetry}, {"expired", q.testExpired},
			{"waiting", q.testPendingByAccount}, {"record", q.testRecordOutcomes}, {"move", q.testChangeDestination},
			{"record again", q.testRecordIsIdempotent}, {"record refused", q.testRecordWithPoisonText}, {"reports end deliveries", q.testReportCompletesDelivery},
			{"early reports", q.testReportBeforeRecord}, {"given back", q.testReportRequeuesMessage}, {"callbacks", q.testCallbacks}, {"callbacks have no number", q.testCallbacksHaveNoSequenceNumber},
			{"events", q.testEventFanOut}, {"events without deliveries", q.testEventsWithoutDeliveries}, {"events at once", q.testConcurrentEventInserts},
			{"backlog", q.testBacklog}, {"suppressions", q.testSuppressions}, {"full suppression list", q.testFullSuppressionList}, {"model", q.testQueueModel},
		})
	})
}

// enqueue accepts and inserts messages to a destination, and returns their deliveries as they
// were offered.
func (q *queueSuite) enqueue(
	t testingT, n *fakeNode, m message.Message, destination string, count int,
) []*sink.Delivery {
	t.Helper()
	q.hooks.takeRecorded()
	batch := make([]message.Record, count)
	for i := range batch {
		batch[i] = n.accept(m)
		batch[i].Destination, batch[i].Age = destination, time.Second
	}
	q.insert(t, batch...)
	offered, _, _ := q.hooks.takeRecorded()
	return offered
}

// flowFor is that of an account's messages of normal priority to a destination, as long as none was
// tried.
func (q *queueSuite) flowFor(account, destination string) sink.Flow {
	return sink.Flow{Queue: q.queue.Ownership().Queues[0], Priority: message.Normal, Account: account, Destination: destination}
}

// readyIDs returns the ids that are ready, whether they were tried before or not.
func (q *queueSuite) readyIDs(t testingT, account, destination string) []message.ID {
	t.Helper()
	firstAttempts := q.flowFor(account, destination)
	retries := firstAttempts
	retries.IsRetry = true
	found, err := q.queue.ReadFlows(context.Background(), []sink.Cursor{{Flow: firstAttempts, Limit: 1000}, {Flow: retries, Limit: 1000}})
	if err != nil {
		t.Fatalf("read: %v", err)
	}
	ids := deliveryIDs(found)
	slices.SortFunc(ids, message.ID.Compare)
	return ids
}

// testRetriesHaveOwnFlow: what was tried before is a flow of its own, also after a wait.
func (q *queueSuite) testRetriesHaveOwnFlow(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	deliveries := q.enqueue(t, n, webhookMessage(account, "a"), "email/a", 4)
	q.recordChanges(t, sink.Change{Delivery: deliveries[1], State: withAttempt(deliveries[1].Record.State, message.Queued, "temporary_failure")},
		sink.Change{Delivery: deliveries[2], State: withAttempt(deliveries[2].Record.State, message.Queued, "temporary_failure"), RetryDelay: time.Millisecond})
	time.Sleep(time.Millisecond)
	if _, _, err := q.queue.PromoteDue(context.Background(), 100); err != nil {
		t.Fatalf("wake: %v", err)
	}
	flows, firstDeliveries := q.scanFlows(t, q.flowFor(account, ""), 2, 10)
	firstAttempts := q.flowFor(account, "email/a")
	retries := firstAttempts
	retries.IsRetry = true
	checkEqual(t, "flows", flows, []sink.Flow{firstAttempts, retries})
	want := []message.ID{deliveries[0].Record.ID, deliveries[3].Record.ID, deliveries[1].Record.ID, deliveries[2].Record.ID}
	checkEqual(t, "first tries, then the others", deliveryIDs(firstDeliveries), want)
	for _, d := range firstDeliveries {
		if d.Flow() != firstAttempts && d.Flow() != retries {
			t.Errorf("a delivery says that its flow is %+v", d.Flow())
		}
	}
}

func deliveryIDs(deliveries []*sink.Delivery) (ids []message.ID) {
	for _, d := range deliveries {
		ids = append(ids, d.Record.ID)
	}
	return ids
}

// recordChanges records changes that must not fail.
func (q *queueSuite) recordChanges(t testingT, changes ...sink.Change) {
	t.Helper()
	if err := q.queue.RecordChanges(context.Background(), changes); err != nil {
		t.Fatalf("record: %v", err)
	}
}

// checkFind returns a delivery that must be there, or nil if none may be.
func (q *queueSuite) checkFind(t testingT, id message.ID, wantFound bool) *sink.Delivery {
	t.Helper()
	d, node, err := q.queue.FindDelivery(context.Background(), id)
	if (err == nil) != wantFound || err == nil && node == 0 {
		t.Fatalf("find %s: node %d, error %v, want it there: %v", id, node, err, wantFound)
	}
	return d
}

// testInsertCreatesDeliveries: what has a destination is offered at once, and found by flow, with
// its whole message and the rest of its life.
func (q *queueSuite) testInsertCreatesDeliveries(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	m := webhookMessage(account, "a.example")
	m.TTL, m.Metadata, m.Subject = time.Hour, []message.MetadataPair{{Key: "k", Value: "v"}}, "subject"
	offered := q.enqueue(t, n, m, "webhook:a.example:443/1", 3)
	if len(offered) != 3 {
		t.Fatalf("%d deliveries offered, want 3", len(offered))
	}
	found, err := q.queue.ReadFlows(context.Background(), []sink.Cursor{{Flow: q.flowFor(account, "webhook:a.example:443/1"), Limit: 10}})
	if err != nil || len(found) != 3 {
		t.Fatalf("read: %d deliveries, error %v", len(found), err)
	}
	for i, d := range append(found, q.checkFind(t, offered[0].Record.ID, true)) {
		want := offered[i%3]
		got := d.Record
		got.Age = want.Record.Age
		checkEqual(t, "record", got, want.Record)
		checkEqual(t, "record in the store", q.get(t, account, got.ID).State, got.State)
		if got.Status != message.Queued || d.Queue != q.queue.Ownership().Queues[0] {
			t.Errorf("delivery in queue %d with status %v", d.Queue, got.Status)
		}
		for _, d := range []*sink.Delivery{d, want} {
			if remaining := time.Until(d.ExpiresAt); remaining != time.Hour-time.Second {
				t.Errorf("expires in %v, want an hour but for the second that it was in the log", remaining)
			}
		}
	}
	// A repeat changes nothing, also when the message has been sent.
	q.recordChanges(t, sink.Change{Delivery: offered[0], State: withAttempt(offered[0].Record.State, message.Delivered, "sent")})
	repeat := offered[0].Record
	repeat.State = message.State{Status: message.Accepted}
	q.hooks.takeRecorded()
	if res := q.insert(t, repeat)[0]; res.Outcome != sink.InsertExisting || res.State.Status != message.Delivered {
		t.Errorf("repeat: %v %v", res.Outcome, res.State.Status)
	}
	if offered, changed, _ := q.hooks.takeRecorded(); len(offered)+len(changed) != 0 {
		t.Errorf("a repeat offers %d deliveries and changes %d records", len(offered), len(changed))
	}
	q.checkFind(t, repeat.ID, false)
	checkEqual(t, "waiting", q.readyIDs(t, account, "webhook:a.example:443/1"), deliveryIDs(offered[1:]))
}

// testInsertWithoutDelivery: messages without a destination, that were rejected, sent already, or
// lost their key have no delivery.
func (q *queueSuite) testInsertWithoutDelivery(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	batch := []message.Record{n.accept(webhookMessage(account, "a")), n.accept(webhookMessage(account, "a")), n.accept(webhookMessage(account, "a")), n.accept(keyedMessage(account, "k")), n.accept(keyedMessage(account, "k"))}
	for i := range batch[1:] {
		batch[i+1].Destination = "webhook:a"
		batch[i+1].Channel = message.ChannelWebhook
	}
	batch[1].State = message.State{Status: message.Rejected, FailedAt: timeAt(1)}
	batch[2].State = sentState("")
	q.hooks.takeRecorded()
	results := q.insert(t, batch...)
	offered, changed, _ := q.hooks.takeRecorded()
	checkEqual(t, "offered", deliveryIDs(offered), []message.ID{batch[3].ID})
	if results[4].Outcome != sink.InsertDuplicate || len(changed) != len(batch) {
		t.Errorf("outcome %v, %d changed, want a duplicate and all", results[4].Outcome, len(changed))
	}
	for i, r := range batch {
		q.checkFind(t, r.ID, i == 3)
	}
}

// testSchedule: a scheduled message waits for its time, and is queued then.
func (q *queueSuite) testSchedule(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	r := n.accept(webhookMessage(account, "a"))
	r.Destination, r.Age = "webhook:a", time.Minute
	r.SendAt, r.CallbackURL = r.AcceptedAt().Add(time.Minute+300*time.Millisecond), "webhook:callback"
	late := n.accept(webhookMessage(account, "a"))
	late.Destination, late.Age, late.SendAt = "webhook:a", time.Hour, late.AcceptedAt().Add(time.Minute)
	start := time.Now()
	q.hooks.takeRecorded()
	results := q.insert(t, r, late)
	if s := results[0].State; s.Status != message.Scheduled || !s.ScheduledAt.Equal(r.SendAt) || results[1].State.Status != message.Queued {
		t.Fatalf("states %+v, want scheduled and queued", results)
	}
	offered, _, due := q.hooks.takeRecorded()
	if len(due) != 1 || due[0] != 300*time.Millisecond {
		t.Errorf("due in %v, want 300 ms", due)
	}
	if ids := deliveryIDs(offered); !slices.Contains(ids, late.ID) || slices.Contains(ids, r.ID) || len(ids) != 2 { // and a callback
		t.Errorf("offered %v", ids)
	}
	q.checkFind(t, r.ID, true)
	woken := q.wakeUntilReady(t, r.ID)
	if waited := time.Since(start); waited != 300*time.Millisecond {
		t.Errorf("woken after %v, want 300 ms", waited)
	}
	if woken.Record.Status != message.Queued || q.get(t, account, r.ID).Status != message.Queued {
		t.Errorf("woken as %v", woken.Record.Status)
	}
	checkEqual(t, "waiting", q.readyIDs(t, account, "webhook:a"), []message.ID{r.ID, late.ID})
	checkEqual(t, "callbacks", q.callbackStatuses(t, account, r.ID), []string{"queued", "scheduled"})
}

// testWakeDuringChange: a delivery is canceled while those are woken that are due. That hides none
// of the others: Wake says that more are due for as long as any is.
func (q *queueSuite) testWakeDuringChange(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	m := webhookMessage(account, "a")
	m.CallbackURL = "webhook:callback"
	var changes []sink.Change
	for _, d := range q.enqueue(t, n, m, "webhook:a", 9) {
		if !d.Record.IsCallback {
			changes = append(changes, sink.Change{Delivery: d, State: withAttempt(d.Record.State, message.Queued, "temporary_failure"), RetryDelay: time.Duration(len(changes)+1) * time.Millisecond})
		}
	}
	q.recordChanges(t, changes...)
	time.Sleep(10 * time.Millisecond) // until all are due

	wake := func() (ready int, next time.Duration) {
		found, next, err := q.queue.PromoteDue(context.Background(), 5)
		if err != nil {
			t.Errorf("wake: %v", err)
		}
		return len(found), next
	}
	woken := make(chan int, 1)
	q.hooks.runInNextTx(func() {
		go func() {
			ready, next := wake()
			if next != 0 {
				t.Errorf("%d are ready, and the next is due in %v; want others to be due", ready, next)
			}
			woken <- ready
		}()
		time.Sleep(50 * time.Millisecond) // until it waits for this transaction
	})
	q.recordChanges(t, sink.Change{Delivery: changes[0].Delivery, State: changes[0].State.AsCanceled()})
	totalWoken := <-woken
	for next := time.Duration(0); next == 0; {
		ready := 0
		ready, next = wake()
		totalWoken += ready
	}
	if waiting := q.readyIDs(t, account, "webhook:a"); len(waiting) != 8 || totalWoken != 8 {
		t.Errorf("%d of 8 deliveries were woken, and %d are ready", totalWoken, len(waiting))
	}
}

// wakeUntilReady wakes deliveries until a certain one is ready.
func (q *queueSuite) wakeUntilReady(t testingT, id message.ID) *sink.Delivery {
	t.Helper()
	for deadline := time.Now().Add(waitTimeout); time.Now().Before(deadline); {
		ready, next, err := q.queue.PromoteDue(context.Background(), 100)
		if err != nil {
			t.Fatalf("wake: %v", err)
		}
		for _, d := range ready {
			if d.Record.ID == id {
				return d
			}
		}
		if next < 0 {
			t.Fatalf("nothing is due any more")
		}
		time.Sleep(next)
	}
	t.Fatalf("%s is not due", id)
	return nil
}

// callbackStatuses returns the statuses that callbacks tell of a message, in order.
func (q *queueSuite) callbackStatuses(t testingT, account string, id message.ID) (statuses []string) {
	t.Helper()
	found, err := q.queue.ReadFlows(context.Background(), []sink.Cursor{{Flow: q.flowFor(account, "webhook:callback"), Limit: 1000}})
	if err != nil {
		t.Fatalf("read: %v", err)
	}
	for _, d := range found {
		var messageID, status string
		fmt.Sscan(d.Record.Body, &messageID, &status)
		if messageID == id.String() {
			statuses = append(statuses, status)
		}
	}
	slices.Sort(statuses)
	return statuses
}

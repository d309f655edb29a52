package sinktest

import (
	"context"
	"fmt"
	"math"
	"slices"
	"testing"
	"time"

	"forebay/appliance/test/testenv/sim"
	"forebay/sink"
	"forebay/wal/message"
)

// QueueStore is a store that also implements the delivery queue.
type QueueStore interface {
	sink.Store
	sink.Queue
}

// queueSuite holds the state of one run of RunQueueSuite.
type queueSuite struct {
	storeSuite
	queue               sink.Queue
	makeStateUnstorable func(*message.State)
}

// RunQueueSuite runs the conformance suite for sink.Queue. The function openStore must return a
// new, empty store that uses the given hooks and has not been started. The function makeUnstorable
// must add text that the store cannot store to a message's state, as a provider's response might.
// makeUnstorable is nil if the store accepts any text.
//
// The suite runs in a simulation, and passes the simulation's *testing.T to openStore.
func RunQueueSuite(
	t *testing.T, openStore func(*testing.T, sink.StoreHooks) QueueStore, makeUnstorable func(*message.State),
) {
	sim.Run(t, func(t *testing.T) {
		hooks := &HookRecorder{}
		store := openStore(t, hooks.Hooks())
		q := &queueSuite{
			storeSuite: storeSuite{store: store, hooks: hooks}, queue: store, makeStateUnstorable: makeUnstorable,
		}
		StartStore(t, store)
		hooks.takeRecordedCalls()
		runCases(t, []suiteCase{
			{"insert creates deliveries", q.testInsertCreatesDeliveries},
			{"insert without delivery", q.testInsertCreatesNoDeliveryForIneligibleMessages},
			{"scan subqueues", q.testScanSubqueues},
			{"read stops at the byte limit", q.testReadStopsAtByteLimit},
			{"batches stop at the byte limit", q.testBatchesStopAtByteLimit},
			{"envelopes lose no content", q.testEnvelopesLoseNoContent},
			{"retries have their own subqueue", q.testRetriesAreQueuedApartFromFirstAttempts},
			{"scheduled message", q.testSchedule},
			{"promote during a change", q.testConcurrentCancelHidesNoDueDeliveries},
			{"retry", q.testRetry},
			{"list expired", q.testListExpired},
			{"visit pending", q.testVisitPendingDeliveriesOfAccount},
			{"visit pending by filter", q.testVisitPendingHonorsFilter},
			{"find owned deliveries", q.testFindOwnedDeliveries},
			{"list pending of all accounts", q.testListPendingMessagesOfAllAccounts},
			{"list callbacks", q.testListCallbacks},
			{"record outcomes", q.testRecordOutcomes},
			{"change destination", q.testChangeDestination},
			{"recording is idempotent", q.testRecordChangesIsIdempotent},
			{"outcome with poison text", q.testOutcomeWithUnstorableText},
			{"report completes delivery", q.testReportCompletesDelivery},
			{"report before outcome", q.testReportArrivesBeforeOutcome},
			{"report requeues message", q.testRetryableFailureReportQueuesMessageAgain},
			{"report requeues after lost response", q.testFailureReportRequeuesAfterLostResponse},
			{"report explains attempt", q.testReportExplainsAttempt},
			{"callbacks", q.testCallbacks},
			{"callbacks have no sequence number", q.testCallbacksHaveNoSequenceNumber},
			{"event fan-out", q.testEventFanOut},
			{"fallback insert", q.testFallbackInsert},
			{"overdue fallback meets an opt-out", q.testOverduePairMeetsOptOut},
			{"resend histories", q.testResendHistories},
			{"events without deliveries", q.testEventsWithoutDeliveries},
			{"concurrent event inserts", q.testConcurrentEventInserts},
			{"backlog", q.testBacklog},
			{"suppressions", q.testSuppressions},
			{"suppression of any recipient", q.testSuppressionOfAnyRecipient},
			{"suppression of any spelling", q.testSuppressionOfAnySpelling},
			{"report does not revive a stopped message", q.testReportDoesNotReviveStoppedMessage},
			{"suppression while a message is queued again", q.testSuppressionWhileMessageIsQueuedAgain},
			{"full suppression list", q.testFullSuppressionList},
			{"queue model", q.testQueueModel},
		})
	})
}

// enqueue inserts count copies of m for the destination. It returns the resulting deliveries, which
// the store announces through DeliveryListener.BeginDeliveryHandoff.
func (q *queueSuite) enqueue(
	t testingT, n *fakeNode, m message.Message, destination string, count int,
) []*sink.Delivery {
	t.Helper()
	q.hooks.takeRecordedCalls()
	batch := make([]message.Record, count)
	for i := range batch {
		batch[i] = n.acceptMessage(m)
		batch[i].Destination, batch[i].AgeSinceAcceptance = destination, time.Second
	}
	q.insert(t, batch...)
	handedOff, _, _ := q.hooks.takeRecordedCalls()
	return handedOff
}

// deliverySubqueueFor returns the sink.Subqueue (a group of deliveries in the queue) for the given
// account and destination. The subqueue is the one for deliveries that have normal priority and are
// not retries.
func (q *queueSuite) deliverySubqueueFor(account, destination string) sink.Subqueue {
	return sink.Subqueue{Queue: q.queue.Ownership().Queues[0], Priority: message.Normal, Account: account,
		Destination: destination}
}

// readyDeliveryIDs returns the sorted IDs of the ready deliveries to a destination, both first
// attempts and retries.
func (q *queueSuite) readyDeliveryIDs(t testingT, account, destination string) []message.ID {
	t.Helper()
	firstAttempts := q.deliverySubqueueFor(account, destination)
	retrySubqueue := firstAttempts
	retrySubqueue.IsRetry = true
	deliveries, _, err := q.queue.ReadSubqueues(context.Background(), []sink.SubqueueCursor{
		{Subqueue: firstAttempts, Limit: 1000}, {Subqueue: retrySubqueue, Limit: 1000},
	}, math.MaxInt)
	if err != nil {
		t.Fatalf("read: %v", err)
	}
	ids := deliveryIDs(deliveries)
	slices.SortFunc(ids, message.ID.Compare)
	return ids
}

// testRetriesAreQueuedApartFromFirstAttempts checks that the queue never puts a retry in the same
// sink.Subqueue as a first attempt. It checks both immediate and delayed retries.
func (q *queueSuite) testRetriesAreQueuedApartFromFirstAttempts(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	deliveries := q.enqueue(t, n, webhookMessage(account, "a"), "email/a", 4)
	q.recordChanges(t, sink.DeliveryChange{
		Delivery: deliveries[1], State: withAttempt(deliveries[1].Record.State, message.Queued, "temporary_failure"),
	},
		sink.DeliveryChange{
			Delivery: deliveries[2], State: withAttempt(deliveries[2].Record.State, message.Queued,
				"temporary_failure"), RetryDelay: time.Millisecond,
		})
	time.Sleep(time.Millisecond)
	if _, _, err := q.queue.MarkDueDeliveriesReady(context.Background(), 100); err != nil {
		t.Fatalf("promote due deliveries: %v", err)
	}
	subqueues, firstDeliveries := q.scanSubqueues(t, q.deliverySubqueueFor(account, ""), 2, 10)
	firstAttempts := q.deliverySubqueueFor(account, "email/a")
	retrySubqueue := firstAttempts
	retrySubqueue.IsRetry = true
	checkEqual(t, "subqueues", subqueues, []sink.Subqueue{firstAttempts, retrySubqueue})
	want := []message.ID{deliveries[0].Record.ID, deliveries[3].Record.ID, deliveries[1].Record.ID,
		deliveries[2].Record.ID}
	checkEqual(t, "first attempts, then retries", deliveryIDs(firstDeliveries), want)
	for _, d := range firstDeliveries {
		if d.Subqueue() != firstAttempts && d.Subqueue() != retrySubqueue {
			t.Errorf("a delivery has the unexpected subqueue %+v", d.Subqueue())
		}
	}
}

func deliveryIDs(deliveries []*sink.Delivery) (ids []message.ID) {
	for _, d := range deliveries {
		ids = append(ids, d.Record.ID)
	}
	return ids
}

// recordChanges calls RecordChanges and fails the test on an error.
func (q *queueSuite) recordChanges(t testingT, changes ...sink.DeliveryChange) {
	t.Helper()
	if err := q.queue.RecordChanges(context.Background(), changes); err != nil {
		t.Fatalf("record: %v", err)
	}
}

// checkFindDelivery returns a message's delivery, or nil if none was found. wantFound says whether a
// delivery is expected. The test fails if the result does not match.
func (q *queueSuite) checkFindDelivery(t testingT, id message.ID, wantFound bool) *sink.Delivery {
	t.Helper()
	node, err := q.queue.FindQueueOwner(context.Background(), id)
	if (err == nil) != wantFound || err == nil && node == 0 {
		t.Fatalf("find %s: got node %d, error %v, want found: %v", id, node, err, wantFound)
	}

	found, _, err := q.queue.FindOwnedDeliveries(context.Background(), []message.ID{id})
	if err != nil || (len(found) == 1) != wantFound {
		t.Fatalf("find %s: got %d deliveries, error %v, want found: %v", id, len(found), err, wantFound)
	}
	if !wantFound {
		return nil
	}
	return found[0]
}

// testInsertCreatesDeliveries inserts a message that has a destination. The store must pass the
// message's delivery to the hooks immediately. The delivery must also be readable from the queue,
// with its full content and remaining TTL.
func (q *queueSuite) testInsertCreatesDeliveries(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	m := webhookMessage(account, "a.example")
	m.TTL, m.Metadata, m.Subject = time.Hour, []message.MetadataPair{{Key: "k", Value: "v"}}, "subject"
	handedOff := q.enqueue(t, n, m, "webhook:a.example:443/1", 3)
	if len(handedOff) != 3 {
		t.Fatalf("%d deliveries handed off, want 3", len(handedOff))
	}
	readDeliveries, _, err := q.queue.ReadSubqueues(context.Background(), []sink.SubqueueCursor{
		{Subqueue: q.deliverySubqueueFor(account, "webhook:a.example:443/1"), Limit: 10},
	}, math.MaxInt)
	if err != nil || len(readDeliveries) != 3 {
		t.Fatalf("read: %d deliveries, error %v", len(readDeliveries), err)
	}
	for i, d := range append(readDeliveries, q.checkFindDelivery(t, handedOff[0].Record.ID, true)) {
		want := handedOff[i%3]
		got := d.Record
		got.AgeSinceAcceptance = want.Record.AgeSinceAcceptance
		wantRecord := want.Record
		if i == len(readDeliveries) { // from FindOwnedDeliveries
			wantRecord = wantRecord.Envelope()
		}
		checkEqual(t, "record", got, wantRecord)
		checkEqual(t, "record in the store", q.get(t, account, got.ID).State, got.State)
		if got.Status != message.Queued || d.Queue != q.queue.Ownership().Queues[0] {
			t.Errorf("delivery in queue %d with status %v", d.Queue, got.Status)
		}
		for _, d := range []*sink.Delivery{d, want} {
			if remaining := time.Until(d.ExpiresAt); remaining != time.Hour-time.Second {
				t.Errorf("the delivery expires in %v, want 59m59s (the TTL minus the time spent "+
					"in the WAL)", remaining)
			}
		}
	}
	// Inserting a message again changes nothing, even if the message has been sent in the meantime.
	q.recordChanges(t, sink.DeliveryChange{
		Delivery: handedOff[0], State: withAttempt(handedOff[0].Record.State, message.Delivered, "sent"),
	})
	repeatedRecord := handedOff[0].Record
	repeatedRecord.State = message.State{Status: message.Accepted}
	q.hooks.takeRecordedCalls()
	if res := q.insert(t, repeatedRecord)[0]; res.Outcome != sink.InsertAlreadyStored ||
		res.State.Status != message.Delivered {
		t.Errorf("reinsert: got outcome %v and status %v", res.Outcome, res.State.Status)
	}
	if handedOff, changed, _ := q.hooks.takeRecordedCalls(); len(handedOff)+len(changed) != 0 {
		t.Errorf("the reinsert handed off %d deliveries and changed %d records, want none",
			len(handedOff), len(changed))
	}
	q.checkFindDelivery(t, repeatedRecord.ID, false)
	checkEqual(t, "ready deliveries", q.readyDeliveryIDs(t, account, "webhook:a.example:443/1"),
		deliveryIDs(handedOff[1:]))
}

// testInsertCreatesNoDeliveryForIneligibleMessages checks that the store creates no delivery for
// any of these messages:
//   - a message without a destination;
//   - a rejected message;
//   - a message that was already sent;
//   - a duplicate.
func (q *queueSuite) testInsertCreatesNoDeliveryForIneligibleMessages(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	batch := []message.Record{
		n.acceptMessage(webhookMessage(account, "a")), n.acceptMessage(webhookMessage(account, "a")),
		n.acceptMessage(webhookMessage(account, "a")), n.acceptMessage(messageWithIdempotencyKey(account, "k")),
		n.acceptMessage(messageWithIdempotencyKey(account, "k")),
	}
	for i := range batch[1:] {
		batch[i+1].Destination = "webhook:a"
		batch[i+1].Channel = message.ChannelWebhook
	}
	batch[1].State = message.State{Status: message.Rejected, FailedAt: recentTimePlusMillis(1)}
	batch[2].State = sentState("")
	q.hooks.takeRecordedCalls()
	results := q.insert(t, batch...)
	handedOff, changedRecords, _ := q.hooks.takeRecordedCalls()
	checkEqual(t, "handed off", deliveryIDs(handedOff), []message.ID{batch[3].ID})
	if results[4].Outcome != sink.InsertDuplicateKey || len(changedRecords) != len(batch) {
		t.Errorf("got outcome %v and %d changed records, want a duplicate and all records changed",
			results[4].Outcome, len(changedRecords))
	}
	for i, r := range batch {
		q.checkFindDelivery(t, r.ID, i == 3)
	}
}

// testSchedule checks that a scheduled message is deferred until its send time and then becomes
// queued.
func (q *queueSuite) testSchedule(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	r := n.acceptMessage(webhookMessage(account, "a"))
	r.Destination, r.AgeSinceAcceptance = "webhook:a", time.Minute
	r.SendAt, r.CallbackURL = r.AcceptedAt().Add(time.Minute+300*time.Millisecond), "webhook:callback"
	overdueRecord := n.acceptMessage(webhookMessage(account, "a"))
	overdueRecord.Destination, overdueRecord.AgeSinceAcceptance, overdueRecord.SendAt = "webhook:a", time.Hour,
		overdueRecord.AcceptedAt().Add(time.Minute)
	start := time.Now()
	q.hooks.takeRecordedCalls()
	results := q.insert(t, r, overdueRecord)
	if s := results[0].State; s.Status != message.Scheduled || !s.ScheduledAt.Equal(r.SendAt) ||
		results[1].State.Status != message.Queued {
		t.Fatalf("states %+v, want scheduled and queued", results)
	}
	handedOff, _, dueDelays := q.hooks.takeRecordedCalls()
	if len(dueDelays) != 1 || dueDelays[0] != 300*time.Millisecond {
		t.Errorf("due in %v, want 300 ms", dueDelays)
	}
	// The store must have handed off exactly two deliveries for immediate sending (through
	// DeliveryListener.BeginDeliveryHandoff). One is a status callback. The other is overdueRecord,
	// whose send time has passed. The scheduled message r must not be among them.
	if ids := deliveryIDs(handedOff); !slices.Contains(ids, overdueRecord.ID) || slices.Contains(ids, r.ID) ||
		len(ids) != 2 {
		t.Errorf("handed off %v", ids)
	}
	q.checkFindDelivery(t, r.ID, true)
	promotedDeliveries := q.pollUntilDeliveryReady(t, r.ID)
	if waited := time.Since(start); waited != 300*time.Millisecond {
		t.Errorf("promoted after %v, want 300 ms", waited)
	}
	if promotedDeliveries.Record.Status != message.Queued || q.get(t, account, r.ID).Status != message.Queued {
		t.Errorf("promoted with status %v, want queued", promotedDeliveries.Record.Status)
	}
	checkEqual(t, "ready deliveries", q.readyDeliveryIDs(t, account, "webhook:a"), []message.ID{r.ID, overdueRecord.ID})
	checkEqual(t, "callbacks", q.callbackStatuses(t, account, r.ID), []string{"queued", "scheduled"})
}

// testConcurrentCancelHidesNoDueDeliveries cancels a due delivery while MarkDueDeliveriesReady is
// running. The cancellation must not cause the other due deliveries to be missed. As long as any
// delivery is due, MarkDueDeliveriesReady must return 0 as the time until the next due delivery.
func (q *queueSuite) testConcurrentCancelHidesNoDueDeliveries(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	m := webhookMessage(account, "a")
	m.CallbackURL = "webhook:callback"
	var changes []sink.DeliveryChange
	for _, d := range q.enqueue(t, n, m, "webhook:a", 9) {
		if !d.Record.IsCallback {
			changes = append(changes, sink.DeliveryChange{
				Delivery: d, State: withAttempt(d.Record.State, message.Queued, "temporary_failure"),
				RetryDelay: time.Duration(len(changes)+1) * time.Millisecond,
			})
		}
	}
	q.recordChanges(t, changes...)
	time.Sleep(10 * time.Millisecond) // Wait until all the retries are due.

	promote := func() (readyCount int, nextDueIn time.Duration) {
		found, nextDueIn, err := q.queue.MarkDueDeliveriesReady(context.Background(), 5)
		if err != nil {
			t.Errorf("promote due deliveries: %v", err)
		}
		return len(found), nextDueIn
	}
	promotedCount := make(chan int, 1)
	q.hooks.runInNextTx(func() {
		go func() {
			readyCount, nextDueIn := promote()
			if nextDueIn != 0 {
				t.Errorf("promoted %d deliveries with the next due in %v, want more to be due now",
					readyCount, nextDueIn)
			}
			promotedCount <- readyCount
		}()
		// Give MarkDueDeliveriesReady time to block on this transaction.
		time.Sleep(50 * time.Millisecond)
	})
	q.recordChanges(t, sink.DeliveryChange{Delivery: changes[0].Delivery, State: changes[0].State.AsCanceled()})
	totalPromoted := <-promotedCount
	for nextDueIn := time.Duration(0); nextDueIn == 0; {
		readyCount := 0
		readyCount, nextDueIn = promote()
		totalPromoted += readyCount
	}
	if readyIDs := q.readyDeliveryIDs(t, account, "webhook:a"); len(readyIDs) != 8 || totalPromoted != 8 {
		t.Errorf("%d deliveries were promoted and %d are ready, want 8 each",
			totalPromoted, len(readyIDs))
	}
}

// pollUntilDeliveryReady calls MarkDueDeliveriesReady, sleeping between calls, until the delivery
// with the given ID is ready.
func (q *queueSuite) pollUntilDeliveryReady(t testingT, id message.ID) *sink.Delivery {
	t.Helper()
	for deadline := time.Now().Add(waitTimeout); time.Now().Before(deadline); {
		ready, next, err := q.queue.MarkDueDeliveriesReady(context.Background(), 100)
		if err != nil {
			t.Fatalf("promote due deliveries: %v", err)
		}
		for _, d := range ready {
			if d.Record.ID == id {
				return d
			}
		}
		if next < 0 {
			t.Fatalf("no deferred deliveries are left")
		}
		time.Sleep(next)
	}
	t.Fatalf("timed out waiting for %s to become due", id)
	return nil
}

// callbackStatuses returns the statuses reported by a message's callbacks, sorted alphabetically.
func (q *queueSuite) callbackStatuses(t testingT, account string, id message.ID) (statuses []string) {
	t.Helper()
	callbacks, _, err := q.queue.ReadSubqueues(context.Background(),
		[]sink.SubqueueCursor{{Subqueue: q.deliverySubqueueFor(account, "webhook:callback"), Limit: 1000}}, math.MaxInt)
	if err != nil {
		t.Fatalf("read: %v", err)
	}
	for _, d := range callbacks {
		var messageID, status string
		fmt.Sscan(d.Record.Body, &messageID, &status)
		if messageID == id.String() {
			statuses = append(statuses, status)
		}
	}
	slices.Sort(statuses)
	return statuses
}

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
	suite
	queue sink.Queue
	spoil func(*message.State)
}

// QueueSuite holds a store to what sink.Queue promises. open returns a new, empty store
// with these hooks that does not run yet. spoil, if not nil, puts a text of others into a
// state that the store refuses.
//
// The suite runs in a simulation, whose t is passed to open.
func QueueSuite(
	t *testing.T, open func(*testing.T, sink.Hooks) QueueStore, spoil func(*message.State),
) {
	sim.Run(t, func(t *testing.T) {
		heard := &Heard{}
		store := open(t, heard.Hooks())
		q := &queueSuite{suite: suite{store: store, heard: heard}, queue: store, spoil: spoil}
		Start(t, store)
		heard.take()
		runCases(t, []suiteCase{
			{"insert delivers", q.testInsertDelivers}, {"nothing to send", q.testNothingToSend}, {"flows", q.testFlows},
			{"first tries", q.testFirstTries},
			{"schedule", q.testSchedule}, {"wake during a change", q.testWakeDuringChange}, {"retry", q.testRetry}, {"expired", q.testExpired},
			{"waiting", q.testWaiting}, {"record", q.testRecord}, {"move", q.testMove},
			{"record again", q.testRecordAgain}, {"record refused", q.testRecordRefused}, {"reports end deliveries", q.testReportsEnd},
			{"early reports", q.testEarly}, {"given back", q.testGivenBack}, {"callbacks", q.testCallbacks}, {"callbacks have no number", q.testUnnumbered},
			{"events", q.testEvents}, {"events without deliveries", q.testNoDeliveries}, {"events at once", q.testEventsAtOnce},
			{"backlog", q.testBacklog}, {"suppressions", q.testSuppressions}, {"full suppression list", q.testFullList}, {"model", q.testQueueModel},
		})
	})
}

// send accepts and inserts messages to a destination, and returns their deliveries as they
// were offered.
func (q *queueSuite) send(
	t tb, n *node, m message.Message, destination string, count int,
) []*sink.Delivery {
	t.Helper()
	q.heard.take()
	batch := make([]message.Record, count)
	for i := range batch {
		batch[i] = n.accept(m)
		batch[i].Destination, batch[i].Age = destination, time.Second
	}
	q.insert(t, batch...)
	offered, _, _ := q.heard.take()
	return offered
}

// flow is that of an account's messages of normal priority to a destination, as long as none was
// tried.
func (q *queueSuite) flow(account, destination string) sink.Flow {
	return sink.Flow{Queue: q.queue.Ownership().Queues[0], Priority: message.Normal, Account: account, Destination: destination}
}

// waiting returns the ids that are ready, whether they were tried before or not.
func (q *queueSuite) waiting(t tb, account, destination string) []message.ID {
	t.Helper()
	fresh := q.flow(account, destination)
	tried := fresh
	tried.IsRetry = true
	found, err := q.queue.ReadFlows(context.Background(), []sink.Cursor{{Flow: fresh, Limit: 1000}, {Flow: tried, Limit: 1000}})
	if err != nil {
		t.Fatalf("read: %v", err)
	}
	ids := idsOf(found)
	slices.SortFunc(ids, message.ID.Compare)
	return ids
}

// testFirstTries: what was tried before is a flow of its own, also after a wait.
func (q *queueSuite) testFirstTries(t *testing.T) {
	n, account := q.node(), q.account()
	all := q.send(t, n, letter(account, "a"), "email/a", 4)
	q.record(t, sink.Change{Delivery: all[1], State: attempted(all[1].Record.State, message.Queued, "temporary_failure")},
		sink.Change{Delivery: all[2], State: attempted(all[2].Record.State, message.Queued, "temporary_failure"), RetryDelay: time.Millisecond})
	time.Sleep(time.Millisecond)
	if _, _, err := q.queue.PromoteDue(context.Background(), 100); err != nil {
		t.Fatalf("wake: %v", err)
	}
	flows, heads := q.scan(t, q.flow(account, ""), 2, 10)
	fresh := q.flow(account, "email/a")
	tried := fresh
	tried.IsRetry = true
	equal(t, "flows", flows, []sink.Flow{fresh, tried})
	want := []message.ID{all[0].Record.ID, all[3].Record.ID, all[1].Record.ID, all[2].Record.ID}
	equal(t, "first tries, then the others", idsOf(heads), want)
	for _, d := range heads {
		if d.Flow() != fresh && d.Flow() != tried {
			t.Errorf("a delivery says that its flow is %+v", d.Flow())
		}
	}
}

func idsOf(all []*sink.Delivery) (ids []message.ID) {
	for _, d := range all {
		ids = append(ids, d.Record.ID)
	}
	return ids
}

// record records changes that must not fail.
func (q *queueSuite) record(t tb, changes ...sink.Change) {
	t.Helper()
	if err := q.queue.RecordChanges(context.Background(), changes); err != nil {
		t.Fatalf("record: %v", err)
	}
}

// find returns a delivery that must be there, or nil if none may be.
func (q *queueSuite) find(t tb, id message.ID, there bool) *sink.Delivery {
	t.Helper()
	d, node, err := q.queue.FindDelivery(context.Background(), id)
	if (err == nil) != there || err == nil && node == 0 {
		t.Fatalf("find %s: node %d, error %v, want it there: %v", id, node, err, there)
	}
	return d
}

// testInsertDelivers: what has a destination is offered at once, and found by flow, with
// its whole message and the rest of its life.
func (q *queueSuite) testInsertDelivers(t *testing.T) {
	n, account := q.node(), q.account()
	m := letter(account, "a.example")
	m.TTL, m.Metadata, m.Subject = time.Hour, []message.MetadataPair{{Key: "k", Value: "v"}}, "subject"
	offered := q.send(t, n, m, "webhook:a.example:443/1", 3)
	if len(offered) != 3 {
		t.Fatalf("%d deliveries offered, want 3", len(offered))
	}
	found, err := q.queue.ReadFlows(context.Background(), []sink.Cursor{{Flow: q.flow(account, "webhook:a.example:443/1"), Limit: 10}})
	if err != nil || len(found) != 3 {
		t.Fatalf("read: %d deliveries, error %v", len(found), err)
	}
	for i, d := range append(found, q.find(t, offered[0].Record.ID, true)) {
		want := offered[i%3]
		got := d.Record
		got.Age = want.Record.Age
		equal(t, "record", got, want.Record)
		equal(t, "record in the store", q.get(t, account, got.ID).State, got.State)
		if got.Status != message.Queued || d.Queue != q.queue.Ownership().Queues[0] {
			t.Errorf("delivery in queue %d with status %v", d.Queue, got.Status)
		}
		for _, d := range []*sink.Delivery{d, want} {
			if left := time.Until(d.ExpiresAt); left != time.Hour-time.Second {
				t.Errorf("expires in %v, want an hour but for the second that it was in the log", left)
			}
		}
	}
	// A repeat changes nothing, also when the message has been sent.
	q.record(t, sink.Change{Delivery: offered[0], State: attempted(offered[0].Record.State, message.Delivered, "sent")})
	repeat := offered[0].Record
	repeat.State = message.State{Status: message.Accepted}
	q.heard.take()
	if res := q.insert(t, repeat)[0]; res.Outcome != sink.InsertExisting || res.State.Status != message.Delivered {
		t.Errorf("repeat: %v %v", res.Outcome, res.State.Status)
	}
	if offered, changed, _ := q.heard.take(); len(offered)+len(changed) != 0 {
		t.Errorf("a repeat offers %d deliveries and changes %d records", len(offered), len(changed))
	}
	q.find(t, repeat.ID, false)
	equal(t, "waiting", q.waiting(t, account, "webhook:a.example:443/1"), idsOf(offered[1:]))
}

// testNothingToSend: messages without a destination, that were rejected, sent already, or
// lost their key have no delivery.
func (q *queueSuite) testNothingToSend(t *testing.T) {
	n, account := q.node(), q.account()
	batch := []message.Record{n.accept(letter(account, "a")), n.accept(letter(account, "a")), n.accept(letter(account, "a")), n.accept(keyed(account, "k")), n.accept(keyed(account, "k"))}
	for i := range batch[1:] {
		batch[i+1].Destination = "webhook:a"
		batch[i+1].Channel = message.ChannelWebhook
	}
	batch[1].State = message.State{Status: message.Rejected, FailedAt: at(1)}
	batch[2].State = sentState("")
	q.heard.take()
	results := q.insert(t, batch...)
	offered, changed, _ := q.heard.take()
	equal(t, "offered", idsOf(offered), []message.ID{batch[3].ID})
	if results[4].Outcome != sink.InsertDuplicate || len(changed) != len(batch) {
		t.Errorf("outcome %v, %d changed, want a duplicate and all", results[4].Outcome, len(changed))
	}
	for i, r := range batch {
		q.find(t, r.ID, i == 3)
	}
}

// testSchedule: a scheduled message waits for its time, and is queued then.
func (q *queueSuite) testSchedule(t *testing.T) {
	n, account := q.node(), q.account()
	r := n.accept(letter(account, "a"))
	r.Destination, r.Age = "webhook:a", time.Minute
	r.SendAt, r.CallbackURL = r.AcceptedAt().Add(time.Minute+300*time.Millisecond), "webhook:callback"
	late := n.accept(letter(account, "a"))
	late.Destination, late.Age, late.SendAt = "webhook:a", time.Hour, late.AcceptedAt().Add(time.Minute)
	began := time.Now()
	q.heard.take()
	results := q.insert(t, r, late)
	if s := results[0].State; s.Status != message.Scheduled || !s.ScheduledAt.Equal(r.SendAt) || results[1].State.Status != message.Queued {
		t.Fatalf("states %+v, want scheduled and queued", results)
	}
	offered, _, due := q.heard.take()
	if len(due) != 1 || due[0] != 300*time.Millisecond {
		t.Errorf("due in %v, want 300 ms", due)
	}
	if ids := idsOf(offered); !slices.Contains(ids, late.ID) || slices.Contains(ids, r.ID) || len(ids) != 2 { // and a callback
		t.Errorf("offered %v", ids)
	}
	q.find(t, r.ID, true)
	woken := q.wake(t, r.ID)
	if waited := time.Since(began); waited != 300*time.Millisecond {
		t.Errorf("woken after %v, want 300 ms", waited)
	}
	if woken.Record.Status != message.Queued || q.get(t, account, r.ID).Status != message.Queued {
		t.Errorf("woken as %v", woken.Record.Status)
	}
	equal(t, "waiting", q.waiting(t, account, "webhook:a"), []message.ID{r.ID, late.ID})
	equal(t, "callbacks", q.callbacks(t, account, r.ID), []string{"queued", "scheduled"})
}

// testWakeDuringChange: a delivery is canceled while those are woken that are due. That hides none
// of the others: Wake says that more are due for as long as any is.
func (q *queueSuite) testWakeDuringChange(t *testing.T) {
	n, account := q.node(), q.account()
	m := letter(account, "a")
	m.CallbackURL = "webhook:callback"
	var changes []sink.Change
	for _, d := range q.send(t, n, m, "webhook:a", 9) {
		if !d.Record.IsCallback {
			changes = append(changes, sink.Change{Delivery: d, State: attempted(d.Record.State, message.Queued, "temporary_failure"), RetryDelay: time.Duration(len(changes)+1) * time.Millisecond})
		}
	}
	q.record(t, changes...)
	time.Sleep(10 * time.Millisecond) // until all are due

	wake := func() (ready int, next time.Duration) {
		found, next, err := q.queue.PromoteDue(context.Background(), 5)
		if err != nil {
			t.Errorf("wake: %v", err)
		}
		return len(found), next
	}
	woken := make(chan int, 1)
	q.heard.hold(func() {
		go func() {
			ready, next := wake()
			if next != 0 {
				t.Errorf("%d are ready, and the next is due in %v; want others to be due", ready, next)
			}
			woken <- ready
		}()
		time.Sleep(50 * time.Millisecond) // until it waits for this transaction
	})
	q.record(t, sink.Change{Delivery: changes[0].Delivery, State: changes[0].State.AsCanceled()})
	all := <-woken
	for next := time.Duration(0); next == 0; {
		ready := 0
		ready, next = wake()
		all += ready
	}
	if waiting := q.waiting(t, account, "webhook:a"); len(waiting) != 8 || all != 8 {
		t.Errorf("%d of 8 deliveries were woken, and %d are ready", all, len(waiting))
	}
}

// wake wakes deliveries until a certain one is ready.
func (q *queueSuite) wake(t tb, id message.ID) *sink.Delivery {
	t.Helper()
	for deadline := time.Now().Add(patience); time.Now().Before(deadline); {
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

// callbacks returns the statuses that callbacks tell of a message, in order.
func (q *queueSuite) callbacks(t tb, account string, id message.ID) (told []string) {
	t.Helper()
	found, err := q.queue.ReadFlows(context.Background(), []sink.Cursor{{Flow: q.flow(account, "webhook:callback"), Limit: 1000}})
	if err != nil {
		t.Fatalf("read: %v", err)
	}
	for _, d := range found {
		var of, status string
		fmt.Sscan(d.Record.Body, &of, &status)
		if of == id.String() {
			told = append(told, status)
		}
	}
	slices.Sort(told)
	return told
}

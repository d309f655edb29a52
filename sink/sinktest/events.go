package sinktest

import (
	"context"
	"slices"
	"sync"
	"testing"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// deliveriesOf returns the deliveries of an event as the store lists them.
func (q *queueSuite) deliveriesOf(t tb, event message.ID, limit int) []message.Record {
	t.Helper()
	page, err := q.store.List(context.Background(), message.Query{Event: event, Limit: limit})
	if err != nil {
		t.Fatalf("list deliveries: %v", err)
	}
	return page.Records
}

// testEvents: an event is stored with a delivery for each of its endpoints. These have its text,
// which is stored once, and are sent like any other message. A repeat brings no more of them.
func (q *queueSuite) testEvents(t *testing.T) {
	n, account := q.node(), q.account()
	in := n.accept(event(account, "ep_a", "ep_b", "ep_c"))
	in.Age = time.Minute
	q.heard.take()
	stored := q.insert(t, in)[0]
	checkStored(t, in, stored, sink.InsertNew, message.ID{})
	offered, changed, _ := q.heard.take()
	if len(offered) != 3 || len(changed) != 1 {
		t.Fatalf("%d offered and %d changed, want three deliveries and the event", len(offered), len(changed))
	}
	found, err := q.queue.ReadFlows(context.Background(), []sink.Cursor{{Flow: q.flow(account, "webhook"), Limit: 10}})
	if err != nil || len(found) != 3 {
		t.Fatalf("read: %d deliveries, error %v", len(found), err)
	}
	listed := q.deliveriesOf(t, in.ID, 10)
	for i, d := range slices.Concat(offered, found) {
		r := d.Record
		if r.To != []string{"ep_a", "ep_b", "ep_c"}[i%3] || r.EventID != in.ID || r.WebhookID() != in.ID || r.Type != in.Type ||
			r.Body != in.Body || !r.Parts.BodyIsJSON || r.TraceParent != in.TraceParent || r.Status != message.Queued || r.Seq != 0 {
			t.Errorf("delivery %d: %+v", i, r)
		}
		if left := time.Until(d.ExpiresAt); left != 59*time.Minute {
			t.Errorf("it expires in %v, want an hour but for the minute that the event was in the log", left)
		}
		kept := q.get(t, account, r.ID)
		equal(t, "in the store", kept.Message, r.WithoutEventContent())
		equal(t, "its state", kept.State, r.State)
		if !slices.ContainsFunc(listed, func(l message.Record) bool { return l.ID == r.ID }) {
			t.Errorf("%s is not among the deliveries of its event", r.ID)
		}
	}
	q.record(t, sink.Change{Delivery: found[0], State: attempted(found[0].Record.State, message.Delivered, "sent")},
		sink.Change{Delivery: found[1], State: attempted(found[1].Record.State, message.Queued, "temporary_failure"), RetryDelay: time.Millisecond})
	if again := q.wake(t, found[1].Record.ID); again.Record.Body != in.Body {
		t.Errorf("it is to be sent again as %+v, without the text", again.Record.Message)
	}
	if again := q.insert(t, in)[0]; again.Outcome != sink.InsertExisting || again.State.Status != message.Stored {
		t.Errorf("repeat: %v %v", again.Outcome, again.State.Status)
	}
	equal(t, "deliveries after a repeat", len(q.deliveriesOf(t, in.ID, 10)), 3)
	equal(t, "callbacks", len(q.waiting(t, account, "webhook:callback")), 0)
	q.checkCountedOnce(t, n, account)
}

// checkCountedOnce: for the audit, the usage and a list of what was submitted, the event is all
// there is.
func (q *queueSuite) checkCountedOnce(t tb, n *node, account string) {
	t.Helper()
	tally, err := q.store.CountInRange(context.Background(), n.number, 1, 10)
	if err != nil || tally != (sink.MessageCounts{Stored: 1, Final: 1}) {
		t.Errorf("tally %+v, error %v", tally, err)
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
			t.Errorf("%+v selects %d messages, error %v, want %d", c.query, len(page.Records), err, c.want)
		}
	}
}

// testNoDeliveries: an event that is canceled, rejected, a duplicate, or wanted by nobody has no
// deliveries. One that is scheduled has some that wait, and no others.
func (q *queueSuite) testNoDeliveries(t *testing.T) {
	n, account := q.node(), q.account()
	m := event(account, "ep_a", "ep_b")
	keyed := m
	keyed.IdempotencyKey = "key"
	batch := []message.Record{n.accept(m), n.accept(m), n.accept(event(account)), n.accept(keyed), n.accept(keyed), n.accept(m)}
	batch[0].State = batch[0].AsCanceled()
	batch[1].State = message.State{Status: message.Rejected, FailedAt: at(1)}
	batch[5].SendAt = batch[5].AcceptedAt().Add(time.Hour)
	q.heard.take()
	results := q.insert(t, batch...)
	equal(t, "states", []message.Status{results[2].State.Status, results[4].State.Status, results[5].State.Status},
		[]message.Status{message.Stored, message.Duplicate, message.Stored})
	for i, want := range []int{0, 0, 0, 2, 0, 2} {
		all := q.deliveriesOf(t, batch[i].ID, 10)
		if len(all) != want {
			t.Errorf("event %d has %d deliveries, want %d", i, len(all), want)
		}
		for _, d := range all {
			if scheduled := d.Status == message.Scheduled && d.ScheduledAt.Equal(batch[5].SendAt); scheduled != (i == 5) {
				t.Errorf("a delivery of event %d: %+v", i, d.State)
			}
		}
	}
	if offered, _, _ := q.heard.take(); len(offered) != 5 { // three of them callbacks
		t.Errorf("%d are offered, want 5", len(offered))
	}
}

// testEventsAtOnce: whoever brings the same events at the same time, each endpoint gets each of
// them once. Some have as many endpoints as an account may have.
func (q *queueSuite) testEventsAtOnce(t *testing.T) {
	n, account := q.node(), q.account()
	var all []message.Record
	for i := range 12 {
		endpoints := make([]string, []int{1, 3, 100, 1000}[i%4])
		for e := range endpoints {
			endpoints[e] = "ep_" + string(rune('a'+e%26)) + string(rune('a'+e/26))
		}
		all = append(all, n.accept(event(account, endpoints...)))
	}
	var nodes sync.WaitGroup
	for i := range 4 {
		nodes.Go(func() {
			if _, err := q.insertRetrying(all[2*i : 2*i+6]); err != nil {
				t.Errorf("insert: %v", err)
			}
		})
	}
	nodes.Wait()
	for _, r := range all {
		got := map[string]int{}
		for _, d := range q.deliveriesOf(t, r.ID, 1000) {
			got[d.To]++
		}
		for _, e := range r.EndpointIDs {
			if got[e] != 1 {
				t.Fatalf("%s gets an event for %d endpoints %d times", e, len(r.EndpointIDs), got[e])
			}
		}
	}
}

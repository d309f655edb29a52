package sinktest

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"forebay/appliance/test/testenv/sim"
	"forebay/sink"
	"forebay/wal/message"
)

// Retention is the retention period that RunRetentionSuite needs.
const Retention = 7 * 24 * time.Hour

// ExpiringStore is a store whose retention can be applied without waiting for days.
type ExpiringStore struct {
	QueueStore
	// DeleteExpired does what the store's maintenance would do at the given time.
	DeleteExpired func(context.Context, time.Time) error
}

// RunRetentionSuite checks that each message is deleted on time, whatever is stored next to it.
// openStore is as for RunQueueSuite, but the store must have the period Retention.
func RunRetentionSuite(t *testing.T, openStore func(*testing.T, sink.StoreHooks) ExpiringStore) {
	sim.Run(t, func(t *testing.T) {
		hooks := &HookRecorder{}
		store := openStore(t, hooks.Hooks())
		StartStore(t, store)
		q := &queueSuite{storeSuite: storeSuite{store: store, hooks: hooks}, queue: store}
		q.testRetention(t, store.DeleteExpired)
	})
}

func (q *queueSuite) testRetention(
	t *testing.T, deleteExpired func(context.Context, time.Time) error,
) {
	const day = 24 * time.Hour
	start, node := time.Now(), q.newNode()
	var batch []message.Record
	ids := map[string]message.ID{}
	accept := func(name string, m message.Message, sendAfter time.Duration) {
		m.ClientRef, m.CallbackURL, m.TTL = name, "", 0
		if sendAfter > 0 {
			m.SendAt = start.Add(sendAfter)
		}
		r := node.acceptMessage(m)
		if !m.IsEvent() {
			r.Destination = "webhook:a"
		}
		batch, ids[name] = append(batch, r), r.ID
	}
	accept("first", webhookMessage("a", "a"), 0)
	accept("reminder", webhookMessage("b", "a"), 14*day)
	accept("between", webhookMessage("a", "a"), 0)
	accept("canceled", webhookMessage("b", "a"), 30*day)
	accept("event", eventMessage("b", "ep_1", "ep_2"), 0)
	accept("finished event", eventMessage("a", "ep_1"), 0)
	accept("last", webhookMessage("b", "a"), 0)
	q.insert(t, batch...)
	ids["slow delivery"] = batch[4].EndpointDeliveries()[0].ID
	ids["fast delivery"] = batch[4].EndpointDeliveries()[1].ID
	ids["finished delivery"] = batch[5].EndpointDeliveries()[0].ID

	finish := func(status message.Status, names ...string) {
		for _, name := range names {
			d := q.checkFindDelivery(t, ids[name], true)
			state := d.Record.State
			state.Status = status
			q.recordChanges(t, sink.DeliveryChange{Delivery: d, State: state})
		}
	}
	wantAfter := func(days time.Duration, want ...string) {
		t.Helper()
		if err := deleteExpired(t.Context(), start.Add(days*day)); err != nil {
			t.Fatalf("day %d: %v", days, err)
		}
		var listed []message.Record
		for _, account := range []string{"a", "b"} {
			page, err := q.store.List(t.Context(), message.Query{Account: account, Limit: 100})
			if err != nil {
				t.Fatalf("day %d: list: %v", days, err)
			}
			listed = append(listed, page.Records...)
		}
		for name, id := range ids {
			r, err := q.store.Get(t.Context(), "", id)
			isListed := slices.ContainsFunc(listed, func(r message.Record) bool { return r.ID == id })
			if !slices.Contains(want, name) {
				if !errors.Is(err, sink.ErrNotFound) || isListed {
					t.Errorf("day %d: %q is not deleted: error %v, listed %v", days, name, err, isListed)
				}
			} else if err != nil || r.EventID.IsZero() && (r.Body == "" || !isListed) {
				t.Errorf("day %d: %q has the body %q: error %v, listed %v",
					days, name, r.Body, err, isListed)
			}
		}
		// Verification starts at the cutoff, and must find no gap.
		cutoff, err := q.store.RetentionCutoff(t.Context())
		first, firstErr := q.store.FirstSequenceSince(t.Context(), node.id, cutoff)
		if err != nil || firstErr != nil || first != 0 || !cutoff.After(batch[0].AcceptedAt()) {
			t.Errorf("day %d: verification starts at %v with number %d (%v, %v), want after the batch",
				days, cutoff, first, err, firstErr)
		}
	}
	finish(message.Delivered, "first", "between", "last", "fast delivery", "finished delivery")
	finish(message.Canceled, "canceled")
	wantAfter(9, "reminder", "event", "slow delivery", "fast delivery")
	finish(message.Delivered, "slow delivery")
	wantAfter(11, "reminder")
	finish(message.Delivered, "reminder")
	wantAfter(20, "reminder")
	wantAfter(22)
}

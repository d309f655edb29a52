package tracking

import (
	"context"
	"maps"
	"testing"
	"testing/synctest"
	"time"

	"forebay/sink/retry"
	"forebay/wal/message"
)

func TestSummaryCountsOutcomesAndKeepsTheWorst(t *testing.T) {
	var deliveries []message.Record
	for _, state := range []message.State{
		{Status: message.Delivered}, {Status: message.Queued}, {Status: message.Expired},
		{Status: message.Queued, Attempts: make([]message.Attempt, 1)},
		{Status: message.Failed}, {Status: message.Canceled}, {Status: message.Scheduled},
		new(message.Record).Tombstone().State,
	} {
		deliveries = append(deliveries, message.Record{State: state})
	}
	got := summarize(deliveries, nil, false)
	want := map[string]int{
		"failed": 2, "retrying": 1, "pending": 2, "canceled": 1, "erased": 1, "delivered": 1}
	if !maps.Equal(got.counts, want) || got.worst.Status != message.Expired {
		t.Errorf("got %v and %v, want %v and expired", got.counts, got.worst.Status, want)
	}
}

// endlessDeliveries is a store in which every event has more deliveries than a query asks for.
type endlessDeliveries struct {
	latency time.Duration
	read    int
}

func (s *endlessDeliveries) List(ctx context.Context, q message.Query) (message.Page, error) {
	s.read += q.Limit
	page := message.Page{Records: make([]message.Record, q.Limit), Next: q.Event}
	return page, retry.Sleep(ctx, s.latency)
}

func (*endlessDeliveries) FindResends(context.Context, string, ...message.Record) (message.Resends, error) {
	return nil, nil
}

func TestSummariesOfAPageHaveABoundedCost(t *testing.T) {
	events := make([]message.Record, 100)
	for i := range events {
		e := &events[i]
		e.ID, e.Type, e.Status = message.ID{byte(i + 1)}, "invoice.paid", message.Stored
	}
	for latency, want := range map[time.Duration]int{
		time.Millisecond: len(events), summariesTimeout * 2 / 7: 3,
	} {
		synctest.Test(t, func(t *testing.T) {
			store := &endlessDeliveries{latency: latency}
			got := summarizeEvents(t.Context(), store, events)
			if len(got) != want || store.read > maxSummarizedDeliveries {
				t.Errorf("got %d summaries from %d deliveries, want %d", len(got), store.read, want)
			}
			if !got[events[0].ID].isPartial {
				t.Error("the summary of some of the deliveries is not marked as partial")
			}
		})
	}
}

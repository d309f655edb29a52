package tracking

import (
	"context"
	"math/rand/v2"
	"slices"
	"testing"

	"forebay/appliance/test/testenv"
	"forebay/wal/message"
)

// pagingStore lists oldest first. It examines up to pageSize entries of the query's index.
type pagingStore struct {
	Store
	records         []message.Record
	pageSize, pages int
}

func (s *pagingStore) List(_ context.Context, q message.Query) (page message.Page, _ error) {
	s.pages++
	index := message.Query{ClientRef: q.ClientRef, Pending: q.Pending, OldestFirst: true, Cursor: q.Cursor,
		AcceptedAfter: q.AcceptedAfter, AcceptedBefore: q.AcceptedBefore}
	examined := 0
	for i := range s.records {
		r := &s.records[i]
		if !index.Matches(r) {
			continue
		}
		if q.Matches(r) {
			page.Records = append(page.Records, *r)
		}
		if examined++; examined == s.pageSize || len(page.Records) == q.Limit {
			page.Next = r.ID
			break
		}
	}
	return page, nil
}

// addEvent adds an event with a delivery for each status, and returns the IDs of the pending ones.
func (s *pagingStore) addEvent(id message.ID, ref string, statuses ...message.Status) (pending []message.ID) {
	event := message.Record{ID: id, State: message.State{Status: message.Stored}, Message: message.Message{
		Account: "a", Channel: message.ChannelWebhook, ClientRef: ref, EndpointIDs: make([]string, len(statuses))}}
	s.records = append(s.records, event)
	for i, d := range event.EndpointDeliveries() {
		if d.Status = statuses[i]; d.Status.IsPending() {
			pending = append(pending, d.ID)
		}
		s.records = append(s.records, d)
	}
	return pending
}

func (s *pagingStore) findDeliveries(t *testing.T, limit int) []message.ID {
	t.Helper()
	slices.SortFunc(s.records, func(a, b message.Record) int { return a.ID.Compare(b.ID) })
	ids, err := New(Config{Store: s}).addPendingDeliveries(t.Context(),
		message.Query{Account: "a", ClientRef: "r", OldestFirst: true, Limit: limit}, nil)
	if err != nil {
		t.Fatal(err)
	}
	return ids
}

func TestSearchFindsPendingDeliveriesOfWholeEvents(t *testing.T) {
	random := rand.New(rand.NewPCG(testenv.Seed(t), 0))
	for range 300 {
		store := &pagingStore{pageSize: 1 + random.IntN(8)}
		limit, ms, pendingShare := 1+random.IntN(100), uint64(1000), random.Float64()
		var want []message.ID
		for counter := range uint16(50) {
			ms += random.Uint64N(2)
			statuses := make([]message.Status, random.IntN(5))
			for i := range statuses {
				if statuses[i] = message.Delivered; random.Float64() < pendingShare {
					statuses[i] = message.Queued
				}
			}
			// The IDs of some deliveries wrap around, and so come before their event's.
			id := message.NewID(ms, counter, 1, message.Normal, 0xffff-random.Uint64N(8))
			ref := []string{"r", "other"}[random.IntN(2)]
			if pending := store.addEvent(id, ref, statuses...); ref == "r" && len(want) < limit {
				want = append(want, pending...)
			}
		}
		slices.SortFunc(want, message.ID.Compare)
		if got := store.findDeliveries(t, limit); !slices.Equal(got, want) {
			t.Fatalf("limit %d, pages of %d: got %v, want %v", limit, store.pageSize, got, want)
		}
	}
}

func TestSearchForDeliveriesSkipsAheadInBothLists(t *testing.T) {
	for ref, status := range map[string]message.Status{"r": message.Canceled, "other": message.Queued} {
		store := &pagingStore{pageSize: 10}
		id := func(ms uint64) message.ID { return message.NewID(ms, 0, 1, message.Normal, 0) }
		store.addEvent(id(1), "r", message.Queued)
		for ms := range uint64(1000) {
			store.addEvent(id(2+ms), ref, status)
		}
		store.addEvent(id(2000), "r", message.Queued)
		if got := store.findDeliveries(t, 100); len(got) != 2 || store.pages > 5 {
			t.Errorf("with many %s deliveries: got %d in %d pages, want 2 in at most 5", status, len(got), store.pages)
		}
	}
}

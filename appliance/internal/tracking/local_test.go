package tracking

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/sink"
	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// One account floods a slow database with queries. Queries from other accounts and from an operator
// still run immediately, and the flooding account's queries time out with ErrStoreBusy.
func TestQuerySlotsAreSharedFairly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var tracker Tracker
		tracker.SetStorePoolSize(200)
		slowQuery := func(ctx context.Context) (struct{}, error) {
			<-ctx.Done()
			return struct{}{}, context.Cause(ctx)
		}
		errs := make(chan error, 40)
		for range cap(errs) {
			go func() {
				_, err := withQuerySlot(t.Context(), &tracker, "greedy", slowQuery)
				errs <- err
			}()
		}
		synctest.Wait()
		start, succeededCount := time.Now(), 0
		for _, accountID := range []string{"good", "", "other"} {
			n, err := withQuerySlot(t.Context(), &tracker, accountID, func(context.Context) (int, error) {
				return 1, nil
			})
			succeededCount += n
			if err != nil || !time.Now().Equal(start) {
				t.Errorf("query of account %q: returned after %v with error %v, want immediate success",
					accountID, time.Since(start), err)
			}
		}
		for range cap(errs) {
			if err := <-errs; !errors.Is(err, message.ErrStoreBusy) {
				t.Errorf("slow query: got %v, want ErrStoreBusy", err)
			}
		}
		if succeededCount != 3 || time.Since(start) != queryTimeout {
			t.Errorf("%d queries succeeded and the slow ones ended after %v, want 3 and queryTimeout",
				succeededCount, time.Since(start))
		}
	})
}

// slowStore takes a second to find that it lacks a message.
type slowStore struct {
	Store
	queryCount atomic.Int32
}

func (*slowStore) Health() sink.Health { return sink.Health{Up: true} }

func (s *slowStore) GetEnvelope(context.Context, string, message.ID) (message.Record, error) {
	s.queryCount.Add(1)
	time.Sleep(time.Second)
	return message.Record{}, sink.ErrNotFound
}

type corruptWAL struct{ WAL }

func (corruptWAL) LookupMessage(message.ID) (message.Entry, error) {
	return message.Entry{}, badgerfile.ErrCorrupt
}

func TestMessageInCorruptWALIsUnavailableRatherThanUnknown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tracker := New(Config{Node: 1, Store: &slowStore{}, WAL: corruptWAL{}})
		_, err := tracker.Get(t.Context(), "", message.RandomID(time.Now(), 1, message.Normal))
		if !errors.Is(err, message.ErrUnavailable) {
			t.Errorf("got %v, want ErrUnavailable", err)
		}
	})
}

// Retries with Prefer: wait poll the store for messages that are in another node's WAL. They must
// not take the connections that the drain and the other accounts need.
func TestWaitsForOtherNodesUseQuerySlots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := &slowStore{}
		tracker := New(Config{Node: 1, Store: store})
		ctx, cancel := context.WithCancel(t.Context())
		var waits sync.WaitGroup
		for range 40 {
			id := message.RandomID(time.Now(), 2, message.Normal)
			waits.Go(func() { _, _ = tracker.WaitUntilStored(ctx, "greedy", id) })
		}
		synctest.Wait()
		if n := store.queryCount.Load(); n == 0 || n >= maxConcurrentQueries {
			t.Errorf("one account runs %d queries at once, want 1 to %d", n, maxConcurrentQueries-1)
		}
		cancel()
		waits.Wait()
	})
}

// indexedStore lists records like a store with one index by client_ref and one of pending messages.
// A page examines 1,000 entries of an index.
type indexedStore struct {
	Store
	records []message.Record // newest first
	pages   int
}

func (s *indexedStore) List(_ context.Context, q message.Query) (page message.Page, _ error) {
	s.pages++
	examined := 0
	for _, r := range s.records {
		isInIndex := q.Pending && r.Status.IsPending() || !q.Pending && r.ClientRef == q.ClientRef
		if !isInIndex || !q.Cursor.IsZero() && q.CompareIDs(r.ID, q.Cursor) <= 0 {
			continue
		}
		if q.Matches(&r) {
			page.Records = append(page.Records, r)
		}
		if examined++; examined == 1000 {
			page.Next = r.ID
			break
		}
	}
	return page, nil
}

type emptyWAL struct{ WAL }

func (emptyWAL) FindByClientRef(context.Context, string, string, message.Mode) (_, _ []message.ID, _ error) {
	return nil, nil, nil
}

func (emptyWAL) LastAcceptedID() message.ID { return message.ID{} }

func TestSearchForPendingMessagesCostsAsMuchAsSmallerIndex(t *testing.T) {
	for _, test := range []struct{ finishedWithRef, otherPending, wantPages int }{
		{20_000, 10, 2}, {10, 20_000, 1}, {1500, 20_000, 3},
	} {
		store, now := &indexedStore{}, time.Now()
		add := func(count int, ref string, status message.Status) {
			for range count {
				now = now.Add(-time.Millisecond)
				r := message.Record{ID: message.RandomID(now, 1, message.Normal)}
				r.Account, r.ClientRef, r.Status = "a", ref, status
				store.records = append(store.records, r)
			}
		}
		add(test.finishedWithRef, "r", message.Sent)
		add(test.otherPending, "other", message.Scheduled)
		add(1, "r", message.Scheduled)
		tracker := New(Config{Store: store, WAL: emptyWAL{}})
		ids, err := tracker.findPendingLocally(t.Context(), "a",
			message.Query{Account: "a", ClientRef: "r", Limit: 1000})
		if len(ids) != 1 || err != nil || store.pages != test.wantPages {
			t.Errorf("%+v: got %d messages in %d pages, error %v", test, len(ids), store.pages, err)
		}
	}
}

// slowlyCountingStore takes a second to count.
type slowlyCountingStore struct{ slowStore }

func (s *slowlyCountingStore) CountByClientRef(context.Context, message.CountQuery) (message.CountPage, error) {
	s.queryCount.Add(1)
	time.Sleep(time.Second)
	return message.CountPage{}, nil
}

func TestAccountThatPollsCountsRunsOneAtATime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := &slowlyCountingStore{}
		tracker := New(Config{Store: store})
		var counts sync.WaitGroup
		defer counts.Wait()
		for i, account := range []string{"greedy", "other"} {
			for range 20 {
				counts.Go(func() { _, _ = tracker.countStep(t.Context(), message.CountQuery{Account: account}) })
			}
			synctest.Wait()
			if got := int(store.queryCount.Load()); got != i+1 {
				t.Errorf("%d counts are running, want %d", got, i+1)
			}
		}
	})
}

// searchForOneSecond stands for a slow search of the WAL.
func searchForOneSecond() ([]message.ID, error) {
	time.Sleep(time.Second)
	return nil, nil
}

// While one account has many slow WAL searches queued, another account's search starts immediately.
func TestWALSearchSlotsAreSharedFairly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var tracker Tracker
		tracker.SetStorePoolSize(200)
		search := func(accountID string) {
			_, _ = tracker.withWALSearchSlot(t.Context(), accountID, searchForOneSecond)
		}
		var greedySearches sync.WaitGroup
		defer greedySearches.Wait()
		for range 40 {
			greedySearches.Go(func() { search("greedy") })
		}
		synctest.Wait()
		start := time.Now()
		search("good")
		if time.Since(start) != time.Second {
			t.Errorf("the search took %v, want 1s", time.Since(start))
		}
	})
}

// singleMessageWAL has the same message under every ID.
type singleMessageWAL struct {
	WAL
	payload []byte
}

func (w singleMessageWAL) LookupMessage(id message.ID) (message.Entry, error) {
	state := message.State{Status: message.Canceled}
	return message.Entry{ID: id, Payload: w.payload, EncodedState: state.AppendEncoded(nil)}, nil
}

// Any number of lookups can wait for a query slot, so they must not hold content. slowStore has no
// method that loads content.
func TestGetHoldsNoContent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := message.Message{Account: "acme", Channel: message.ChannelWebhook, Body: "content"}
		wal := singleMessageWAL{payload: m.AppendEncoded(nil)}
		tracker := New(Config{Node: 1, Store: &slowStore{}, WAL: wal})
		r, err := tracker.Get(t.Context(), "acme", message.RandomID(time.Now(), 1, message.Normal))
		if err != nil || r.Body != "" || !r.IsContentOmitted {
			t.Errorf("got %+v, error %v; want an envelope", r, err)
		}
	})
}

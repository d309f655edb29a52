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
			n, err := withQuerySlot(t.Context(), &tracker, accountID, func(context.Context) (int, error) { return 1, nil })
			succeededCount += n
			if err != nil || !time.Now().Equal(start) {
				t.Errorf("query of account %q: returned after %v with error %v, want immediate success", accountID, time.Since(start), err)
			}
		}
		for range cap(errs) {
			if err := <-errs; !errors.Is(err, message.ErrStoreBusy) {
				t.Errorf("slow query: got %v, want ErrStoreBusy", err)
			}
		}
		if succeededCount != 3 || time.Since(start) != queryTimeout {
			t.Errorf("%d queries succeeded and the slow ones ended after %v, want 3 and queryTimeout", succeededCount, time.Since(start))
		}
	})
}

// slowStore takes a second to find that it lacks a message.
type slowStore struct {
	Store
	queryCount atomic.Int32
}

func (*slowStore) Health() sink.Health { return sink.Health{Up: true} }

func (s *slowStore) Get(context.Context, string, message.ID) (message.Record, error) {
	s.queryCount.Add(1)
	time.Sleep(time.Second)
	return message.Record{}, sink.ErrNotFound
}

// Retries with Prefer: wait poll the store for messages that are in another node's WAL. They must
// not take the connections that the drain and the other accounts need.
func TestWaitsForOtherNodesUseQuerySlots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := &slowStore{}
		tracker := New(Config{Node: 1, NodesShareStore: true, Store: store})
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

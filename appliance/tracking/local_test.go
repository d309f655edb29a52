package tracking

import (
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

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

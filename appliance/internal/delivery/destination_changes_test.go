package delivery

import (
	"context"
	"errors"
	"maps"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// The re-evaluation for the account "big" takes a minute, and that for "failing" fails once.
// Neither may delay another account, and a change during a re-evaluation must not be lost.
func TestDestinationsAreReevaluatedIndependently(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var mu sync.Mutex // guards callCounts
		callCounts := map[string]int{}
		reevaluate := func(_ context.Context, account, _ string) error {
			mu.Lock()
			callCounts[account]++
			isFirstCall := callCounts[account] == 1
			mu.Unlock()
			if account == "big" {
				time.Sleep(time.Minute)
			}
			if account == "failing" && isFirstCall {
				return errors.New("the store is down")
			}
			return nil
		}
		checkCalls := func(want map[string]int) {
			t.Helper()
			synctest.Wait()
			mu.Lock()
			defer mu.Unlock()
			if !maps.Equal(callCounts, want) {
				t.Errorf("got calls %v, want %v", callCounts, want)
			}
		}
		changes := newDestinationsToReevaluate()
		go changes.run(t.Context(), reevaluate)
		for _, account := range []string{"big", "failing", "big", "big", "small"} {
			changes.add(account, "webhook:ep_a")
			synctest.Wait()
		}
		checkCalls(map[string]int{"big": 1, "failing": 1, "small": 1})
		time.Sleep(time.Hour)
		checkCalls(map[string]int{"big": 2, "failing": 2, "small": 1})
	})
}

package tracking

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"forebay/wal/message"
)

// A request that waits for its message to be stored must not poll. The request looks the message up
// once, before waiting. If OnStatusChange wakes the request, the notification includes the
// message's state. If OnDrained wakes the request, the notification has no state, and only then is
// a second lookup allowed.
func TestNotifierWakesWaiterWithoutPolling(t *testing.T) {
	t.Parallel()
	id := message.NewID(1, 1, 1, message.Normal, 1)
	storedState := message.State{Status: message.Stored}
	entries, records := []message.Entry{{ID: id}}, []*message.Record{{ID: id, State: storedState}}
	errStore := errors.New("broken")
	for name, test := range map[string]struct {
		beforeCheck, afterCheck func(*StoredNotifier) // run before and after the first check
		// The message has already left the WAL when the waiter first checks it.
		alreadyDrained bool
		err            error // the error to return when the waiter checks the message's state
		wantCheckCount int
		want           error
	}{
		"stored while waiting": {afterCheck: func(n *StoredNotifier) {
			n.OnStatusChange(records)
		}, wantCheckCount: 1},
		"stored just before, drained while waiting": {beforeCheck: func(n *StoredNotifier) {
			n.OnStatusChange(records)
		}, afterCheck: func(n *StoredNotifier) { n.OnDrained(entries) }, wantCheckCount: 2},
		"drained before waiting": {beforeCheck: func(n *StoredNotifier) {
			n.OnStatusChange(records)
			n.OnDrained(entries)
		}, alreadyDrained: true, wantCheckCount: 1},
		"never stored":           {wantCheckCount: 1, want: context.DeadlineExceeded},
		"store returns an error": {err: errStore, wantCheckCount: 1, want: errStore},
		"notifications for another message": {afterCheck: func(n *StoredNotifier) {
			n.OnDrained([]message.Entry{{}})
			n.OnStatusChange([]*message.Record{{}})
		}, wantCheckCount: 1, want: context.DeadlineExceeded},
		"stored and drained while waiting": {afterCheck: func(n *StoredNotifier) {
			n.OnStatusChange(records)
			n.OnDrained(entries)
		}, wantCheckCount: 1},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n, checkCount := NewStoredNotifier(), 0
				if test.beforeCheck != nil {
					test.beforeCheck(n)
				}
				ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
				defer cancel()
				done := make(chan error)
				go func() {
					state, err := n.waitUntilStored(ctx, id, func() (message.State, bool, error) {
						checkCount++
						return storedState, test.alreadyDrained || checkCount > 1, test.err
					})
					if err == nil && state.Status != message.Stored {
						t.Errorf("got status %v, want stored", state.Status)
					}
					done <- err
				}()
				synctest.Wait()
				if test.afterCheck != nil {
					test.afterCheck(n)
				}
				if err := <-done; !errors.Is(err, test.want) {
					t.Errorf("got %v, want %v", err, test.want)
				}
				if checkCount != test.wantCheckCount || len(n.waiters) != 0 {
					t.Errorf("got %d checks, want %d; %d waiters remain", checkCount,
						test.wantCheckCount, len(n.waiters))
				}
			})
		})
	}
}

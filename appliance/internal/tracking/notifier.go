package tracking

import (
	"context"
	"slices"
	"sync"

	"forebay/wal/message"
)

// StoredNotifier wakes requests that are waiting for their message to reach the store
// (Prefer: wait).
//
// The notifier gets two calls for each message: OnStatusChange when the store has written the
// message, and OnDrained when the message has been removed from the WAL. No wakeup is lost. If a
// request starts to wait between the two calls, OnDrained wakes it. If a request arrives after both
// calls, it finds that the message has left the WAL, and does not wait.
type StoredNotifier struct {
	mu      sync.Mutex // guards waiters
	waiters map[message.ID][]chan message.State
}

// NewStoredNotifier returns a notifier without waiters.
func NewStoredNotifier() *StoredNotifier {
	return &StoredNotifier{waiters: map[message.ID][]chan message.State{}}
}

// OnStatusChange must be called whenever the store changes the status of messages. records holds
// the changed messages. See sink.StoreListener.
func (n *StoredNotifier) OnStatusChange(records []*message.Record) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for i := 0; i < len(records) && len(n.waiters) > 0; i++ {
		n.notifyLocked(records[i].ID, records[i].State)
	}
}

// OnDrained must be called with the entries that have been moved from the WAL to the store.
func (n *StoredNotifier) OnDrained(entries []message.Entry) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for i := 0; i < len(entries) && len(n.waiters) > 0; i++ {
		n.notifyLocked(entries[i].ID, message.State{})
	}
}

func (n *StoredNotifier) notifyLocked(id message.ID, state message.State) {
	for _, c := range n.waiters[id] {
		select {
		case c <- state:
		default: // the waiter already has a notification
		}
	}
}

// waitUntilStored blocks until the message is in the store, and returns the message's state. It
// calls the function check once at the start, and again after each OnDrained notification. Once the
// message has left the WAL, check must return the message's state and true.
func (n *StoredNotifier) waitUntilStored(
	ctx context.Context, id message.ID, check func() (state message.State, stored bool, err error),
) (message.State, error) {
	waiter := make(chan message.State, 1)
	n.mu.Lock()
	n.waiters[id] = append(n.waiters[id], waiter)
	n.mu.Unlock()
	defer n.removeWaiter(id, waiter)
	for {
		if state, stored, err := check(); stored || err != nil {
			return state, err
		}
		select {
		case state := <-waiter:
			if state.Status != 0 {
				return state, nil
			}
		case <-ctx.Done():
			return message.State{}, context.Cause(ctx)
		}
	}
}

func (n *StoredNotifier) removeWaiter(id message.ID, waiter chan message.State) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.waiters[id] = slices.DeleteFunc(n.waiters[id], func(c chan message.State) bool {
		return c == waiter
	})
	if len(n.waiters[id]) == 0 {
		delete(n.waiters, id)
	}
}

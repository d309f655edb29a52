package tracking

import (
	"context"
	"slices"
	"sync"

	"forebay/wal/message"
)

// notifier wakes requests that wait until their message is stored (Prefer: wait). It hears of that
// twice: from the store, with the new state, and then from the drain, when the log has dropped the
// message. A request that begins to wait between the two hears the second. One that begins later
// finds that the message is no longer in the log.
type notifier struct {
	mu      sync.Mutex // guards what follows
	waiting map[message.ID][]chan message.State
}

func newNotifier() *notifier { return &notifier{waiting: map[message.ID][]chan message.State{}} }

// Changed must be called with the records that the store has changed: see sink.Hooks.
func (n *notifier) Changed(records []message.Record) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for i := 0; i < len(records) && len(n.waiting) > 0; i++ {
		n.tellLocked(records[i].ID, records[i].State)
	}
}

// Left must be called with the entries that the log has dropped because they are stored.
func (n *notifier) Left(entries []message.Entry) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for i := 0; i < len(entries) && len(n.waiting) > 0; i++ {
		n.tellLocked(entries[i].ID, message.State{})
	}
}

func (n *notifier) tellLocked(id message.ID, state message.State) {
	for _, c := range n.waiting[id] {
		select {
		case c <- state:
		default: // it was woken already
		}
	}
}

// wait returns the message's state once it is stored. look returns the state if the log does not
// have the message any more.
func (n *notifier) wait(
	ctx context.Context, id message.ID, look func() (state message.State, stored bool, err error),
) (message.State, error) {
	told := make(chan message.State, 1)
	n.mu.Lock()
	n.waiting[id] = append(n.waiting[id], told)
	n.mu.Unlock()
	defer n.forget(id, told)
	for {
		if state, stored, err := look(); stored || err != nil {
			return state, err
		}
		select {
		case state := <-told:
			if state.Status != 0 {
				return state, nil
			}
		case <-ctx.Done():
			return message.State{}, context.Cause(ctx)
		}
	}
}

func (n *notifier) forget(id message.ID, told chan message.State) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.waiting[id] = slices.DeleteFunc(n.waiting[id], func(c chan message.State) bool {
		return c == told
	})
	if len(n.waiting[id]) == 0 {
		delete(n.waiting, id)
	}
}

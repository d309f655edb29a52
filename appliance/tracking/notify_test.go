package tracking

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"forebay/wal/message"
)

// TestWaitIsTold: who waits for the store looks once, and again only when there is
// something to see.
func TestWaitIsTold(t *testing.T) {
	t.Parallel()
	id := message.NewID(1, 1, 1, message.Normal, 1)
	stored := message.State{Status: message.Stored}
	entries, records := []message.Entry{{ID: id}}, []message.Record{{ID: id, State: stored}}
	broken := errors.New("broken")
	for name, test := range map[string]struct {
		before, after func(*notifier) // the message is looked for
		gone          bool            // the log has let go of it by then
		err           error           // of looking for it
		looks         int
		want          error
	}{
		"the store has it":             {after: func(n *notifier) { n.OnStatusChange(records) }, looks: 1},
		"the store had it just now":    {before: func(n *notifier) { n.OnStatusChange(records) }, after: func(n *notifier) { n.OnDrained(entries) }, looks: 2},
		"the log has let go of it":     {before: func(n *notifier) { n.OnStatusChange(records); n.OnDrained(entries) }, gone: true, looks: 1},
		"never":                        {looks: 1, want: context.DeadlineExceeded},
		"the store does not answer":    {err: broken, looks: 1, want: broken},
		"another message is told of":   {after: func(n *notifier) { n.OnDrained([]message.Entry{{}}); n.OnStatusChange(make([]message.Record, 1)) }, looks: 1, want: context.DeadlineExceeded},
		"both are told one by another": {after: func(n *notifier) { n.OnStatusChange(records); n.OnDrained(entries) }, looks: 1},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n, looks := newNotifier(), 0
				if test.before != nil {
					test.before(n)
				}
				ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
				defer cancel()
				ended := make(chan error)
				go func() {
					state, err := n.wait(ctx, id, func() (message.State, bool, error) {
						looks++
						return stored, test.gone || looks > 1, test.err
					})
					if err == nil && state.Status != message.Stored {
						t.Errorf("got %v", state.Status)
					}
					ended <- err
				}()
				synctest.Wait()
				if test.after != nil {
					test.after(n)
				}
				if err := <-ended; !errors.Is(err, test.want) {
					t.Errorf("got %v, want %v", err, test.want)
				}
				if looks != test.looks || len(n.waiters) != 0 {
					t.Errorf("looked %d times, want %d; %d are still waiting", looks, test.looks, len(n.waiters))
				}
			})
		})
	}
}

package dispatch_test

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/wal/message"
)

// TestAccountsTakeTurnsAtAStoppedSender: on a quiet sender, nothing shows that a 403 is about one
// text, and so it stops the sender. Accounts with such texts must not keep it stopped, however many
// they have and however urgent these are. That also holds if the service has refused everybody for
// a while.
func TestAccountsTakeTurnsAtAStoppedSender(t *testing.T) {
	for _, x := range []struct {
		name     string
		troubled int // accounts
		refusals int // of the healthy account's message, before the service takes it
		calls    int // at most, from the stop until that has arrived
	}{
		{"one account", 1, 0, 1},
		{"three accounts", 3, 0, 3},
		{"after an outage", 1, 2, 5},
	} {
		t.Run(x.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var mu sync.Mutex
				var called []string
				refusals := x.refusals
				r := &receiver{answer: func(_ context.Context, d *sink.Delivery) error {
					mu.Lock()
					defer mu.Unlock()
					if d.Record.Account == "healthy" && refusals == 0 {
						called = append(called, "arrived")
						return nil
					}
					if d.Record.Account == "healthy" {
						refusals--
					}
					called = append(called, d.Record.Account)
					return said(sink.OutcomeChannelStopped, "403")
				}}
				v := newTable().process(1, 7)
				w := run(t, v, dispatch.Config{Settings: mails(r)})
				defer w.stop()
				v.insert(true, mailTo("troubled0", "first.example", 0))
				time.Sleep(time.Second) // the sender has stopped
				for i := range 60 {
					odd := mailTo(fmt.Sprint("troubled", i%x.troubled), fmt.Sprint(i, ".example"), i)
					odd.Priority = message.Critical
					v.insert(true, odd)
				}
				v.insert(true, mailTo("healthy", "healthy.example", 0))
				time.Sleep(time.Hour)
				mu.Lock()
				defer mu.Unlock()
				if at := slices.Index(called, "arrived"); at < 1 || at > x.calls {
					t.Errorf("want the healthy message among the first %d tries; called were %v",
						x.calls, called[:min(len(called), 20)])
				}
			})
		})
	}
}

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

// TestAccountsTakeTurnsProbingStoppedProvider checks that a channel resumes even if some accounts'
// messages always get a 401 response. The number and priority of those messages must not matter.
// The channel must also resume after a period in which the provider rejected the messages of all
// accounts.
//
// The first 401 stops the channel in this test. There is too little traffic for the dispatcher to
// tell that the 401 concerns only one message.
func TestAccountsTakeTurnsProbingStoppedProvider(t *testing.T) {
	for _, tc := range []struct {
		name                 string
		rejectedAccountCount int // accounts whose messages get 401
		rejections           int // how often the healthy account's message is rejected before it is accepted
		maxProbes            int // the healthy account's message must be accepted within this many probes
	}{
		{"one account", 1, 0, 1},
		{"three accounts", 3, 0, 3},
		{"after an outage", 1, 2, 5},
	} {
		t.Run(tc.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var mu sync.Mutex
				var requests []string
				rejections := tc.rejections
				channel := &fakeChannel{handler: func(_ context.Context, d *sink.Delivery) error {
					mu.Lock()
					defer mu.Unlock()
					if d.Record.Account == "healthy" && rejections == 0 {
						requests = append(requests, "arrived")
						return nil
					}
					if d.Record.Account == "healthy" {
						rejections--
					}
					requests = append(requests, d.Record.Account)
					return responseError(sink.OutcomeChannelStopped, "401")
				}}
				queue := newFakeStore().queueForNewProcess(1, 7)
				h := startDispatcher(t, queue, dispatch.Config{Settings: emailSettings(channel)})
				defer h.stop()
				queue.insert(true, newEmail("troubled0", "first.example", 0))
				time.Sleep(time.Second) // wait until the response to this message has stopped the channel
				for i := range 60 {
					badMessage := newEmail(fmt.Sprint("troubled", i%tc.rejectedAccountCount),
						fmt.Sprint(i, ".example"), i)
					badMessage.Priority = message.Critical
					queue.insert(true, badMessage)
				}
				queue.insert(true, newEmail("healthy", "healthy.example", 0))
				time.Sleep(time.Hour)
				mu.Lock()
				defer mu.Unlock()
				if index := slices.Index(requests, "arrived"); index < 1 || index > tc.maxProbes {
					t.Errorf("want the healthy message accepted within the first %d probes; got requests %v",
						tc.maxProbes, requests[:min(len(requests), 20)])
				}
			})
		})
	}
}

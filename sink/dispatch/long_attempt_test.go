package dispatch_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/sink/retry"
)

// respondAfter simulates an SMTP relay that receives the whole message, waits for the given delay,
// and then responds.
func respondAfter(delay time.Duration) func(context.Context, *sink.Delivery) error {
	return func(ctx context.Context, _ *sink.Delivery) error {
		if retry.Sleep(ctx, delay) == nil {
			return nil
		}
		return sink.Classification{
			Outcome: sink.OutcomeUnknown, BreakerResult: breaker.OutcomeFailure, Code: "code",
		}.ToErrorWithoutResponse(ctx.Err())
	}
}

// TestSlowRelayGetsEachMessageOnce uses an SMTP relay that takes minutes to acknowledge each email.
// While attempts are waiting for the relay, the dispatcher must keep sending other emails. If
// MaxConcurrency is set, it limits the number of concurrent attempts.
func TestSlowRelayGetsEachMessageOnce(t *testing.T) {
	for maxConcurrency, want := range map[int]int{0: 12, 2: 2} {
		synctest.Test(t, func(t *testing.T) {
			channel := &fakeChannel{handler: respondAfter(8 * time.Minute)}
			settings := emailSettings(channel)
			settings.Channels["email"] = dispatch.ChannelSettings{
				Channel: channel, AttemptTimeout: time.Hour, MaxConcurrency: maxConcurrency,
			}
			queue := newFakeStore().queueForNewProcess(1, 7)
			h := startDispatcher(t, queue, dispatch.Config{Settings: settings})
			defer h.stop()
			for n := range 12 {
				queue.insert(true, newEmail("a", "x.test", n))
			}
			time.Sleep(7 * time.Minute)
			channel.mu.Lock()
			maxInFlight := channel.maxInFlight
			channel.mu.Unlock()
			if maxInFlight != want {
				t.Errorf("%d concurrent requests after 7 minutes with MaxConcurrency %d, want %d",
					maxInFlight, maxConcurrency, want)
			}
			time.Sleep(time.Hour)
			if arrivedCount, duplicateCount := channel.countAcceptedAndDuplicated(); arrivedCount != 12 ||
				duplicateCount != 0 {
				t.Errorf("%d of 12 emails arrived, %d more than once; want 12 and 0", arrivedCount, duplicateCount)
			}
		})
	}
}

// Canceling an attempt does not unsend its email. An attempt therefore outlasts a database outage,
// in which the lease expires.
func TestLongAttemptOutlastsLease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		channel := &fakeChannel{handler: respondAfter(8 * time.Minute)}
		settings := emailSettings(channel)
		settings.Channels["email"] = dispatch.ChannelSettings{Channel: channel, AttemptTimeout: time.Hour}
		queue := newFakeStore().queueForNewProcess(1, 7)
		h := startDispatcher(t, queue, dispatch.Config{Settings: settings})
		defer h.stop()
		queue.updateOwnership(func(o *sink.QueueOwnership) { o.LeaseExpiry = time.Now().Add(time.Second) })
		queue.insert(true, newEmail("a", "x.test", 0))
		time.Sleep(9 * time.Minute)
		if arrivedCount, _ := channel.countAcceptedAndDuplicated(); arrivedCount != 1 {
			t.Error("the relay's response was not awaited")
		}
	})
}

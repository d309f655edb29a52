package dispatch_test

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/sink"
	"forebay/sink/anomaly"
	"forebay/sink/dispatch"
	"forebay/sink/retry"
)

// queueWithEmptyBatchReads returns no results for any read that asks for more than one delivery.
// The dispatcher fills its cache with such reads, so ready deliveries never reach the cache. The
// watchdog still finds those deliveries, because its reads ask for only one.
type queueWithEmptyBatchReads struct{ *fakeQueue }

func (q queueWithEmptyBatchReads) ReadSubqueues(
	ctx context.Context, cursors []sink.SubqueueCursor, maxBytes int,
) ([]*sink.Delivery, bool, error) {
	for _, c := range cursors {
		if c.Limit > 1 {
			return nil, false, nil
		}
	}
	return q.fakeQueue.ReadSubqueues(ctx, cursors, maxBytes)
}

// TestWatchdogReportsOnlyOverdueMessages checks that the watchdog reports a message that remains
// unsent although nothing blocks it. The watchdog must ignore messages that are only waiting their
// turn in a backlog.
func TestWatchdogReportsOnlyOverdueMessages(t *testing.T) {
	testenv.SkipIfShort(t)
	awaitOverdue := func(t *testing.T, h *harness, timeout time.Duration) (overdue []sink.StuckMessage) {
		for range int(timeout / time.Second) {
			time.Sleep(time.Second)
			if overdue = h.OverdueMessages(); len(overdue) > 0 {
				return overdue
			}
		}
		return nil
	}
	slowChannel := func(d time.Duration) *fakeChannel {
		return &fakeChannel{handler: func(ctx context.Context, _ *sink.Delivery) error { return retry.Sleep(ctx, d) }}
	}
	t.Run("missing from the cache", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			queue := newFakeStore().queueForNewProcess(1, 1)
			// Insert before startup, so that the first scan of the store finds the message.
			queue.insert(false, newWebhook("a", "x", 1))
			h := startDispatcherWithWrappedQueue(t, queue, queueWithEmptyBatchReads{queue},
				dispatch.Config{Settings: webhookSettings(&fakeChannel{})})
			defer h.stop()
			h.anomalies.AllowAnomalies(anomaly.StuckDeliveryCheck)
			start := time.Now()
			overdue := awaitOverdue(t, h, 2*time.Minute)
			if len(overdue) != 1 || overdue[0].ID.IsZero() || overdue[0].Since.Sub(start) > 20*time.Second {
				t.Errorf("got %+v, want the message", overdue)
			}
			time.Sleep(time.Minute)
			if lines := h.anomalies.Anomalies(anomaly.StuckDeliveryCheck); len(lines) != 1 {
				t.Errorf("the watchdog logged %q, want one line for the message", lines)
			}
		})
	})
	t.Run("unreadable store", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			queue := newFakeStore().queueForNewProcess(1, 1)
			h := startDispatcher(t, queue, dispatch.Config{Settings: webhookSettings(&fakeChannel{})})
			defer h.stop()
			queue.setDown(true)
			if overdue := awaitOverdue(t, h, 2*time.Minute); len(overdue) != 1 ||
				!strings.Contains(overdue[0].Cause, "no route") {
				t.Errorf("got %+v, want the store's error", overdue)
			}
		})
	})
	// To keep the test fast, divide both the backlog and the dispatcher's limits by this factor.
	// Soak runs use the full size.
	scaleDivisor := testenv.IterationCount(8, 1)
	for name, backlog := range map[string]struct {
		*fakeChannel
		accounts, endpoints, messagesPerEndpoint, scaleDivisor int
	}{
		"large backlog": {slowChannel(900 * time.Millisecond), 10, 10, 1000 / scaleDivisor,
			scaleDivisor},
		"many endpoints": {slowChannel(500 * time.Millisecond), 3, 5000 / scaleDivisor, 2,
			scaleDivisor},
		"endpoint at its concurrency limit": {slowChannel(20 * time.Second), 1, 1, 50, 1},
		"slow requests":                     {slowChannel(29 * time.Second), 20, 100, 3, 1},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				queue := newFakeStore().queueForNewProcess(1, 1)
				settings := withDefaults(webhookSettings(backlog.fakeChannel))
				settings.Slots = 400 / backlog.scaleDivisor // too few to finish before the watchdog acts
				settings.CacheBytes /= backlog.scaleDivisor
				h := startDispatcher(t, queue, dispatch.Config{Settings: settings})
				defer h.stop()
				for a := range backlog.accounts {
					for e := range backlog.endpoints {
						queue.insert(true,
							newWebhooks(string(rune('a'+a)), string(rune('0'+e)), backlog.messagesPerEndpoint)...)
					}
				}
				if overdue := awaitOverdue(t, h, 5*time.Minute); overdue != nil {
					t.Errorf("%d of %d are left, and %+v are overdue",
						queue.pendingCount(), backlog.accounts*backlog.endpoints*backlog.messagesPerEndpoint, overdue)
				}
			})
		})
	}
}

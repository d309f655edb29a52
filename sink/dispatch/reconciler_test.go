package dispatch_test

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"forebay/sink"
	"forebay/sink/anomaly"
	"forebay/sink/dispatch"
	"forebay/wal/message"
)

// slowCommitQueue is a queue whose RecordChanges commits immediately but returns only three seconds
// later.
type slowCommitQueue struct{ *fakeQueue }

func (q slowCommitQueue) RecordChanges(ctx context.Context, changes []sink.DeliveryChange) error {
	defer time.Sleep(3 * time.Second)
	return q.fakeQueue.RecordChanges(ctx, changes)
}

// TestDeliveryInsertedWithoutNotificationIsSentAndLoggedAsAnomaly inserts a delivery without
// notifying the dispatcher. A periodic check must find the delivery, send it and report an anomaly.
// If the notification is merely late, or is missing for a known reason, the check must not report
// an anomaly.
func TestDeliveryInsertedWithoutNotificationIsSentAndLoggedAsAnomaly(t *testing.T) {
	newScheduledRecord := func() message.Record {
		record := newWebhook("a", "x", 0)
		record.SendAt = time.Now().Add(time.Second)
		return record
	}
	for name, c := range map[string]struct {
		injectFault      func(h *harness, queue *fakeQueue)
		wantAnomalyCheck string // name of the anomaly check that must fire; empty if none may fire
	}{
		"never handed off": {wantAnomalyCheck: anomaly.MissedReadyDeliveryCheck,
			injectFault: func(_ *harness, queue *fakeQueue) {
				queue.insert(false, newWebhook("a", "x", 0))
			}},
		"due time never announced": {wantAnomalyCheck: anomaly.MissedDueDeliveryCheck,
			injectFault: func(h *harness, queue *fakeQueue) {
				h.anomalies.AllowAnomalies(anomaly.MissedDueDeliveryCheck)
				// Put the poll out of step with the scan. If both find the delivery in the same instant,
				// the reconciler cannot tell which notification was missing, and reports nothing.
				h.OnDeliveriesDue(0)
				synctest.Wait()
				queue.hooks.Due = nil
				queue.hooks.Handoff = nil
				queue.insert(true, newScheduledRecord())
			}},
		"handed off a minute late": {injectFault: func(h *harness, queue *fakeQueue) {
			queue.hooks.Handoff = func() func([]*sink.Delivery) {
				finishHandoff := h.BeginDeliveryHandoff()
				return func(deliveries []*sink.Delivery) {
					time.Sleep(time.Minute)
					finishHandoff(deliveries)
				}
			}
			queue.insert(true, newWebhook("a", "x", 0))
		}},
		"due time announced just after the poll": {injectFault: func(h *harness, queue *fakeQueue) {
			queue.hooks.Handoff = nil
			queue.hooks.Due = func(delay time.Duration) {
				time.Sleep(21 * time.Second)
				h.OnDeliveriesDue(delay)
			}
			queue.insert(true, newScheduledRecord())
		}},
		"commit response lost": {injectFault: func(h *harness, queue *fakeQueue) {
			h.BeginDeliveryHandoff()(nil)
			queue.insert(false, newWebhook("a", "x", 0))
		}},
		"store was down": {injectFault: func(_ *harness, queue *fakeQueue) {
			queue.setDown(true)
			time.Sleep(time.Minute)
			queue.insert(false, newWebhook("a", "x", 0))
			queue.setDown(false)
		}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				queue, channel := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}
				h := startDispatcher(t, queue, dispatch.Config{Settings: webhookSettings(channel)})
				defer h.stop()
				// Wait until the dispatcher's startup scans are over before injecting the fault,
				// because those scans never report anomalies.
				time.Sleep(40 * time.Second)
				c.injectFault(h, queue)
				time.Sleep(2 * time.Minute)
				if arrivedCount, duplicateCount := channel.countAcceptedAndDuplicated(); arrivedCount != 1 ||
					duplicateCount != 0 {
					t.Errorf("%d arrived, %d repeatedly; want 1 and 0", arrivedCount, duplicateCount)
				}
				for _, check := range []string{anomaly.MissedReadyDeliveryCheck, anomaly.MissedDueDeliveryCheck} {
					lines := h.anomalies.Anomalies(check)
					if check != c.wantAnomalyCheck && len(lines) > 0 {
						t.Errorf("check %s reported %q, want no anomaly", check, lines)
					}
					if check == c.wantAnomalyCheck &&
						(len(lines) != 1 || !strings.Contains(lines[0], " id=")) {
						t.Errorf("check %s reported %q, want one anomaly with the message ID",
							check, lines)
					}
				}
			})
		})
	}
}

// TestRetryThatBecomesDueDuringSlowCommitIsSentPromptly covers a retry that becomes due while the
// RecordChanges call that scheduled it is still in progress. The retry must be sent promptly,
// without waiting for the next periodic scan of the store.
func TestRetryThatBecomesDueDuringSlowCommitIsSentPromptly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, channel := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}
		channel.setHandler(func(_ context.Context, d *sink.Delivery) error {
			if d.Attempt == 1 {
				return errorWithOutcome(sink.OutcomeTemporaryFailure)
			}
			return nil
		})
		h := startDispatcherWithWrappedQueue(t, queue, slowCommitQueue{queue},
			dispatch.Config{Settings: webhookSettings(channel)})
		defer h.stop()
		time.Sleep(time.Second)
		queue.insert(true, newWebhook("a", "x", 0))
		h.OnDeliveriesDue(2 * time.Second) // trigger a poll for due deliveries while RecordChanges is still blocked
		time.Sleep(10 * time.Second)
		if arrivedCount, _ := channel.countAcceptedAndDuplicated(); arrivedCount != 1 {
			t.Error("the message was not retried")
		}
	})
}

// TestEachBreakerProbeUsesDifferentMessage checks that each probe (a circuit breaker's trial
// request) uses a different message while the retry budget is exhausted. Suppose that every probe
// used the first message, and the endpoint always rejected that message. The other messages would
// then stay blocked even after the endpoint had recovered.
func TestEachBreakerProbeUsesDifferentMessage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, channel := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}
		recoversAt := time.Now().Add(time.Minute)
		channel.setHandler(func(_ context.Context, d *sink.Delivery) error {
			if time.Now().Before(recoversAt) || d.Record.Body == "a x 0" {
				classification := sink.Classification{Outcome: sink.OutcomeTemporaryFailure, Code: "busy"}
				return classification.ToError("503", 0, nil)
			}
			return nil
		})
		h := startDispatcher(t, queue, dispatch.Config{Settings: webhookSettings(channel)})
		defer h.stop()
		queue.insert(true, newWebhooks("a", "x", 8)...)
		time.Sleep(3 * time.Minute)
		if arrivedCount, _ := channel.countAcceptedAndDuplicated(); arrivedCount != 7 {
			t.Errorf("%d arrived, want all but the first: 7", arrivedCount)
		}
	})
}

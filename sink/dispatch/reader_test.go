package dispatch_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/wal/message"
)

// The attempts in flight have expired first, and are more than one batch of expired deliveries.
func TestWaitingMessageExpiresBehindHangingAttempts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		channel := &fakeChannel{handler: respondAfter(20 * time.Second)}
		h := startDispatcher(t, newFakeStore().queueForNewProcess(1, 1),
			dispatch.Config{Settings: webhookSettings(channel)})
		defer h.stop()
		for host := range 600 {
			r := newWebhook("a", "x", 0)
			r.Destination, r.TTL = fmt.Sprintf("webhook:%d.test:443/x", host), time.Second
			h.queue.insert(true, r)
		}
		waiting := newWebhook("a", "x", 0)
		waiting.SendAt, waiting.TTL = time.Now().Add(time.Hour), 1500*time.Millisecond
		h.queue.insert(true, waiting)
		time.Sleep(2 * time.Second)
		synctest.Wait()
		if inFlight, expired := channel.takeMaxInFlight(), h.queue.countByStatus()[message.Expired]; inFlight != 600 ||
			expired != 1 {
			t.Errorf("%d attempts are in flight and %d messages have expired, want 600 and 1", inFlight, expired)
		}
	})
}

// slowDiskQueue takes 3 s for each write.
type slowDiskQueue struct{ *fakeQueue }

func (q slowDiskQueue) RecordChanges(ctx context.Context, changes []sink.DeliveryChange) error {
	time.Sleep(3 * time.Second)
	return q.fakeQueue.RecordChanges(ctx, changes)
}

func (q slowDiskQueue) MarkDueDeliveriesReady(ctx context.Context, limit int) ([]*sink.Delivery, time.Duration, error) {
	ready, nextDue, err := q.fakeQueue.MarkDueDeliveriesReady(ctx, limit)
	if len(ready) > 0 {
		time.Sleep(3 * time.Second)
	}
	return ready, nextDue, err
}

type reportClassifyingChannel struct{ *fakeChannel }

func (reportClassifyingChannel) ClassifyReport(*message.Failure) sink.Classification {
	return sink.Classification{Outcome: sink.OutcomeTemporaryFailure, Code: "code"}
}

// A message to an ordered endpoint is always read from the store.
func TestSlowCommitsDoNotDelayReads(t *testing.T) {
	for name, edit := range map[string]func(*message.Record){
		"promotion": func(r *message.Record) { r.SendAt = time.Now().Add(time.Second) },
		"expiry":    func(r *message.Record) { r.SendAt, r.TTL = time.Now().Add(time.Hour), time.Second/2 },
		"reported error": func(r *message.Record) {
			r.Attempts = []message.Attempt{{Number: 1, Outcome: sink.OutcomeSent.String()}}
			r.Error = &message.Failure{ChannelCode: "1", Retryable: true}
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				channel, queue := &fakeChannel{}, newFakeStore().queueForNewProcess(1, 1)
				h := startDispatcherWithWrappedQueue(t, queue, slowDiskQueue{queue}, dispatch.Config{
					Settings: webhookSettings(reportClassifyingChannel{channel}),
					Policy: fakePolicy{isOrdered: func(destination string) bool {
						return strings.HasSuffix(destination, "/ordered")
					}},
				})
				defer h.stop()
				other := newWebhook("a", "x", 0)
				edit(&other)
				queue.insert(true, other)
				time.Sleep(1500 * time.Millisecond)
				queue.insert(true, newWebhook("b", "ordered", 0))
				synctest.Wait()
				if got := channel.acceptedMessageBodies(); !slices.Equal(got, []string{"b ordered 0"}) {
					t.Errorf("got %q, want only the ordered message", got)
				}
			})
		})
	}
}

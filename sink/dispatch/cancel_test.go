package dispatch_test

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/wal/message"
)

// markSuppressed gives a message a final status directly in the store, as happens when its
// recipient is on a suppression list.
func markSuppressed(t *testing.T, queue *fakeQueue, id message.ID) {
	t.Helper()
	d, err := queue.findDelivery(t.Context(), id)
	if err == nil {
		state := message.State{Status: message.Suppressed}
		err = queue.RecordChanges(t.Context(), []sink.DeliveryChange{{Delivery: d, State: state}})
	}
	if err != nil {
		t.Fatal(err)
	}
}

// TestMessageFinalizedDuringAttemptIsNotRetried cancels or suppresses a message while an attempt to
// send it is in flight. The attempt continues. When the attempt fails, the message must not be
// retried.
func TestMessageFinalizedDuringAttemptIsNotRetried(t *testing.T) {
	for _, want := range []message.Status{message.Canceled, message.Suppressed} {
		for _, response := range []*sink.DeliveryError{
			responseError(sink.OutcomeTemporaryFailure, "451"), responseError(sink.OutcomeChannelStopped, "401"),
		} {
			t.Run(want.String()+"/"+response.ChannelCode, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					requests := make(chan message.ID, 1000)
					channel := &fakeChannel{handler: func(_ context.Context, d *sink.Delivery) error {
						requests <- d.Record.ID
						time.Sleep(time.Second)
						return new(*response)
					}}
					queue := newFakeStore().queueForNewProcess(1, 7)
					h := startDispatcher(t, queue, dispatch.Config{Settings: emailSettings(channel)})
					defer h.stop()
					queue.insert(true, newEmail("a", "a.example", 1))
					id := <-requests
					if want == message.Suppressed {
						markSuppressed(t, queue, id)
						h.EvictFromCache([]message.ID{id})
						time.Sleep(2 * time.Second)
						// Reload the settings, which makes a stopped channel retry immediately.
						h.Configure(emailSettings(channel))
					} else if err := h.CancelAll(t.Context(), "a", func(message.CancelCounts) {}); err != nil {
						t.Fatal(err)
					}
					time.Sleep(time.Hour)
					if n := queue.countByStatus(); n[want] != 1 || len(requests) > 0 {
						t.Errorf("got %v after %d more requests, want the message %s after none",
							n, len(requests), want)
					}
				})
			})
		}
	}
}

// TestCancelAllCancelsMessageAboutToBeSent checks that CancelAll also cancels a message that the
// scheduler has picked but not sent yet. The test suspends the account before calling CancelAll,
// just as deleting an account does.
func TestCancelAllCancelsMessageAboutToBeSent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		// The first request takes longer than cachedDeliveryMaxAge, so the dispatcher looks up the
		// second message in the store again before sending it.
		const requestDuration = 10 * time.Second
		channel := &fakeChannel{handler: func(context.Context, *sink.Delivery) error {
			time.Sleep(requestDuration)
			return nil
		}}
		var accountSuspended atomic.Bool
		isSuspended := func(string) bool { return accountSuspended.Load() }
		queue := newFakeStore().queueForNewProcess(1, 7)
		serialChannels := map[string]dispatch.ChannelSettings{"email": {Channel: channel, MaxConcurrency: 1}}
		h := startDispatcher(t, queue, dispatch.Config{
			Settings: dispatch.Settings{Channels: serialChannels}, Policy: fakePolicy{isSuspended: isSuspended},
		})
		defer h.stop()
		queue.insert(true, newEmail("a", "a.example", 1), newEmail("a", "a.example", 2))
		time.Sleep(requestDuration - time.Second)
		queue.mu.Lock()
		queue.latency = 2 * time.Second
		queue.mu.Unlock()
		time.Sleep(2 * time.Second) // the store lookup is still in progress
		queue.mu.Lock()
		queue.latency = 0
		queue.mu.Unlock()
		accountSuspended.Store(true)
		if err := h.CancelAll(t.Context(), "a", func(message.CancelCounts) {}); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Minute)
		if n := queue.countByStatus(); n[message.Canceled] != 1 || queue.pendingCount() != 0 {
			t.Errorf("got %v, want the second message canceled", n)
		}
	})
}

// TestMessageSuppressedByAnotherNodeIsNotSent lets another node suppress a message that is waiting
// in this node's cache. This node is not notified of the suppression, but still must not send the
// message.
func TestMessageSuppressedByAnotherNodeIsNotSent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var requests atomic.Int32
		channel := &fakeChannel{handler: func(context.Context, *sink.Delivery) error {
			requests.Add(1)
			time.Sleep(10 * time.Second)
			return nil
		}}
		queue := newFakeStore().queueForNewProcess(1, 7)
		serialChannels := map[string]dispatch.ChannelSettings{"email": {Channel: channel, MaxConcurrency: 1}}
		h := startDispatcher(t, queue, dispatch.Config{Settings: dispatch.Settings{Channels: serialChannels}})
		defer h.stop()
		messages := []message.Record{
			newEmail("a", "a.example", 1), newEmail("a", "a.example", 2), newEmail("a", "a.example", 3),
		}
		for i := range messages {
			messages[i].ID = message.NewID(uint64(time.Now().UnixMilli()), uint16(i), 1, message.Normal, uint64(i+1))
		}
		queue.insert(true, messages...)
		time.Sleep(time.Second)
		markSuppressed(t, queue, messages[1].ID)
		time.Sleep(time.Hour)
		if n := queue.countByStatus(); requests.Load() != 2 || n[message.Suppressed] != 1 || queue.pendingCount() != 0 {
			t.Errorf("got %v after %d requests, want the other two messages sent", n, requests.Load())
		}
	})
}

type slowlyRecordingQueue struct{ sink.Queue }

func (q slowlyRecordingQueue) RecordChanges(ctx context.Context, changes []sink.DeliveryChange) error {
	time.Sleep(250 * time.Millisecond)
	return q.Queue.RecordChanges(ctx, changes)
}

// Another node may take over the queue, and send the message, while a cancellation is being written.
func TestCancellationThatOutlastsLeaseIsMaybeSent(t *testing.T) {
	for lease, want := range map[time.Duration]bool{time.Millisecond: true, time.Minute: false} {
		synctest.Test(t, func(t *testing.T) {
			queue := newFakeStore().queueForNewProcess(1, 7)
			h := startDispatcherWithWrappedQueue(t, queue, slowlyRecordingQueue{queue}, dispatch.Config{})
			defer h.stop()
			m := newWebhook("a", "x", 0)
			m.ID = message.NewID(uint64(time.Now().UnixMilli()), 0, 1, message.Normal, 1)
			queue.insert(true, m)
			queue.updateOwnership(func(o *sink.QueueOwnership) { o.LeaseExpiry = time.Now().Add(lease) })
			r, err := cancelOne(t.Context(), h.Dispatcher, m.ID)
			if stored := queue.soleMessageState(); err != nil || r.MaybeSent != want || stored.MaybeSent != want {
				t.Errorf("lease of %v: maybe sent: %v, in the store: %v, error %v; want %v",
					lease, r.MaybeSent, stored.MaybeSent, err, want)
			}
		})
	}
}

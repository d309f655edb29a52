package dispatch_test

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/wal/message"
)

// interceptedQueue calls onBatch before it passes on each batch of VisitPending.
type interceptedQueue struct {
	sink.Queue
	onBatch func([]*sink.Delivery)
}

func (q interceptedQueue) VisitPending(
	ctx context.Context, filter sink.PendingFilter, visit func([]*sink.Delivery) error,
) error {
	return q.Queue.VisitPending(ctx, filter, func(batch []*sink.Delivery) error {
		q.onBatch(batch)
		return visit(batch)
	})
}

// newDeferringChannel returns a channel whose receivers ask for a retry in an hour.
func newDeferringChannel() *fakeChannel {
	return &fakeChannel{handler: func(context.Context, *sink.Delivery) error {
		failure := sink.Classification{Outcome: sink.OutcomeTemporaryFailure, Code: "code"}
		return failure.ToError("503", time.Hour, nil)
	}}
}

func TestDestinationChangeReadsOnlyThatDestination(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, readCount := newFakeStore().queueForNewProcess(1, 7), 0
		counter := interceptedQueue{queue, func(batch []*sink.Delivery) { readCount += len(batch) }}
		cfg := dispatch.Config{Settings: webhookSettings(newDeferringChannel())}
		h := startDispatcherWithWrappedQueue(t, queue, counter, cfg)
		defer h.stop()
		changed := newWebhooks("acme", "changed", 3)
		queue.insert(true, append(newWebhooks("acme", "other", 50), changed...)...)
		time.Sleep(time.Minute)
		err := h.DestinationChanged(t.Context(), "acme", changed[0].Destination)
		if err != nil || readCount != len(changed) {
			t.Errorf("read %d deliveries, error %v; want %d", readCount, err, len(changed))
		}
	})
}

// One account changes many destinations at once, and each of its batches takes a minute. Another
// account's change must not wait for any of those batches.
func TestBulkUpdatesOfOneAccountDoNotDelayAnother(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue := newFakeStore().queueForNewProcess(1, 7)
		var slowBatchCount atomic.Int32
		slowForBig := interceptedQueue{queue, func(batch []*sink.Delivery) {
			if batch[0].Record.Account == "big" {
				slowBatchCount.Add(1)
				time.Sleep(time.Minute)
			}
		}}
		cfg := dispatch.Config{Settings: webhookSettings(newDeferringChannel())}
		h := startDispatcherWithWrappedQueue(t, queue, slowForBig, cfg)
		defer h.stop()
		records := []message.Record{newWebhook("small", "a", 0)}
		for i := range 10 {
			records = append(records, newWebhook("big", fmt.Sprint(i), 0))
		}
		queue.insert(true, records...)
		time.Sleep(time.Minute)
		change := func(r message.Record) {
			if err := h.DestinationChanged(t.Context(), r.Account, r.Destination); err != nil {
				t.Error(err)
			}
		}
		var bigChanges sync.WaitGroup
		defer bigChanges.Wait()
		for _, r := range records[1:] {
			bigChanges.Go(func() { change(r) })
		}
		synctest.Wait()
		start := time.Now()
		change(records[0])
		if waited := time.Since(start); waited != 0 || slowBatchCount.Load() != 2 {
			t.Errorf("waited %v with %d batches of the other account in progress, want 0s and 2",
				waited, slowBatchCount.Load())
		}
	})
}

// A message is ready while CancelAll reads the deferred deliveries. An attempt then defers the
// message before CancelAll reads the ready deliveries, so neither read returns the message.
func TestCancelAllCancelsMessageThatIsDeferredMeanwhile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue := newFakeStore().queueForNewProcess(1, 7)
		var once sync.Once
		attemptDuringRead := interceptedQueue{queue, func([]*sink.Delivery) {
			once.Do(func() {
				queue.insert(true, newWebhook("acme", "b", 0))
				time.Sleep(time.Second)
			})
		}}
		cfg := dispatch.Config{Settings: webhookSettings(newDeferringChannel())}
		h := startDispatcherWithWrappedQueue(t, queue, attemptDuringRead, cfg)
		defer h.stop()
		queue.insert(true, newWebhook("acme", "a", 0))
		time.Sleep(time.Second)
		if err := h.CancelAll(t.Context(), "acme", func(message.CancelCounts) {}); err != nil {
			t.Fatal(err)
		}
		if n := queue.countByStatus(); n[message.Canceled] != 2 {
			t.Errorf("got %v, want both messages canceled", n)
		}
	})
}

// The retry of a message starts and ends after CancelAll has read the message, but before CancelAll
// changes it. A message that the retry has sent must not be counted as canceled. A message that is
// still pending must be canceled.
func TestCancelAllDoesNotCountMessageThatIsSentMeanwhile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue := newFakeStore().queueForNewProcess(1, 7)
		var once sync.Once
		var isReceiverUp atomic.Bool
		retryDuringRead := interceptedQueue{queue, func([]*sink.Delivery) {
			once.Do(func() {
				isReceiverUp.Store(true)
				time.Sleep(2 * time.Hour)
			})
		}}
		sent, waiting := newWebhook("acme", "a", 0), newWebhook("acme", "b", 0)
		deferring := newDeferringChannel()
		channel := &fakeChannel{handler: func(ctx context.Context, d *sink.Delivery) error {
			if isReceiverUp.Load() && d.Record.Destination == sent.Destination {
				return nil
			}
			return deferring.handler(ctx, d)
		}}
		cfg := dispatch.Config{Settings: webhookSettings(channel)}
		h := startDispatcherWithWrappedQueue(t, queue, retryDuringRead, cfg)
		defer h.stop()
		queue.insert(true, sent, waiting)
		time.Sleep(time.Second)
		var counts message.CancelCounts
		if err := h.CancelAll(t.Context(), "acme", counts.Add); err != nil {
			t.Fatal(err)
		}
		n := queue.countByStatus()
		if n[message.Canceled] != 1 || n[message.Queued] != 0 || counts.Canceled > 1 {
			t.Errorf("CancelAll counted %+v and the store has %v, want one canceled message",
				counts, n)
		}
	})
}

// slowRecordingQueue takes a second for each call of RecordChanges.
type slowRecordingQueue struct{ sink.Queue }

func (q slowRecordingQueue) RecordChanges(ctx context.Context, batch []sink.DeliveryChange) error {
	time.Sleep(time.Second)
	return q.Queue.RecordChanges(ctx, batch)
}

// CancelAll reads a message while a change of the destination is writing that message's new state.
func TestCancelAllCancelsMessageThatAnotherUpdateIsChanging(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue := newFakeStore().queueForNewProcess(1, 7)
		cfg := dispatch.Config{Settings: webhookSettings(newDeferringChannel())}
		h := startDispatcherWithWrappedQueue(t, queue, slowRecordingQueue{queue}, cfg)
		defer h.stop()
		webhook := newWebhook("acme", "a", 0)
		queue.insert(true, webhook)
		time.Sleep(time.Minute)
		var change sync.WaitGroup
		change.Go(func() {
			if err := h.DestinationChanged(t.Context(), "acme", webhook.Destination); err != nil {
				t.Error(err)
			}
		})
		synctest.Wait()
		if err := h.CancelAll(t.Context(), "acme", func(message.CancelCounts) {}); err != nil {
			t.Fatal(err)
		}
		change.Wait()
		time.Sleep(time.Minute)
		if n := queue.countByStatus(); n[message.Canceled] != 1 {
			t.Errorf("got %v, want the message canceled", n)
		}
	})
}

// A change that makes a delivery ready has only the delivery's envelope.
func TestChangedDeliveriesAreSentWithTheirContent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, channel := newFakeStore().queueForNewProcess(1, 7), newDeferringChannel()
		h := startDispatcher(t, queue, dispatch.Config{Settings: webhookSettings(channel)})
		defer h.stop()
		records := newWebhooks("acme", "changed", 1)
		records[0].Body = "content"
		queue.insert(true, records...)
		time.Sleep(time.Minute)
		channel.setHandler(nil)
		if err := h.DestinationChanged(t.Context(), "acme", records[0].Destination); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		if got := channel.acceptedMessageBodies(); len(got) != 1 || got[0] != "content" {
			t.Errorf("sent the bodies %q at once, want the message's", got)
		}
	})
}

func TestCancelAllSparesOtherAccountsMessageInFlight(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue := newFakeStore().queueForNewProcess(1, 7)
		var once sync.Once
		attemptDuringRead := interceptedQueue{queue, func([]*sink.Delivery) {
			once.Do(func() {
				queue.insert(true, newWebhook("other", "b", 0))
				time.Sleep(time.Second)
			})
		}}
		cfg := dispatch.Config{Settings: webhookSettings(newDeferringChannel())}
		h := startDispatcherWithWrappedQueue(t, queue, attemptDuringRead, cfg)
		defer h.stop()

		queue.insert(true, newWebhook("acme", "a", 0))
		time.Sleep(time.Second)
		if err := h.CancelAll(t.Context(), "acme", func(message.CancelCounts) {}); err != nil {
			t.Fatal(err)
		}

		if n := queue.countByStatus(); n[message.Canceled] != 1 {
			t.Errorf("got %v, want only the message of acme canceled", n)
		}
	})
}

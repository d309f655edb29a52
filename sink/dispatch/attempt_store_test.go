package dispatch_test

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/wal/message"
)

// rereadObserver calls afterRead between a read of deliveries by ID and its response.
type rereadObserver struct {
	sink.Queue
	afterRead func(ids ...message.ID)
}

func (q rereadObserver) FindOwnedDeliveries(
	ctx context.Context, ids []message.ID,
) ([]*sink.Delivery, []message.ID, error) {
	defer q.afterRead(ids...)
	return q.Queue.FindOwnedDeliveries(ctx, ids)
}

func TestBacklogIsRereadInBatchesWithinProvidersRate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const perSecond = 20
		const readPeriod = 700 * time.Millisecond // all reads of a period end together
		wasReread := map[message.ID]bool{}
		var mu sync.Mutex
		var sentAt []time.Time
		channel := &fakeChannel{handler: func(_ context.Context, d *sink.Delivery) error {
			mu.Lock()
			defer mu.Unlock()
			sentAt = append(sentAt, time.Now())
			return nil
		}}
		reads := 0
		queue := newFakeStore().queueForNewProcess(1, 7)
		observer := rereadObserver{queue, func(ids ...message.ID) {
			time.Sleep(time.Until(time.Now().Truncate(readPeriod).Add(readPeriod)))
			mu.Lock()
			defer mu.Unlock()
			reads++
			for _, id := range ids {
				wasReread[id] = true
			}
		}}
		channels := map[string]dispatch.ChannelSettings{"email": {Channel: channel, MaxPerSecond: perSecond}}
		h := startDispatcherWithWrappedQueue(t, queue, observer,
			dispatch.Config{Settings: dispatch.Settings{Channels: channels}})
		synctest.Wait() // until the first scan has ended, the cache takes no handoffs
		for i := range 10 * perSecond {
			queue.insert(true, newEmail("a", "a.example", i))
		}
		queue.waitForPending(0)
		h.stop()
		if n := len(wasReread); n < 2*perSecond || reads > n/2 {
			t.Errorf("reread %d messages in %d calls, want at least 40, and 2 per call", n, reads)
		}
		const limit = perSecond + 1 // see pace.TimerSlack
		for i := limit; i < len(sentAt); i++ {
			if span := sentAt[i].Sub(sentAt[i-limit]); span < time.Second {
				t.Fatalf("%d requests were sent within %v", limit+1, span)
			}
		}
	})
}

func TestMessageSuppressedByThisNodeAfterRereadIsNotSent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var requests atomic.Int32
		channel := &fakeChannel{handler: func(context.Context, *sink.Delivery) error {
			requests.Add(1)
			time.Sleep(10 * time.Second)
			return nil
		}}
		queue, reread := newFakeStore().queueForNewProcess(1, 7), make(chan []message.ID)
		observer := rereadObserver{queue, func(ids ...message.ID) {
			reread <- ids
			time.Sleep(time.Millisecond)
		}}
		channels := map[string]dispatch.ChannelSettings{"email": {Channel: channel, MaxConcurrency: 1}}
		h := startDispatcherWithWrappedQueue(t, queue, observer,
			dispatch.Config{Settings: dispatch.Settings{Channels: channels}})
		defer h.stop()
		queue.insert(true, newEmail("a", "a.example", 1), newEmail("a", "a.example", 2))
		ids := <-reread
		markSuppressed(t, queue, ids[0])
		h.EvictFromCache(ids)
		time.Sleep(time.Minute)
		if n := queue.countByStatus(); requests.Load() != 1 || n[message.Suppressed] != 1 {
			t.Errorf("got %v after %d requests, want only the first message sent", n, requests.Load())
		}
	})
}

// reservationChecker requires reserved connections for reads and writes.
type reservationChecker struct {
	sink.Queue
	t *testing.T
}

func (q reservationChecker) ScanSubqueues(
	ctx context.Context, after sink.Subqueue, limit int,
) ([]sink.Subqueue, error) {
	if !sink.HasReservedConnections(ctx) {
		q.t.Error("a scan has no reserved connection")
	}
	return q.Queue.ScanSubqueues(ctx, after, limit)
}

func (q reservationChecker) RecordChanges(ctx context.Context, changes []sink.DeliveryChange) error {
	if !sink.HasReservedConnections(ctx) {
		q.t.Errorf("the status %s has no reserved connection", changes[0].State.Status)
	}
	return q.Queue.RecordChanges(ctx, changes)
}

func TestDispatcherUsesReservedConnections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, settings := newFakeStore().queueForNewProcess(1, 1), webhookSettings(&fakeChannel{})
		settings.UnknownOutcomePolicy = dispatch.FailOnUnknownOutcome
		h := startDispatcherWithWrappedQueue(t, queue, reservationChecker{queue, t},
			dispatch.Config{Settings: settings})
		defer h.stop()
		queue.insert(true, newWebhook("a", "x", 0))
		queue.waitForPending(0)
	})
}

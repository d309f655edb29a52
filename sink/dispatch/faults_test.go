package dispatch_test

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/sink/retry"
	"forebay/wal/message"
)

// killableChannel simulates the channel of a process that can be killed. Once the isKilled field is
// set, the channel sends no more requests.
type killableChannel struct {
	*fakeChannel
	isKilled atomic.Bool
}

func (m *killableChannel) Send(ctx context.Context, d *sink.Delivery) (sink.SendResult, error) {
	if m.isKilled.Load() {
		<-ctx.Done()
		return sink.SendResult{}, &sink.DeliveryError{
			Classification: sink.Classification{Outcome: sink.OutcomeUnknown, BreakerResult: breaker.OutcomeFailure},
		}
	}
	return m.fakeChannel.Send(ctx, d)
}

func (*killableChannel) Validate(*message.Message) *message.Failure { return nil }
func (*killableChannel) Close() error                               { return nil }

// TestCrashRepeatsOnlyAttemptsWithUnrecordedOutcome kills the sending process repeatedly. Each
// time, a new process takes over the delivery queue. Every message must arrive. A message may
// arrive twice only if a kill came after the message's attempt had started and before the outcome
// was recorded. Each kill repeats at most the requests in flight plus 256.
func TestCrashRepeatsOnlyAttemptsWithUnrecordedOutcome(t *testing.T) {
	testenv.SkipIfShort(t)
	synctest.Test(t, func(t *testing.T) {
		jitter := retry.NewJitter(testenv.Seed(t))
		const messages, kills = 20_000, 8
		store, channel := newFakeStore(), &fakeChannel{handler: func(context.Context, *sink.Delivery) error {
			time.Sleep(jitter.Below(200 * time.Millisecond))
			return nil
		}}
		queue := store.queueForNewProcess(1, 7)
		for i := range 20 {
			queue.insert(false, newWebhooks("a", fmt.Sprint("x", i), messages/20)...)
		}
		var stopFuncs []func()
		maxRepeated := 0
		for range kills {
			queue.latency = time.Millisecond
			killable := &killableChannel{fakeChannel: channel}
			stopFuncs = append(stopFuncs,
				startDispatcher(t, queue, dispatch.Config{Settings: webhookSettings(killable)}).stop)
			// Let each dispatcher run only briefly before killing it, so that some messages are
			// still unsent after the last kill.
			time.Sleep(600*time.Millisecond + jitter.Below(100*time.Millisecond))
			synctest.Wait()
			killable.isKilled.Store(true)
			queue.setDown(true)
			channel.mu.Lock()
			maxRepeated += channel.inFlight + 256
			channel.mu.Unlock()
			time.Sleep(200 * time.Millisecond) // the receiver finishes those requests
			queue = store.queueForNewProcess(1, 7)
		}
		if arrived, _ := channel.countAcceptedAndDuplicated(); arrived == messages {
			t.Fatal("all messages arrived before the last kill, so the test proves nothing")
		}
		h := startDispatcher(t, queue, dispatch.Config{Settings: webhookSettings(channel)})
		time.Sleep(10 * time.Minute)
		arrived, repeated := channel.countAcceptedAndDuplicated()
		if arrived != messages || repeated > maxRepeated || queue.pendingCount() != 0 {
			t.Errorf("%d arrived, %d of them repeatedly, %d are left; want %d, at most %d, and 0",
				arrived, repeated, queue.pendingCount(), messages, maxRepeated)
		}
		t.Logf("%d of %d were sent again after %d kills", repeated, messages, kills)
		h.stop()
		for _, stop := range stopFuncs {
			stop()
		}
	})
}

// In TestLostCommitResponsesCauseNoDuplicates, the store commits changes, but the dispatcher never
// gets the store's confirmation. The dispatcher must write the changes again, and must still send
// every message only once.
func TestLostCommitResponsesCauseNoDuplicates(t *testing.T) {
	for _, policy := range []dispatch.UnknownOutcomePolicy{
		dispatch.RetryOnUnknownOutcome, dispatch.FailOnUnknownOutcome,
	} {
		synctest.Test(t, func(t *testing.T) {
			jitter := retry.NewJitter(testenv.Seed(t))
			queue, channel := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}
			settings := webhookSettings(channel)
			settings.UnknownOutcomePolicy = policy
			h := startDispatcher(t, queue, dispatch.Config{Settings: settings})
			defer h.stop()
			for i := range 100 {
				queue.mu.Lock()
				queue.commitResponsesToDrop = i % 3
				queue.mu.Unlock()
				queue.insert(i%2 == 0, newWebhooks("a", "x", 10)...)
				time.Sleep(jitter.Below(300 * time.Millisecond))
			}
			time.Sleep(time.Minute)
			if arrivedCount, repeatedCount := channel.countAcceptedAndDuplicated(); arrivedCount != 1000 ||
				repeatedCount != 0 || queue.pendingCount() != 0 || queue.countByStatus()[message.Delivered] != 1000 {
				t.Errorf("%v: %d arrived, %d of them repeatedly, %d are left, %v; want 1000, 0 and 0",
					policy, arrivedCount, repeatedCount, queue.pendingCount(), queue.countByStatus())
			}
		})
	}
}

// TestLateInsertNotificationCausesNoDuplicates delays the notification with which the store tells
// the dispatcher about inserted messages. In the meantime, a scan of the store finds the messages,
// and they are sent or canceled. The late notification must not cause them to be sent again.
func TestLateInsertNotificationCausesNoDuplicates(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, channel := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}
		h := startDispatcher(t, queue, dispatch.Config{Settings: webhookSettings(channel)})
		defer h.stop()
		time.Sleep(time.Second) // Let the dispatcher finish its initial scan of the store.
		beginHandoff := queue.hooks.Handoff
		queue.hooks.Handoff = func() func([]*sink.Delivery) {
			finishHandoff := beginHandoff()
			return func(deliveries []*sink.Delivery) { time.Sleep(400 * time.Millisecond); finishHandoff(deliveries) }
		}
		canceledWebhook := newWebhook("a", "x", 0)
		canceledWebhook.ID = message.NewID(1, 1, 1, message.Normal, 1)
		channel.setHandler(func(ctx context.Context, d *sink.Delivery) error {
			if d.Record.ID == canceledWebhook.ID {
				t.Error("a canceled message was sent")
			}
			return nil
		})
		go queue.insert(true, append(newWebhooks("a", "x", 20), canceledWebhook)...)
		time.Sleep(100 * time.Millisecond)
		if _, err := cancelOne(t.Context(), h.Dispatcher, canceledWebhook.ID); err != nil {
			t.Errorf("cancel: %v", err)
		}
		h.ReevaluateDeliveries()
		time.Sleep(time.Second)
		if arrivedCount, duplicateCount := channel.countAcceptedAndDuplicated(); arrivedCount != 20 ||
			duplicateCount != 0 || queue.pendingCount() != 0 {
			t.Errorf("%d arrived, %d of them repeatedly, %d are left; want 20, 0 and 0",
				arrivedCount, duplicateCount, queue.pendingCount())
		}
	})
}

// transactionCountingQueue counts the calls of RecordChanges, each of which is one transaction.
type transactionCountingQueue struct {
	sink.Queue
	transactionCount atomic.Int32
}

func (q *transactionCountingQueue) RecordChanges(ctx context.Context, changes []sink.DeliveryChange) error {
	q.transactionCount.Add(1)
	return q.Queue.RecordChanges(ctx, changes)
}

// TestAttemptOutcomesAreWrittenInBatches checks how attempt outcomes are written to the store. When
// outcomes arrive slowly, they must be collected into a small number of transactions. When many
// arrive at once, they must be written without waiting for the batching interval.
func TestAttemptOutcomesAreWrittenInBatches(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, channel := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}
		countedQueue := &transactionCountingQueue{Queue: queue}
		defer startDispatcherWithWrappedQueue(t, queue, countedQueue,
			dispatch.Config{Settings: webhookSettings(channel)}).stop()
		for i := range 200 {
			queue.insert(true, newWebhook("a", "x", i))
			time.Sleep(5 * time.Millisecond)
		}
		time.Sleep(50 * time.Millisecond)
		if n := countedQueue.transactionCount.Load(); n > 22 || queue.pendingCount() != 0 {
			t.Errorf("%d transactions, %d outcomes left; want 22 at most, and 0", n, queue.pendingCount())
		}
		queue.insert(true, newWebhooks("a", "x", 5000)...)
		time.Sleep(200 * time.Millisecond)
		if arrivedCount, _ := channel.countAcceptedAndDuplicated(); arrivedCount != 5200 {
			t.Errorf("%d messages arrived, want 5200", arrivedCount)
		}
	})
}

// TestUnrecordedAttemptsAreCappedDuringStoreOutage checks that the dispatcher makes only a few
// attempts while the store cannot record their outcomes. A crash would lose those outcomes, and
// each of the messages could then be sent twice. After the store recovers, delivery must resume
// without duplicates.
func TestUnrecordedAttemptsAreCappedDuringStoreOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		// Each response comes at an instant of its own. Otherwise the channel could miss the peak
		// of the requests in flight, because a request leaves it before the dispatcher notices.
		var requests atomic.Int64
		channel := &fakeChannel{handler: func(context.Context, *sink.Delivery) error {
			delay := 10*time.Millisecond + time.Duration(requests.Add(1))
			time.Sleep(time.Until(time.Now().Truncate(time.Millisecond).Add(delay)))
			return nil
		}}
		queue := newFakeStore().queueForNewProcess(1, 7)
		h := startDispatcher(t, queue, dispatch.Config{Settings: webhookSettings(channel)})
		defer h.stop()
		queue.insert(true, newWebhooks("a", "x", 10)...)
		time.Sleep(time.Second)
		queue.setDown(true)
		queue.insert(true, newWebhooks("a", "x", 2000)...)
		time.Sleep(time.Hour)
		if arrivedCount, _ := channel.countAcceptedAndDuplicated(); arrivedCount < 200 ||
			arrivedCount > 10+256+channel.takeMaxInFlight() {
			t.Errorf("%d arrived while the store was down, want about 256 plus those in flight", arrivedCount)
		}
		if reason, _ := h.holdReason(&message.Record{
			Message: message.Message{Channel: message.ChannelWebhook}, Destination: "webhook:x.test:443/x",
		}); reason != sink.HoldReasonStoreDown {
			t.Errorf("got hold reason %q, want %q", reason, sink.HoldReasonStoreDown)
		}
		queue.setDown(false)
		time.Sleep(time.Minute)
		if arrivedCount, duplicateCount := channel.countAcceptedAndDuplicated(); arrivedCount != 2010 ||
			duplicateCount != 0 || queue.pendingCount() != 0 {
			t.Errorf("%d arrived, %d of them repeatedly, %d are left; want 2010, 0 and 0",
				arrivedCount, duplicateCount, queue.pendingCount())
		}
	})
}

// TestQueueTakeoverDuplicatesOnlyInFlightMessages runs two sending processes that repeatedly take
// over the same queue from each other. Only messages that are in flight during a takeover may
// arrive twice.
func TestQueueTakeoverDuplicatesOnlyInFlightMessages(t *testing.T) {
	testenv.SkipIfShort(t)
	synctest.Test(t, func(t *testing.T) {
		const messages, takeoverCount = 20_000, 10
		store, channel := newFakeStore(), &fakeChannel{handler: func(context.Context, *sink.Delivery) error {
			time.Sleep(2 * time.Millisecond)
			return nil
		}}
		a, b := store.queueForNewProcess(1, 1), store.queueForNewProcess(2, 2)
		for _, queue := range []*fakeQueue{a, b} {
			for i := range 10 {
				queue.insert(false, newWebhooks("a", fmt.Sprint("x", i), messages/20)...)
			}
			defer startDispatcher(t, queue, dispatch.Config{Settings: webhookSettings(channel)}).stop()
		}
		maxDuplicates := 0
		for i := range takeoverCount {
			time.Sleep(3 * time.Millisecond)
			if store.pendingCount() == 0 {
				t.Errorf("nothing was left at takeover %d", i)
			}
			maxDuplicates += channel.takeMaxInFlight() + 256
			if i%2 == 0 {
				a.takeOverQueues(2)
			} else {
				b.takeOverQueues(1, 2)
			}
		}
		time.Sleep(time.Minute)
		if arrivedCount, duplicateCount := channel.countAcceptedAndDuplicated(); arrivedCount != messages ||
			duplicateCount > maxDuplicates || store.pendingCount() != 0 {
			t.Errorf("%d arrived, %d of them repeatedly, %d are left; want %d, at most %d, and 0",
				arrivedCount, duplicateCount, store.pendingCount(), messages, maxDuplicates)
		}
	})
}

// TestNoAttemptWhilePausedOrWithoutLease checks the following:
//
//   - No attempt starts while delivery is paused. Sending continues promptly when the pause ends.
//   - No attempt starts after the lease on the delivery queue has expired. Sending continues
//     promptly when the lease is renewed.
//   - After shutdown, the dispatcher stops polling the queue's Ownership method.
func TestNoAttemptWhilePausedOrWithoutLease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, channel := newFakeStore().queueForNewProcess(1, 7),
			&fakeChannel{handler: func(context.Context, *sink.Delivery) error {
				time.Sleep(100 * time.Millisecond)
				return nil
			}}
		queue.updateOwnership(func(o *sink.QueueOwnership) { o.DeliveryPaused = true })
		queue.insert(false, newWebhooks("a", "x", 20_000)...)
		settings := webhookSettings(channel)
		settings.Slots = 100 // so that the backlog outlasts the lease
		h := startDispatcher(t, queue, dispatch.Config{Settings: settings})
		defer h.stop()
		time.Sleep(time.Minute)
		if arrivedCount, _ := channel.countAcceptedAndDuplicated(); arrivedCount != 0 {
			t.Fatalf("%d arrived while delivery was paused, want 0", arrivedCount)
		}
		queue.updateOwnership(func(o *sink.QueueOwnership) {
			o.DeliveryPaused, o.LeaseExpiry = false, time.Now().Add(15*time.Second)
		})
		time.Sleep(15*time.Second + 10*time.Millisecond)
		synctest.Wait()
		arrivedBefore, _ := channel.countAcceptedAndDuplicated()
		time.Sleep(time.Minute)
		if arrivedAfter, _ := channel.countAcceptedAndDuplicated(); arrivedBefore == 0 ||
			arrivedAfter != arrivedBefore {
			t.Fatalf("%d arrived before the lease expired and %d a minute later, want the same nonzero number",
				arrivedBefore, arrivedAfter)
		}
		queue.mu.Lock()
		// Renew the lease without notifying the dispatcher. The dispatcher must discover the
		// renewal by polling.
		queue.ownership = &sink.QueueOwnership{Queues: queue.ownership.Queues, LeaseExpiry: time.Now().Add(time.Hour)}
		queue.mu.Unlock()
		time.Sleep(2 * time.Second)
		if arrivedAfter, _ := channel.countAcceptedAndDuplicated(); arrivedAfter == arrivedBefore {
			t.Error("nothing was sent after the lease was renewed")
		}
		h.stop()
		h.RequestRescan()
		// Let the last worker goroutine finish its call to nextDelivery before counting the calls
		// to Ownership.
		synctest.Wait()
		ownershipCalls := func() int {
			queue.mu.Lock()
			defer queue.mu.Unlock()
			return queue.ownershipCallCount
		}
		ownershipCallsAtStop := ownershipCalls()
		time.Sleep(time.Minute)
		if extraCalls := ownershipCalls() - ownershipCallsAtStop; extraCalls > 0 {
			t.Errorf("got %d calls of Ownership in the minute after shutdown, want 0", extraCalls)
		}
	})
}

// TestInterruptedAttemptFailsIfUnknownOutcomePolicyIsFail checks that, with FailOnUnknownOutcome, a
// message whose attempt was interrupted by a crash is not sent again. The message fails unless a
// delivery report arrives in time.
func TestInterruptedAttemptFailsIfUnknownOutcomePolicyIsFail(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store, channel := newFakeStore(), &fakeChannel{}
		settings := webhookSettings(&killableChannel{fakeChannel: channel})
		settings.UnknownOutcomePolicy = dispatch.FailOnUnknownOutcome
		settings.Channels["webhook"].Channel.(*killableChannel).isKilled.Store(true)
		queue := store.queueForNewProcess(1, 7)
		killedDispatcher := startDispatcher(t, queue, dispatch.Config{Settings: settings})
		queue.insert(true, newWebhook("a", "x", 0))
		time.Sleep(time.Second)
		if s := queue.soleMessageState().Status; s != message.Sending {
			t.Fatalf("during the attempt the store has the status %v, want sending", s)
		}
		queue.setDown(true)
		queue = store.queueForNewProcess(1, 7)
		settings = webhookSettings(channel)
		settings.UnknownOutcomePolicy = dispatch.FailOnUnknownOutcome
		defer startDispatcher(t, queue, dispatch.Config{Settings: settings}).stop()
		time.Sleep(50 * time.Second)
		if s := queue.soleMessageState().Status; s != message.Sending {
			t.Errorf("while waiting for a delivery report, the status is %v, want sending", s)
		}
		time.Sleep(time.Minute)
		if s := queue.soleMessageState(); s.Status != message.Failed || s.Error.Code != "outcome_unknown" ||
			len(s.Attempts) != 1 {
			t.Errorf("got final state %+v, want failed with outcome_unknown", s)
		}
		if arrivedCount, _ := channel.countAcceptedAndDuplicated(); arrivedCount != 0 {
			t.Error("the message was sent again")
		}
		killedDispatcher.stop()
	})
}

// TestFailoverToLaggingStandbyCausesNoDuplicates simulates a database failover to a lagging
// standby. On the standby, recently sent or canceled messages are still queued. The dispatcher must
// record their final states again instead of sending them.
//
// The exception is a message that the provider accepted but later reported as a retryable failure.
// That message must be sent again.
func TestFailoverToLaggingStandbyCausesNoDuplicates(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, channel := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}
		release := make(chan struct{})
		channel.setHandler(func(_ context.Context, d *sink.Delivery) error {
			if d.Record.Account == "slow" {
				<-release
			}
			return nil
		})
		settings := webhookSettings(channel)
		settings.Slots = 1
		h := startDispatcher(t, queue, dispatch.Config{Settings: settings})
		defer h.stop()
		messages := []message.Record{newWebhook("slow", "x", 0), newWebhook("a", "x", 0), newWebhook("b", "x", 0)}
		for i := range messages {
			messages[i].ID, messages[i].Status = message.NewID(uint64(time.Now().UnixMilli()), uint16(i), 1,
				message.Normal, 1), message.Queued
		}
		queue.insert(true, messages[0])
		synctest.Wait()
		queue.insert(true, messages[1:]...)
		if _, err := cancelOne(t.Context(), h.Dispatcher, messages[1].ID); err != nil {
			t.Fatal(err)
		}
		close(release)
		queue.waitForPending(0)
		// Simulate a failover to a lagging standby, in which these messages are still queued.
		queue.insert(false, messages...)
		queue.waitForPending(0)
		if arrivedCount, duplicateCount := channel.countAcceptedAndDuplicated(); arrivedCount != 2 ||
			duplicateCount != 0 {
			t.Errorf("%d arrived, %d more than once, want 2 and 0", arrivedCount, duplicateCount)
		}
		if n := queue.countByStatus(); n[message.Delivered] != 2 || n[message.Canceled] != 1 {
			t.Errorf("the store has %v, want 2 delivered and 1 canceled", n)
		}
		reappearedMessage := messages[0]
		reappearedMessage.Attempts = []message.Attempt{{Number: 1, Outcome: "sent"}}
		queue.insert(true, reappearedMessage)
		queue.waitForPending(0)
		if _, duplicateCount := channel.countAcceptedAndDuplicated(); duplicateCount != 1 {
			t.Error("a message that its provider returned was not sent again")
		}
	})
}

// TestShutdownWaitsForAttemptsAndRecordsOutcomes checks that no normal attempt starts after shutdown
// begins, that attempts in flight get the grace period, and that their outcomes are recorded before
// Run returns.
func TestShutdownWaitsForAttemptsAndRecordsOutcomes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, channel := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}
		channel.setHandler(func(ctx context.Context, d *sink.Delivery) error {
			select {
			case <-time.After(map[string]time.Duration{
				"webhook:x.test:443/slow": 5 * time.Second, "webhook:x.test:443/dead": time.Hour,
			}[d.Record.Destination]):
				return nil
			case <-ctx.Done():
				return errorWithOutcome(sink.OutcomeTemporaryFailure)
			}
		})
		h := startDispatcher(t, queue, dispatch.Config{Settings: webhookSettings(channel)})
		queue.insert(true, append(newWebhooks("a", "slow", 2), newWebhooks("a", "dead", 2)...)...)
		time.Sleep(time.Second)
		start := time.Now()
		h.stop()
		if elapsed := time.Since(start); elapsed < 9*time.Second || elapsed > 11*time.Second {
			t.Errorf("shutdown took %v, want the grace period of 10 s", elapsed)
		}
		if got := queue.countByStatus(); got[message.Delivered] != 1 || got[message.Queued] != 3 ||
			queue.pendingCount() != 3 {
			t.Errorf("after shutdown got %v with %d pending; want 1 delivered and 3 queued", got, queue.pendingCount())
		}
		for _, s := range queue.states {
			if s.Status == message.Queued && len(s.Attempts) != 0 {
				t.Errorf("a request canceled by shutdown was counted as an attempt: %+v", s)
			}
		}
	})
}

// No other node can send a process's deliveries until the process has stopped. A shutdown that
// waits for a slow attempt or for the WAL drain must therefore not hold up critical messages.
func TestCriticalMessagesAreSentWhileShutdownWaits(t *testing.T) {
	for name, test := range map[string]struct{ attempt, drain, wantDuration time.Duration }{
		"slow attempt": {attempt: 5 * time.Second, wantDuration: 5 * time.Second},
		"slow drain":   {drain: 5 * time.Second, wantDuration: 5 * time.Second},
		"hung drain":   {drain: time.Hour, wantDuration: 10 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				queue, channel := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}
				channel.setHandler(func(_ context.Context, d *sink.Delivery) error {
					if d.Record.Account == "slow" {
						time.Sleep(test.attempt)
					}
					return nil
				})
				drained := make(chan struct{})
				defer time.AfterFunc(test.drain, func() { close(drained) }).Stop()
				h := startDispatcher(t, queue, dispatch.Config{Settings: webhookSettings(channel), Drained: drained})
				queue.insert(true, newWebhook("slow", "x", 0))
				synctest.Wait()
				time.AfterFunc(time.Second, func() {
					critical := newWebhook("a", "y", 0)
					critical.Priority = message.Critical
					queue.insert(true, critical, newWebhook("a", "y", 1))
					synctest.Wait()
					if sent := channel.acceptedMessageBodies(); !slices.Contains(sent, critical.Body) {
						t.Errorf("sent only %q during the shutdown", sent)
					}
				})
				start := time.Now()
				h.stop()
				if elapsed := time.Since(start); elapsed != test.wantDuration {
					t.Errorf("shutdown took %v, want %v", elapsed, test.wantDuration)
				}
				if got := queue.countByStatus(); got[message.Delivered] != 2 || queue.pendingCount() != 1 {
					t.Errorf("got %v with %d pending; want 2 delivered, and the normal message pending",
						got, queue.pendingCount())
				}
			})
		})
	}
}

// A provider with a fallback records the status "sending" too, but its messages may be retried. They
// must not wait like those that FailOnUnknownOutcome protects.
func TestInterruptedAttemptWithFallbackIsRetriedPromptly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store, channel, fallback := newFakeStore(), &fakeChannel{}, &fakeChannel{}
		settingsWith := func(first sink.Channel) dispatch.Settings {
			return dispatch.Settings{Channels: map[string]dispatch.ChannelSettings{
				"first": {Channel: first, Fallback: "second"}, "second": {Channel: fallback}}}
		}
		killed := &killableChannel{fakeChannel: channel}
		killed.isKilled.Store(true)
		queue := store.queueForNewProcess(1, 7)
		defer startDispatcher(t, queue, dispatch.Config{Settings: settingsWith(killed)}).stop()
		email := newEmail("a", "x.example", 0)
		email.Destination = "first/x.example"
		queue.insert(true, email)
		time.Sleep(time.Second)
		if s := queue.soleMessageState().Status; s != message.Sending {
			t.Fatalf("during the attempt the store has the status %v, want sending", s)
		}
		queue.setDown(true)

		defer startDispatcher(t, store.queueForNewProcess(1, 7), dispatch.Config{Settings: settingsWith(channel)}).
			stop()
		time.Sleep(2 * time.Second)
		if sent, moved := channel.acceptedMessageBodies(), fallback.acceptedMessageBodies(); len(sent) != 1 ||
			len(moved) > 0 {
			t.Errorf("the provider sent %q and its fallback %q, want one message by the provider", sent, moved)
		}
	})
}

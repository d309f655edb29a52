package dispatch_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/sink/channel/simulated"
	"forebay/sink/dispatch"
	"forebay/sink/retry"
	"forebay/wal/message"
)

// TestDeadEndpointsDoNotDelayHealthyOnes gives one account hundreds of dead endpoints. Messages to
// those endpoints must not delay the same account's healthy endpoint, or the healthy endpoint of
// another account.
func TestDeadEndpointsDoNotDelayHealthyOnes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, channel := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}
		var mu sync.Mutex
		lastSentAt := map[string]time.Time{}
		channel.setHandler(func(ctx context.Context, d *sink.Delivery) error {
			if d.Record.ClientRef == "dead" {
				<-ctx.Done()
				return errorWithOutcome(sink.OutcomeUnknown)
			}
			time.Sleep(5 * time.Millisecond)
			mu.Lock()
			lastSentAt[d.Record.Account] = time.Now()
			mu.Unlock()
			return nil
		})
		var all []message.Record
		for i := range 300 {
			dead := newWebhook("a", fmt.Sprint("dead", i), 0)
			dead.ClientRef = "dead"
			all = append(all, dead, dead, dead)
		}
		queue.insert(false, append(all, append(newWebhooks("a", "x", 1000), newWebhooks("b", "y", 1000)...)...)...)
		h := startDispatcher(t, queue, dispatch.Config{Settings: webhookSettings(channel)})
		defer h.stop()
		start := time.Now()
		time.Sleep(time.Minute)
		mu.Lock()
		defer mu.Unlock()
		for _, account := range []string{"a", "b"} {
			if elapsed := lastSentAt[account].Sub(start); elapsed < 0 || elapsed > 3*time.Second {
				t.Errorf("the healthy messages of %s were sent after %v, want about 1 s", account, elapsed)
			}
		}
		if arrivedCount, repeatedCount := channel.countAcceptedAndDuplicated(); arrivedCount != 2000 ||
			repeatedCount != 0 {
			t.Errorf("%d arrived, %d of them repeatedly; want 2000 and 0", arrivedCount, repeatedCount)
		}
	})
}

// TestPeriodicallyFailingEndpointGetsItsMessages checks that messages get through to an endpoint
// that alternately fails for 1.5 s and works for 1.5 s.
func TestPeriodicallyFailingEndpointGetsItsMessages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, channel, start := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}, time.Now()
		channel.setHandler(func(context.Context, *sink.Delivery) error {
			time.Sleep(10 * time.Millisecond)
			if time.Since(start)%(3*time.Second) < 3*time.Second/2 {
				return errorWithOutcome(sink.OutcomeTemporaryFailure)
			}
			return nil
		})
		queue.insert(false, newWebhooks("a", "x", 10_000)...)
		defer startDispatcher(t, queue, dispatch.Config{Settings: webhookSettings(channel)}).stop()
		time.Sleep(30 * time.Minute)
		if arrived, duplicateCount := channel.countAcceptedAndDuplicated(); arrived < 9_900 || duplicateCount != 0 {
			t.Errorf("%d of 10,000 arrived in half an hour, %d of them repeatedly", arrived, duplicateCount)
		}
	})
}

// TestBacklogLargerThanCacheIsSent checks that a backlog far larger than the cache is sent
// completely, and that the cache stays within its bound.
func TestBacklogLargerThanCacheIsSent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, channel := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}
		settings := webhookSettings(channel)
		settings.CacheBytes = 1 << 20
		var allRecords []message.Record
		// Each message takes over 1 KB, so together the messages are several times larger than the
		// cache.
		for i := range 5000 {
			allRecords = append(allRecords, newWebhook(fmt.Sprint(i%1000), fmt.Sprint(i%2500), i))
		}
		queue.insert(false, allRecords...)
		h := startDispatcher(t, queue, dispatch.Config{Settings: settings})
		defer h.stop()
		maxCached := 0
		for range 600 {
			time.Sleep(100 * time.Millisecond)
			maxCached = max(maxCached, h.Stats()[0].QueuedCount)
		}
		if arrivedCount, duplicateCount := channel.countAcceptedAndDuplicated(); arrivedCount != 5000 ||
			duplicateCount != 0 || queue.pendingCount() != 0 {
			t.Errorf("%d arrived, %d of them repeatedly, %d are left; want 5000, 0 and 0",
				arrivedCount, duplicateCount, queue.pendingCount())
		}
		if maxCached > 1000 {
			t.Errorf("%d messages were cached, want at most 1000", maxCached)
		}
	})
}

// A store call has a high fixed cost, so the backlogs of many accounts must share their reads.
func TestBacklogOfManyAccountsIsReadInLargeBatches(t *testing.T) {
	testenv.SkipIfShort(t)
	synctest.Test(t, func(t *testing.T) {
		jitter := retry.NewJitter(testenv.Seed(t))
		const accounts, perAccount = 200, 100
		queue, channel := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}
		channel.setHandler(func(context.Context, *sink.Delivery) error {
			time.Sleep(jitter.Below(10 * time.Millisecond))
			return nil
		})
		for i := range accounts {
			queue.insert(false, newWebhooks(fmt.Sprint(i), "hook", perAccount)...)
		}
		queue.latency = 2 * time.Millisecond
		h := startDispatcher(t, queue, dispatch.Config{Settings: webhookSettings(channel)})
		queue.waitForPending(0)
		h.stop()
		if perRead := accounts * perAccount / queue.readCount; perRead < 200 {
			t.Errorf("got %d deliveries per read, want at least 200", perRead)
		}
	})
}

// TestIdleDispatcherRarelyReadsStore checks that an idle dispatcher makes few reads, and still
// sends a scheduled message on time.
func TestIdleDispatcherRarelyReadsStore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, channel := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}
		settings := webhookSettings(channel)
		settings.Channels["email"] = dispatch.ChannelSettings{Channel: channel}
		settings.Channels["whatsapp"] = dispatch.ChannelSettings{Channel: channel}
		h := startDispatcher(t, queue, dispatch.Config{Settings: settings})
		defer h.stop()
		time.Sleep(time.Minute)
		queue.readsSinceLastCall()
		m := newWebhook("a", "x", 0)
		m.SendAt, m.Status = time.Now().Add(time.Hour), message.Scheduled
		queue.insert(true, m)
		time.Sleep(time.Hour - time.Millisecond)
		arrivedCount, _ := channel.countAcceptedAndDuplicated()
		if reads := queue.readsSinceLastCall(); arrivedCount != 0 || reads > 12*121 {
			t.Errorf("%d arrived too early, with %d reads; want none, and at most 12 reads per 30 s",
				arrivedCount, reads)
		}
		time.Sleep(10 * time.Millisecond)
		if arrivedCount, _ := channel.countAcceptedAndDuplicated(); arrivedCount != 1 {
			t.Error("the scheduled message was not sent on time")
		}
	})
}

// TestCriticalMessageOvertakesBacklog checks that a critical message is sent ahead of an existing
// backlog when all slots are busy.
func TestCriticalMessageOvertakesBacklog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, channel := newFakeStore().queueForNewProcess(1, 7),
			&fakeChannel{handler: func(context.Context, *sink.Delivery) error {
				time.Sleep(10 * time.Millisecond)
				return nil
			}}
		settings := webhookSettings(channel)
		settings.Slots = 1
		h := startDispatcher(t, queue, dispatch.Config{Settings: settings})
		defer h.stop()
		queue.insert(true, newWebhooks("a", "x", 1000)...)
		time.Sleep(time.Second)
		urgent := newWebhook("a", "x", 0)
		urgent.Priority, urgent.Body = message.Critical, "urgent"
		queue.insert(true, urgent)
		time.Sleep(100 * time.Millisecond)
		for i, body := range channel.acceptedMessageBodies() {
			if body == "urgent" {
				if i > 105 {
					t.Errorf("the critical message was number %d, want it among the first 105", i)
				}
				return
			}
		}
		t.Error("the critical message was not sent within 100 ms")
	})
}

// TestEachServiceHasItsOwnBreaker checks that there is one circuit breaker per channel and one per
// webhook host.
func TestEachServiceHasItsOwnBreaker(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, channel, breakers := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}, newBreakers()
		settings := webhookSettings(channel)
		settings.Channels["email"], settings.Channels["whatsapp"] = dispatch.ChannelSettings{Channel: channel},
			dispatch.ChannelSettings{Channel: channel}
		h := startDispatcher(t, queue, dispatch.Config{Settings: settings, Breakers: breakers})
		defer h.stop()
		for _, destination := range []string{
			"webhook:x.test:443/a", "webhook:x.test:443/b", "webhook:y.test:443/a", "email/example.org", "whatsapp/+49",
		} {
			m := newWebhook("a", "a", 0)
			m.Destination = destination
			queue.insert(true, m)
		}
		time.Sleep(time.Second)
		synctest.Wait()
		var names []string
		for _, s := range breakers.Statuses() {
			names = append(names, s.Name)
		}
		if want := []string{
			"email", "webhook", "webhook:x.test:443", "webhook:y.test:443", "whatsapp",
		}; !slices.Equal(names, want) {
			t.Errorf("got breakers %v, want %v", names, want)
		}
	})
}

// TestMessagesWaitWhileHostBreakerIsOpen checks that messages to an unreachable host wait, apart
// from occasional probes, while other hosts are unaffected. All messages are sent once the host
// recovers.
func TestMessagesWaitWhileHostBreakerIsOpen(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, channel := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}
		requestCount := 0
		var mu sync.Mutex
		channel.setHandler(func(_ context.Context, d *sink.Delivery) error {
			mu.Lock()
			defer mu.Unlock()
			if strings.HasPrefix(d.Record.Destination, "webhook:x.test") {
				requestCount++
				return unreachableServiceError()
			}
			return nil
		})
		h := startDispatcher(t, queue, dispatch.Config{Settings: webhookSettings(channel)})
		defer h.stop()
		for i := range 50 {
			queue.insert(true, newWebhooks("a", fmt.Sprint(i), 20)...)
		}
		otherHostWebhook := newWebhook("a", "x", 0)
		otherHostWebhook.Destination = "webhook:y.test:443/x"
		queue.insert(true, otherHostWebhook)
		time.Sleep(10 * time.Minute)
		synctest.Wait()
		if arrivedCount, _ := channel.countAcceptedAndDuplicated(); arrivedCount != 1 || requestCount > 60 {
			t.Errorf("%d arrived while the host was down, and it got %d requests; want 1 and at most 60",
				arrivedCount, requestCount)
		}
		waitingWebhook := newWebhook("a", "3", 0)
		if reason, until := h.holdReason(&waitingWebhook); reason != sink.HoldReasonBreakerOpen || until.IsZero() {
			t.Errorf("got hold reason %q until %v, want %q with an end time", reason, until, sink.HoldReasonBreakerOpen)
		}
		channel.setHandler(nil)
		time.Sleep(10 * time.Minute)
		synctest.Wait()
		if arrivedCount, repeated := channel.countAcceptedAndDuplicated(); arrivedCount != 1001 || repeated != 0 {
			t.Errorf("%d arrived after the host recovered, %d of them repeatedly; want 1001 and 0",
				arrivedCount, repeated)
		}
	})
}

// A message that meets a probe in flight must not wait for that probe's timeout. The probe's own
// message may be the only other one, and fail for good.
func TestMessageProbesAfterBackoffThatIsShorterThanTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, channel := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}
		channel.setHandler(func(context.Context, *sink.Delivery) error {
			time.Sleep(time.Second)
			return unreachableServiceError()
		})
		settings := webhookSettings(channel)
		settings.MaxAttempts = 1
		breakers := newBreakersWithSettings(breaker.Settings{
			FailureThreshold: 1, Timeout: 30 * time.Second, RecoveryTime: 2 * time.Second,
		})
		h := startDispatcher(t, queue, dispatch.Config{Settings: settings, Breakers: breakers})
		defer h.stop()

		queue.insert(true, newWebhook("a", "opens", 0))
		time.Sleep(5 * time.Second)
		queue.insert(true, newWebhook("a", "probes", 0))
		time.Sleep(500 * time.Millisecond)
		queue.insert(true, newWebhook("a", "waits", 0))
		time.Sleep(500 * time.Millisecond)
		channel.setHandler(nil)

		// The failed probe has doubled the backoff.
		time.Sleep(4 * time.Second)
		synctest.Wait()
		if arrivedCount, _ := channel.countAcceptedAndDuplicated(); arrivedCount != 1 {
			t.Errorf("%d messages have arrived at the end of the backoff, want 1", arrivedCount)
		}
	})
}

// TestChannelObeysRateAndConcurrencyLimits checks that a node uses only its share of MaxPerSecond,
// and does not exceed MaxConcurrency.
func TestChannelObeysRateAndConcurrencyLimits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue := newFakeStore().queueForNewProcess(1, 7)
		channel := &fakeChannel{handler: func(context.Context, *sink.Delivery) error {
			time.Sleep(200 * time.Millisecond)
			return nil
		}}
		settings := dispatch.Settings{
			Channels: map[string]dispatch.ChannelSettings{
				"email": {Channel: channel, MaxPerSecond: 30, MaxConcurrency: 8},
			},
		}
		h := startDispatcher(t, queue, dispatch.Config{Settings: settings, NodeCount: func() int { return 3 }})
		defer h.stop()
		records := newWebhooks("a", "", 1000)
		for i := range records {
			records[i].Channel, records[i].Destination = message.ChannelEmail, "email"
		}
		queue.insert(true, records...)
		time.Sleep(60 * time.Second)
		if arrivedCount, _ := channel.countAcceptedAndDuplicated(); arrivedCount < 590 || arrivedCount > 610 {
			t.Errorf("%d arrived in a minute, want 10 per second", arrivedCount)
		}
		settings.Channels["email"] = dispatch.ChannelSettings{Channel: channel, MaxConcurrency: 8}
		h.Configure(settings)
		time.Sleep(20 * time.Second)
		if arrivedCount, _ := channel.countAcceptedAndDuplicated(); arrivedCount != 1000 || channel.maxInFlight != 8 {
			t.Errorf("%d arrived, with up to %d concurrent requests; want 1000 and 8",
				arrivedCount, channel.maxInFlight)
		}
	})
}

// TestMessagesWaitWhileChannelIsDisabled checks that messages wait while their channel is disabled,
// and are sent once the channel is enabled.
func TestMessagesWaitWhileChannelIsDisabled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, channel := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}
		h := startDispatcher(t, queue, dispatch.Config{})
		defer h.stop()
		queue.insert(true, newWebhooks("a", "x", 100)...)
		time.Sleep(time.Hour)
		m := newWebhook("a", "x", 0)
		if reason, _ := h.holdReason(&m); reason != sink.HoldReasonChannelDisabled {
			t.Errorf("got hold reason %q, want %q", reason, sink.HoldReasonChannelDisabled)
		}
		h.Configure(webhookSettings(channel))
		time.Sleep(time.Second)
		if arrived, _ := channel.countAcceptedAndDuplicated(); arrived != 100 {
			t.Errorf("%d arrived a second after the channel was enabled, want 100", arrived)
		}
	})
}

// TestSuspendedAccountSendsNothing checks that a suspended account's messages are neither sent nor
// loaded into the dispatcher's cache. Other accounts' messages must still be sent at the full rate.
// When the suspension ends, the account's messages must be sent.
func TestSuspendedAccountSendsNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, channel := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}
		settings := webhookSettings(channel)
		settings.Channels["webhook"] = dispatch.ChannelSettings{Channel: channel, MaxPerSecond: 100}
		var suspended atomic.Bool
		h := startDispatcher(t, queue,
			dispatch.Config{Settings: settings, Policy: fakePolicy{isSuspended: func(account string) bool {
				return account == "a" && suspended.Load()
			}}})
		defer h.stop()
		queue.insert(true, newWebhooks("a", "x", 5000)...)
		time.Sleep(time.Second)
		suspended.Store(true)
		h.ReevaluateDeliveries()
		synctest.Wait()
		arrivedBefore, _ := channel.countAcceptedAndDuplicated()
		queue.insert(true, newWebhooks("a", "y", 1000)...)
		queue.insert(true, newWebhooks("b", "x", 1000)...)
		time.Sleep(11 * time.Second)
		if arrivedCount, _ := channel.countAcceptedAndDuplicated(); arrivedCount != arrivedBefore+1000 {
			t.Errorf("%d arrived, want the %d from before and the other account's 1000", arrivedCount, arrivedBefore)
		}
		for _, s := range h.Stats() {
			if s.QueuedCount > 0 {
				t.Errorf("%d messages are cached, want none", s.QueuedCount)
			}
		}
		m := newWebhook("a", "x", 0)
		if reason, _ := h.holdReason(&m); reason != sink.HoldReasonSuspended {
			t.Errorf("got hold reason %q, want %q", reason, sink.HoldReasonSuspended)
		}
		suspended.Store(false)
		h.ReevaluateDeliveries()
		time.Sleep(61 * time.Second)
		if arrivedCount, repeatedCount := channel.countAcceptedAndDuplicated(); arrivedCount != 7000 ||
			repeatedCount > 0 {
			t.Errorf("%d arrived, %d repeatedly; want all 7000 once", arrivedCount, repeatedCount)
		}
	})
}

// TestCancelSucceedsUnlessInFlight checks that a pending message can be canceled whether or not it
// is in the dispatcher's cache. Canceling must fail if an attempt is in flight or if another node
// owns the message.
func TestCancelSucceedsUnlessInFlight(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store, channel := newFakeStore(), &fakeChannel{handler: func(context.Context, *sink.Delivery) error {
			time.Sleep(time.Second)
			return retryAfterError(sink.OutcomeTemporaryFailure, time.Minute, false)
		}}
		queue := store.queueForNewProcess(1, 7)
		h := startDispatcher(t, queue, dispatch.Config{Settings: webhookSettings(channel)})
		defer h.stop()
		// The second message waits, because the initial concurrency limit is 1.
		queue.insert(true, newWebhooks("a", "x", 2)...)
		time.Sleep(10 * time.Millisecond)
		firstID, secondID := message.ID{}, message.ID{}
		for id := range queue.rows {
			if firstID.IsZero() || id.Compare(firstID) < 0 {
				firstID, secondID = id, firstID
			} else {
				secondID = id
			}
		}
		cancel := func(when string, id message.ID, want error) {
			t.Helper()
			if _, err := cancelOne(t.Context(), h.Dispatcher, id); !errors.Is(err, want) {
				t.Errorf("cancel %s: got %v, want %v", when, err, want)
			}
		}
		cancel("during the attempt", firstID, errNotCanceled)
		cancel("before the attempt", secondID, nil)
		time.Sleep(10 * time.Second)
		if n := queue.countByStatus()[message.Canceled]; n != 2 {
			t.Errorf("%d are canceled once the attempt has failed, want 2", n)
		}
		cancel("a second time", firstID, errNotCanceled)

		store.queueForNewProcess(2, 8).insert(false, newWebhook("a", "x", 0))
		for id := range queue.rows {
			cancel("another node's message", id, errNotCanceled)
		}
		time.Sleep(time.Hour)
		if n := queue.countByStatus()[message.Canceled]; n != 2 {
			t.Errorf("%d are canceled after an hour, want 2", n)
		}
	})
}

// TestEvictedMessagesAreNotSent checks that cached messages are not sent after the store deletes
// their deliveries. The store deletes a delivery when a delivery report shows that the message was
// already sent.
func TestEvictedMessagesAreNotSent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, channel := newFakeStore().queueForNewProcess(1, 7),
			&fakeChannel{handler: func(context.Context, *sink.Delivery) error {
				time.Sleep(time.Second)
				return nil
			}}
		h := startDispatcher(t, queue, dispatch.Config{Settings: webhookSettings(channel)})
		defer h.stop()
		queue.insert(true, newWebhooks("a", "x", 10)...)
		time.Sleep(10 * time.Millisecond)
		queue.mu.Lock()
		var ids []message.ID
		for id, row := range queue.rows {
			ids = append(ids, id)
			queue.removeRow(row)
		}
		queue.mu.Unlock()
		h.EvictFromCache(ids)
		time.Sleep(time.Minute)
		if arrived, _ := channel.countAcceptedAndDuplicated(); arrived != 1 {
			t.Errorf("%d arrived, want only the one that was being sent", arrived)
		}
	})
}

type confirmingProviders struct{ simulated.Providers }

func (confirmingProviders) ConfirmsDelivery(*message.Message) bool { return true }

func (confirmingProviders) ObserveSimulatedAttempt(*message.Message, string) {}

// TestMessagesInTestModeBypassRealChannels checks that a test message's recipient address
// determines the message's simulated outcome. No real channel or circuit breaker may be used.
func TestMessagesInTestModeBypassRealChannels(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, channel, breakers := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}, newBreakers()
		settings := webhookSettings(channel)
		settings.Channels[sink.TestChannelName] = dispatch.ChannelSettings{
			Channel: simulated.Channel{Providers: confirmingProviders{}},
		}
		h := startDispatcher(t, queue, dispatch.Config{Settings: settings, Breakers: breakers})
		defer h.stop()
		for _, outcome := range []string{"delivered", "failed", "slow", "throttled"} {
			m := newWebhook("a", outcome, 0)
			m.Test, m.Destination = true, "test:"+m.Destination
			queue.insert(true, m)
		}
		time.Sleep(time.Minute)
		if got := queue.countByStatus(); got[message.Delivered] != 3 || got[message.Failed] != 1 {
			t.Errorf("got statuses %v, want 3 delivered and 1 failed", got)
		}
		if arrivedCount, _ := channel.countAcceptedAndDuplicated(); arrivedCount != 0 || len(breakers.Statuses()) != 0 {
			t.Errorf("the real channel got %d requests, and the breakers are %+v; want none of either",
				arrivedCount, breakers.Statuses())
		}
	})
}

// TestChannelPanicIsRecovered checks that a panic while sending one message does not crash the
// process.
func TestChannelPanicIsRecovered(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, channel := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}
		channel.setHandler(func(_ context.Context, d *sink.Delivery) error {
			if d.Record.Body == "a x 0" && d.Attempt == 1 {
				panic("a library's bug")
			}
			return nil
		})
		h := startDispatcher(t, queue, dispatch.Config{Settings: webhookSettings(channel)})
		defer h.stop()
		queue.insert(true, newWebhooks("a", "x", 10)...)
		time.Sleep(time.Minute)
		if arrivedCount, _ := channel.countAcceptedAndDuplicated(); arrivedCount != 10 {
			t.Errorf("%d of 10 arrived", arrivedCount)
		}
	})
}

type slowlyReadingQueue struct{ sink.Queue }

func (q slowlyReadingQueue) ReadSubqueues(
	ctx context.Context, cursors []sink.SubqueueCursor, maxBytes int,
) ([]*sink.Delivery, bool, error) {
	time.Sleep(600 * time.Millisecond)
	return q.Queue.ReadSubqueues(ctx, cursors, maxBytes)
}

// After an outage or a takeover, all deliveries must be read from a store that is busy. Critical
// messages must catch up although they arrive faster than an equal part of each read supplies them.
func TestCriticalMessagesCatchUpBesideBacklogInSlowStore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, channel := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}
		channel.setHandler(func(context.Context, *sink.Delivery) error {
			time.Sleep(time.Millisecond) // the next read begins while the messages are being sent
			return nil
		})
		for i := range 100 {
			queue.insert(false, newWebhooks(fmt.Sprint("bulk", i), "x", 200)...)
		}
		insertCritical := func(count int, notify bool) {
			messages := newWebhooks("codes", "x", count)
			for i := range messages {
				messages[i].Priority = message.Critical
			}
			queue.insert(notify, messages...)
		}
		insertCritical(200, false)
		settings := webhookSettings(channel)
		settings.Channels["webhook"] = dispatch.ChannelSettings{Channel: channel, MaxConcurrency: 3}
		h := startDispatcherWithWrappedQueue(t, queue, slowlyReadingQueue{queue}, dispatch.Config{Settings: settings})
		defer h.stop()
		for range 5 {
			insertCritical(40, true)
			time.Sleep(time.Second)
		}
		if queue.pendingCount() < 1000 {
			t.Fatal("the backlog did not last")
		}
		isBulk := func(body string) bool { return strings.HasPrefix(body, "bulk") }
		if sent := len(slices.DeleteFunc(channel.acceptedMessageBodies(), isBulk)); sent != 400 {
			t.Errorf("%d of 400 critical messages were sent", sent)
		}
	})
}

// A read begins while messages of the previous one are still waiting for a request. The reads must
// grow all the same, because the receiver then finishes them long before the store responds.
func TestReadsFromSlowStoreKeepGrowing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue := newFakeStore().queueForNewProcess(1, 7)
		channel := &fakeChannel{handler: func(context.Context, *sink.Delivery) error {
			time.Sleep(10 * time.Millisecond)
			return nil
		}}
		messages := newWebhooks("a", "x", 1000)
		queue.insert(false, messages...)
		h := startDispatcherWithWrappedQueue(t, queue, slowlyReadingQueue{queue},
			dispatch.Config{Settings: webhookSettings(channel)})
		defer h.stop()
		time.Sleep(6 * time.Second) // nine reads, from 8 messages up to 512
		if sent := len(channel.acceptedMessageBodies()); sent != len(messages) {
			t.Errorf("%d of %d messages were sent", sent, len(messages))
		}
	})
}

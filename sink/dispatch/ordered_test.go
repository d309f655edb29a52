package dispatch_test

import (
	"context"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/sink/retry"
	"forebay/wal/message"
)

// orderedHarness is a dispatcher with one ordered destination, whose requests take a second.
type orderedHarness struct {
	*harness
	channel   fakeChannel
	unordered atomic.Bool      // turns the destination's ordering off
	records   []message.Record // messages to the destination in ID order, not yet inserted
}

func runWithOrderedDestination(t *testing.T, test func(*testing.T, *orderedHarness)) {
	synctest.Test(t, func(t *testing.T) {
		h := &orderedHarness{records: newWebhooks("a", "ordered", 300)}
		for i := range h.records {
			now := uint64(time.Now().UnixMilli())
			h.records[i].ID = message.NewID(now, uint16(i), 1, message.Normal, 0)
		}
		h.channel.handler = func(context.Context, *sink.Delivery) error {
			time.Sleep(time.Second)
			return nil
		}
		cfg := dispatch.Config{Settings: webhookSettings(&h.channel)}
		cfg.Settings.CacheBytes = 32 << 10 // room for about ten deliveries
		cfg.Policy = fakePolicy{isOrdered: func(destination string) bool {
			return strings.HasSuffix(destination, "/ordered") && !h.unordered.Load()
		}}
		h.harness = startDispatcher(t, newFakeStore().queueForNewProcess(1, 1), cfg)
		defer h.stop()
		synctest.Wait()
		test(t, h)
	})
}

// expectAfter waits, and then checks that the channel has accepted exactly the given messages.
func (h *orderedHarness) expectAfter(t *testing.T, wait time.Duration, records ...message.Record) {
	t.Helper()
	time.Sleep(wait)
	synctest.Wait()
	var want []string
	for _, r := range records {
		want = append(want, r.Body)
	}
	if got := h.channel.acceptedMessageBodies(); !slices.Equal(got, want) {
		t.Fatalf("got %q, want %q", got, want)
	}
}

func (h *orderedHarness) holdWatermarkAt(r message.Record) {
	watermark := sink.MaxDrainWatermark()
	watermark[r.Priority] = r.ID
	h.SetDrainWatermark(watermark)
}

func TestOnlyOrderedDestinationsWaitForTheDrain(t *testing.T) {
	runWithOrderedDestination(t, func(t *testing.T, h *orderedHarness) {
		other := newWebhook("a", "other", 0)
		h.holdWatermarkAt(h.records[0])
		h.queue.insert(true, h.records[1], other)
		h.expectAfter(t, time.Second, other)
		h.expectAfter(t, 5*time.Minute, other) // long enough for a false alarm of the watchdog
		h.queue.insert(true, h.records[0])
		h.SetDrainWatermark(sink.MaxDrainWatermark())
		h.expectAfter(t, time.Second, other, h.records[0])
		h.expectAfter(t, time.Second, other, h.records[0], h.records[1])
	})
}

// A quiet account's messages reach the store long before the watermark reaches them.
func TestOrderedDestinationIsReadOnlyOnceWatermarkPassesItsNextMessage(t *testing.T) {
	runWithOrderedDestination(t, func(t *testing.T, h *orderedHarness) {
		h.holdWatermarkAt(h.records[0])
		h.queue.insert(true, h.records[200])
		h.expectAfter(t, time.Second)
		h.queue.insert(true, h.records[10])
		h.queue.readsSinceLastCall()
		for _, r := range h.records[:11] {
			h.holdWatermarkAt(r)
			h.expectAfter(t, 10*time.Millisecond)
		}
		if n := h.queue.readsSinceLastCall(); n > 0 {
			t.Errorf("the store was read %d times", n)
		}
		h.holdWatermarkAt(h.records[11])
		h.expectAfter(t, time.Second, h.records[10])
	})
}

func TestOrderedBacklogSurvivesShuffledInsertsLostHandoffsAndFullCache(t *testing.T) {
	runWithOrderedDestination(t, func(t *testing.T, h *orderedHarness) {
		random := rand.New(rand.NewPCG(testenv.Seed(t), 0))
		h.channel.setHandler(nil)
		h.queue.mu.Lock()
		h.queue.latency = 5 * time.Millisecond
		h.queue.mu.Unlock()
		for group := range slices.Chunk(h.records, 2+random.IntN(30)) {
			h.holdWatermarkAt(group[0])
			for _, i := range random.Perm(len(group)) {
				h.queue.insert(random.IntN(4) > 0, group[i])
				time.Sleep(time.Duration(random.IntN(8)) * time.Millisecond)
			}
		}
		h.SetDrainWatermark(sink.MaxDrainWatermark())
		h.expectAfter(t, time.Minute, h.records...)
	})
}

func TestRetryInFlightDoesNotDelayOrderedFirstAttempts(t *testing.T) {
	runWithOrderedDestination(t, func(t *testing.T, h *orderedHarness) {
		h.channel.setHandler(func(_ context.Context, d *sink.Delivery) error {
			if d.Record.ID != h.records[0].ID {
				return nil
			}
			time.Sleep(time.Duration(d.Attempt-1) * 9 * time.Second)
			return responseError(sink.OutcomeTemporaryFailure, "500")
		})
		h.queue.insert(true, h.records[0])
		time.Sleep(3 * time.Second)
		h.queue.insert(true, h.records[1:3]...)
		h.expectAfter(t, 0, h.records[1:3]...)
	})
}

func TestOrderedMessageKeepsItsPlaceIfNoRequestWasMade(t *testing.T) {
	runWithOrderedDestination(t, func(t *testing.T, h *orderedHarness) {
		var calls atomic.Int32
		h.channel.setHandler(func(context.Context, *sink.Delivery) error {
			if calls.Add(1) <= 3 {
				return errorWithoutResponse(sink.OutcomeNotAttempted)
			}
			return nil
		})
		h.queue.insert(true, h.records[:5]...)
		h.expectAfter(t, time.Second)
		h.expectAfter(t, 5*time.Second, h.records[:5]...) // each backoff is 1 to 2 s
	})
}

func TestOrderedMessageKeepsItsPlaceWhileEndpointIsUnavailable(t *testing.T) {
	for name, err := range map[string]error{
		"429":             responseError(sink.OutcomeThrottled, "429"),
		"502":             responseError(sink.OutcomeTemporaryFailure, "502"),
		"503":             responseError(sink.OutcomeTemporaryFailure, "503"),
		"504":             responseError(sink.OutcomeTemporaryFailure, "504"),
		"no connection":   unreachableServiceError(),
		"lost connection": errorWithoutResponse(sink.OutcomeUnknown),
	} {
		t.Run(name, func(t *testing.T) {
			runWithOrderedDestination(t, func(t *testing.T, h *orderedHarness) {
				var requests atomic.Int32
				h.channel.setHandler(func(context.Context, *sink.Delivery) error {
					if n := requests.Add(1); n >= 2 && n <= 4 {
						return err
					}
					return nil
				})
				h.queue.insert(true, h.records[:5]...)
				time.Sleep(time.Second / 4)
				waiting := h.records[1]
				waiting.Status = message.Queued
				if got := h.LiveMessageState(&waiting).Attempts; len(got) != 1 {
					t.Errorf("the waiting message shows the attempts %+v, want one", got)
				}
				h.expectAfter(t, maxOrderedStall/2, h.records[:5]...)
				if got := h.queue.state(waiting.ID).Attempts; len(got) != 4 {
					t.Errorf("the store has the attempts %+v, want all four", got)
				}
			})
		})
	}
}

const maxOrderedStall = time.Minute

func TestOrderedMessagesWaitOnlyOnceForEndpointThatStaysUnavailable(t *testing.T) {
	runWithOrderedDestination(t, func(t *testing.T, h *orderedHarness) {
		var isDown atomic.Bool
		var lastAttempted atomic.Pointer[sink.Delivery]
		isDown.Store(true)
		h.channel.setHandler(func(_ context.Context, d *sink.Delivery) error {
			if !d.Record.HasAttempts() {
				lastAttempted.Store(d)
			}
			if isDown.Load() {
				return responseError(sink.OutcomeTemporaryFailure, "503")
			}
			return nil
		})
		expectReached := func(wait time.Duration, want int) {
			t.Helper()
			time.Sleep(wait)
			synctest.Wait()
			if got := lastAttempted.Load().Record.Body; got != h.records[want].Body {
				t.Fatalf("the last first attempt was for %q, want number %d", got, want)
			}
		}
		h.queue.insert(true, h.records[:5]...)
		expectReached(maxOrderedStall-1, 0)
		expectReached(15*time.Second, 4) // the longest backoff in an outage
		time.Sleep(time.Hour)
		h.queue.insert(true, h.records[5:7]...)
		expectReached(0, 6)

		isDown.Store(false)
		time.Sleep(5 * time.Hour)
		isDown.Store(true)
		h.queue.insert(true, h.records[7:9]...)
		expectReached(maxOrderedStall-1, 7)
	})
}

func TestOtherSuccessesDoNotExtendWaitForOrderedMessage(t *testing.T) {
	runWithOrderedDestination(t, func(t *testing.T, h *orderedHarness) {
		h.channel.setHandler(func(_ context.Context, d *sink.Delivery) error {
			if d.Record.ID == h.records[0].ID {
				return responseError(sink.OutcomeTemporaryFailure, "504")
			}
			return nil
		})
		h.queue.insert(true, h.records[:2]...)
		for i := range 80 {
			other := newWebhook("a", "ordered", 1000+i)
			other.Priority = message.High
			h.queue.insert(true, other)
			time.Sleep(time.Second)
		}
		if !slices.Contains(h.channel.acceptedMessageBodies(), h.records[1].Body) {
			t.Error("the second message still waits for the first")
		}
	})
}

func TestOrderedMessageKeepsItsPlaceIfCancellationFails(t *testing.T) {
	runWithOrderedDestination(t, func(t *testing.T, h *orderedHarness) {
		h.queue.insert(true, h.records[:3]...)
		synctest.Wait()
		h.queue.setDown(true)
		if _, err := cancelOne(t.Context(), h.Dispatcher, h.records[1].ID); err == nil {
			t.Fatal("the cancellation succeeded without a store")
		}
		h.queue.setDown(false)
		h.expectAfter(t, 3*time.Second, h.records[:3]...)
	})
}

func TestOrderingAppliesToMessagesThatAreAlreadyWaiting(t *testing.T) {
	runWithOrderedDestination(t, func(t *testing.T, h *orderedHarness) {
		h.unordered.Store(true)
		h.queue.insert(true, h.records[0], h.records[2], h.records[1])
		synctest.Wait()
		h.unordered.Store(false)
		h.expectAfter(t, 2*time.Second, h.records[:2]...)
	})
}

// All accounts share the storeReader. If each busy ordered destination needed a read of its own,
// the backlogs of other accounts would wait behind those reads.
func TestBusyOrderedDestinationsShareStoreReads(t *testing.T) {
	runWithOrderedDestination(t, func(t *testing.T, h *orderedHarness) {
		const rounds = 40
		h.Configure(webhookSettings(&h.channel)) // the default cache size
		synctest.Wait()
		readsBefore := h.queue.readCount
		for round := range rounds {
			var batch []message.Record
			for account := range 20 {
				batch = append(batch, newWebhook(strconv.Itoa(account), "ordered", round))
			}
			h.queue.insert(true, batch...)
			time.Sleep(10 * time.Millisecond)
		}
		synctest.Wait()
		if reads := h.queue.readCount - readsBefore; reads > rounds {
			t.Errorf("%d inserts caused %d reads", rounds, reads)
		}
	})
}

func TestTurningOrderingOffReleasesMessagesThatWaitForAPredecessor(t *testing.T) {
	runWithOrderedDestination(t, func(t *testing.T, h *orderedHarness) {
		h.holdWatermarkAt(h.records[0])
		h.queue.insert(true, h.records[1])
		h.expectAfter(t, time.Second)
		h.unordered.Store(true)
		h.expectAfter(t, 30*time.Second, h.records[1]) // the next scan triggers a read
	})
}

func TestNewMessagesPassHeldOnesUnlessOrdered(t *testing.T) {
	runWithOrderedDestination(t, func(t *testing.T, h *orderedHarness) {
		h.queue.insert(true, h.records[:2]...)
		time.Sleep(time.Second / 2) // the first is in flight, and the second is cached
		h.queue.updateOwnership(func(o *sink.QueueOwnership) {
			o.DeliveryPaused, o.Pause.Since = true, time.Now()
		})
		held := newWebhooks("a", "other", 100) // more than the cache holds
		h.queue.insert(true, held...)
		time.Sleep(time.Second)
		other, ordered := newWebhook("a", "other", 1000), newWebhook("a", "ordered", 1000)
		h.ReevaluateDeliveries()
		h.queue.insert(true, other, ordered)
		h.expectAfter(t, 2*time.Second, h.records[0], other)
		h.expectAfter(t, 10*time.Minute, h.records[0], other)

		h.queue.updateOwnership(func(o *sink.QueueOwnership) { o.DeliveryPaused = false })
		time.Sleep(2 * time.Minute)
		got := h.channel.acceptedMessageBodies()
		if len(got) != 104 || slices.Index(got, ordered.Body) < slices.Index(got, h.records[1].Body) {
			t.Errorf("got %q, want 104 messages with the ordered ones in order", got)
		}
	})
}

// slowlyScanningQueue is a store in which an old transaction has preserved many dead rows.
type slowlyScanningQueue struct{ *fakeQueue }

func (q slowlyScanningQueue) ScanSubqueues(
	ctx context.Context, after sink.Subqueue, limit int,
) ([]sink.Subqueue, error) {
	if err := retry.Sleep(ctx, 10*time.Second); err != nil {
		return nil, err
	}
	return q.fakeQueue.ScanSubqueues(ctx, after, limit)
}

func TestSlowScanDoesNotDelayOrderedDestination(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h, queue := &orderedHarness{}, newFakeStore().queueForNewProcess(1, 1)
		cfg := dispatch.Config{Settings: webhookSettings(&h.channel)}
		cfg.Policy = fakePolicy{isOrdered: func(string) bool { return true }}
		h.harness = startDispatcherWithWrappedQueue(t, queue, slowlyScanningQueue{queue}, cfg)
		defer h.stop()
		time.Sleep(time.Second)
		record := newWebhook("a", "ordered", 0)
		queue.insert(true, record)
		h.expectAfter(t, 0, record)
	})
}

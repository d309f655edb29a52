package dispatch_test

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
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

// simulatedReceiver takes a log-normal time for each request.
type simulatedReceiver struct {
	fakeChannel
	median   atomic.Int64 // a time.Duration
	timeouts atomic.Int32
}

// newSimulatedReceiver returns a receiver that queues the requests beyond its number of workers.
func newSimulatedReceiver(t *testing.T, workers int, median time.Duration, sigma float64) *simulatedReceiver {
	r := &simulatedReceiver{}
	r.median.Store(int64(median))
	busy, rng := make(chan struct{}, workers), rand.New(rand.NewPCG(testenv.Seed(t), 0))
	r.handler = func(ctx context.Context, _ *sink.Delivery) error {
		busy <- struct{}{}
		defer func() { <-busy }()
		r.mu.Lock()
		duration := time.Duration(float64(r.median.Load()) * math.Exp(sigma*rng.NormFloat64()))
		r.mu.Unlock()
		if retry.Sleep(ctx, duration) != nil {
			r.timeouts.Add(1)
			return errorWithOutcome(sink.OutcomeUnknown)
		}
		return nil
	}
	return r
}

const unlimitedWorkers = 1 << 20

// takeMaxInFlight returns the most requests that were in flight since the previous call.
func (c *fakeChannel) takeMaxInFlight() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	defer func() { c.maxInFlight = c.inFlight }()
	return c.maxInFlight
}

// targets has an endpoint and a provider, which both learn their limits.
var targets = map[string]string{"endpoint": "webhook:x.test:443/x", "provider": "sms"}

func settingsForTargets(c sink.Channel) dispatch.Settings {
	return dispatch.Settings{AttemptTimeout: 15 * time.Second,
		Channels: map[string]dispatch.ChannelSettings{"webhook": {Channel: c}, "sms": {Channel: c}}}
}

func newMessagesTo(destination string, n int) []message.Record {
	records := newWebhooks("a", "x", n)
	for i := range records {
		records[i].Destination = destination
	}
	return records
}

func TestBacklogDrainsAtCapacityOfSmallReceiver(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	const backlog, workers, mean = 10_000, 8, 100 * time.Millisecond
	for name, destination := range targets {
		// If response times vary, or other nodes send too, the peak is a matter of chance.
		for _, c := range []struct {
			sigma       float64
			nodes       int
			maxInFlight int
		}{{0, 1, 64}, {0.7, 1, math.MaxInt}, {0.7, 3, math.MaxInt}} {
			t.Run(fmt.Sprintf("%s/sigma=%v/nodes=%d", name, c.sigma, c.nodes), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					median := time.Duration(float64(mean) / math.Exp(c.sigma*c.sigma/2))
					receiver, store := newSimulatedReceiver(t, workers, median, c.sigma), newFakeStore()
					start := time.Now()
					for node := range c.nodes {
						queue := store.queueForNewProcess(uint16(node+1), sink.QueueID(node+1))
						queue.insert(false, newMessagesTo(destination, backlog/c.nodes)...)
						defer startDispatcher(t, queue, dispatch.Config{Settings: settingsForTargets(receiver)}).stop()
					}
					store.waitForPending(0)
					utilization := float64(backlog*mean/workers) / float64(time.Since(start))
					maxInFlight, timeouts := receiver.takeMaxInFlight(), receiver.timeouts.Load()
					t.Logf("%.2f of the capacity, %d in flight", utilization, maxInFlight)
					if utilization < 0.9 || maxInFlight > c.maxInFlight || timeouts > 0 {
						t.Errorf(
							"used %.2f of the capacity, with %d in flight and %d timeouts; want 0.9, at most %d, and 0",
							utilization, maxInFlight, timeouts, c.maxInFlight)
					}
				})
			})
		}
	}
}

// sendAtRate inserts perSecond messages each second, and returns the most that were waiting for
// their request, as a number of seconds' worth.
func sendAtRate(h *harness, destination string, perSecond int, duration time.Duration) (maxBacklog float64) {
	for range duration / (20 * time.Millisecond) {
		h.queue.insert(true, newMessagesTo(destination, perSecond/50)...)
		time.Sleep(20 * time.Millisecond)
		waiting := h.queue.pendingCount() - h.UnrecordedOutcomeCount()
		for _, s := range h.Stats() {
			waiting -= s.InFlightCount
		}
		maxBacklog = max(maxBacklog, float64(waiting)/float64(perSecond))
	}
	return maxBacklog
}

// A receiver that is slow, or becomes slower, regardless of its load gets as many concurrent
// requests as the rate of messages needs.
func TestConcurrencyFollowsDemand(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	for name, destination := range targets {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				receiver := newSimulatedReceiver(t, unlimitedWorkers, 0, 0.05)
				h := startDispatcher(t, newFakeStore().queueForNewProcess(1, 1),
					dispatch.Config{Settings: settingsForTargets(receiver)})
				defer h.stop()
				for _, median := range []time.Duration{
					150 * time.Millisecond, 10 * time.Millisecond, 900 * time.Millisecond,
				} {
					receiver.median.Store(int64(median))
					sendAtRate(h, destination, 200, 45*time.Second)
					backlog := sendAtRate(h, destination, 200, 15*time.Second)
					t.Logf("%v: backlog %.2f s, %d in flight", median, backlog, receiver.takeMaxInFlight())
					if backlog > 0.5 {
						t.Errorf("with responses after %v, messages waited for %.2f s", median, backlog)
					}
				}
			})
		})
	}
}

func TestEndpointKeepsItsLimitWhileIdleAndRaisesItOnlyWhileUsed(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	synctest.Test(t, func(t *testing.T) {
		receiver, destination := newSimulatedReceiver(t, unlimitedWorkers, 100*time.Millisecond, 0), targets["endpoint"]
		settings := settingsForTargets(receiver)
		settings.CacheBytes = 4 << 20 // remembers about 1,300 endpoints
		h := startDispatcher(t, newFakeStore().queueForNewProcess(1, 1), dispatch.Config{Settings: settings})
		defer h.stop()
		firstWave := func(n int) int {
			time.Sleep(time.Hour)
			receiver.takeMaxInFlight()
			h.queue.insert(true, newMessagesTo(destination, n)...)
			synctest.Wait()
			defer h.queue.waitForPending(0)
			return receiver.takeMaxInFlight()
		}
		for range 100 {
			firstWave(1)
		}
		if n := firstWave(500); n != 3 {
			t.Errorf("after single requests, a burst began with %d requests, want 3", n)
		}
		for i := range 3000 {
			h.queue.insert(true, newWebhook("hostile", fmt.Sprint(i), 0))
		}
		if n := firstWave(100); n != 100 {
			t.Errorf("an hour after a burst, the next one began with %d requests, want 100", n)
		}
		if err := h.DestinationChanged(t.Context(), "a", destination); err != nil {
			t.Fatal(err)
		}
		if n := firstWave(100); n != 1 {
			t.Errorf("after a change of the endpoint, a burst began with %d requests, want 1", n)
		}
	})
}

func TestShareOfSlotsIsUpperBound(t *testing.T) {
	for name, destination := range targets {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				receiver := newSimulatedReceiver(t, unlimitedWorkers, 100*time.Millisecond, 0)
				settings := settingsForTargets(receiver)
				settings.Slots = 106 // 6 are only for critical messages
				h := startDispatcher(t, newFakeStore().queueForNewProcess(1, 1), dispatch.Config{Settings: settings})
				defer h.stop()
				h.queue.insert(true, newMessagesTo(destination, 1000)...)
				h.queue.waitForPending(0)
				if n := receiver.takeMaxInFlight(); n != 32 {
					t.Errorf("got %d requests in flight, want 32", n)
				}
			})
		})
	}
}

func TestFastEndpointThatHangsDoesNotDelayOtherAccount(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var isHung atomic.Bool
		channel := &fakeChannel{handler: func(ctx context.Context, d *sink.Delivery) error {
			if isHung.Load() && d.Record.Account == "a" {
				return respondAfter(time.Hour)(ctx, d)
			}
			return respondAfter(10*time.Millisecond)(ctx, d)
		}}
		settings := webhookSettings(channel)
		settings.Slots = 100
		h := startDispatcher(t, newFakeStore().queueForNewProcess(1, 1), dispatch.Config{Settings: settings})
		defer h.stop()
		h.queue.insert(true, append(newWebhooks("a", "x", 500), newWebhook("b", "y", 0))...)
		h.queue.waitForPending(0)
		isHung.Store(true)
		h.queue.insert(true, newWebhooks("a", "x", 500)...)
		h.queue.insert(true, newWebhook("b", "y", 1))
		time.Sleep(11 * time.Millisecond)
		if !slices.Contains(channel.acceptedMessageBodies(), "b y 1") {
			t.Error("the other account's message has not arrived")
		}
	})
}

func TestCriticalMessagesDoNotWaitForProvidersLimitOrStarveOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		receiver := newSimulatedReceiver(t, 8, 100*time.Millisecond, 0)
		h := startDispatcher(t, newFakeStore().queueForNewProcess(1, 1),
			dispatch.Config{Settings: settingsForTargets(receiver)})
		defer h.stop()
		h.queue.insert(true, newMessagesTo("sms", 100)...)
		synctest.Wait() // or the critical message could be one of the first 32
		codes := newMessagesTo("sms", 5000)
		for i := range codes {
			codes[i].Account, codes[i].Priority, codes[i].Body = "b", message.Critical, "code"
		}
		h.queue.insert(true, codes[0])
		synctest.Wait()
		if n := receiver.takeMaxInFlight(); n != 33 {
			t.Errorf("got %d requests in flight, want the provider's first 32 and the critical message", n)
		}
		h.queue.insert(true, codes[1:]...)
		time.Sleep(40 * time.Second)
		others := slices.DeleteFunc(receiver.acceptedMessageBodies(), func(body string) bool { return body == "code" })
		if len(others) != 100 || h.queue.pendingCount() == 0 {
			t.Errorf("%d of 100 other messages arrived during the backlog of critical messages", len(others))
		}
	})
}

// concurrentCallCounter records the most calls of RecordChanges that were in progress at once.
type concurrentCallCounter struct {
	sink.Queue
	mu                sync.Mutex
	running, maxCalls int
}

func (q *concurrentCallCounter) RecordChanges(ctx context.Context, changes []sink.DeliveryChange) error {
	add := func(n int) {
		q.mu.Lock()
		defer q.mu.Unlock()
		q.running += n
		q.maxCalls = max(q.maxCalls, q.running)
	}
	add(1)
	defer add(-1)
	return q.Queue.RecordChanges(ctx, changes)
}

// With FailOnUnknownOutcome, each attempt writes to the store before its request.
func TestAttemptsOfOneAccountDoNotTakeAllStoreConnections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue := newFakeStore().queueForNewProcess(1, 1)
		queue.latency = 10 * time.Millisecond
		counter, settings := &concurrentCallCounter{Queue: queue}, webhookSettings(&fakeChannel{})
		settings.UnknownOutcomePolicy = dispatch.FailOnUnknownOutcome
		h := startDispatcherWithWrappedQueue(t, queue, counter, dispatch.Config{Settings: settings})
		for i := range 500 {
			queue.insert(true, newWebhook("a", fmt.Sprint(i), 0))
		}
		queue.waitForPending(0)
		h.stop()
		if counter.maxCalls > 8+1 {
			t.Errorf("got %d concurrent store calls, want at most 8 for attempts and 1 for outcomes", counter.maxCalls)
		}
	})
}

func TestIdleProvidersCauseNoWork(t *testing.T) {
	measure := func(providers int) (reads, ownershipChecks int) {
		synctest.Test(t, func(t *testing.T) {
			queue, settings := newFakeStore().queueForNewProcess(1, 1), webhookSettings(&fakeChannel{})
			for i := range providers {
				settings.Channels[fmt.Sprint("p", i)] = dispatch.ChannelSettings{Channel: &fakeChannel{}}
			}
			h := startDispatcher(t, queue, dispatch.Config{Settings: settings})
			for i := range 100 {
				time.Sleep(time.Second)
				queue.insert(true, newWebhook("a", "x", i))
			}
			h.stop()
			reads, ownershipChecks = queue.readCount, queue.ownershipCallCount
		})
		return reads, ownershipChecks
	}
	// Every visit to a channel checks the ownership. How often the reader wakes up varies.
	baseReads, baseChecks := measure(1)
	if reads, checks := measure(1000); reads > 2*baseReads || checks > 2*baseChecks {
		t.Errorf("1,000 providers caused %d reads and %d checks, one provider %d and %d",
			reads, checks, baseReads, baseChecks)
	}
}

package dispatch_test

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"runtime/debug"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"

	"forebay/appliance/test/testenv"
	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/wal/message"
)

func TestMain(m *testing.M) {
	// Each rapid check simulates minutes of traffic, so run only a few by default; `make soak` runs
	// more. A -rapid.checks flag on the command line is parsed later and overrides this default.
	if err := flag.Set("rapid.checks", strconv.Itoa(testenv.IterationCount(10, 300))); err != nil {
		panic(err)
	}
	debug.SetGCPercent(300) // trades memory for CPU time, also in the tiers that do not set GOGC
	goleak.VerifyTestMain(m)
}

// TestDeliveriesAreSentOnceWithOrWithoutNotification checks that every delivery is sent once and
// that its outcome is recorded. It covers three kinds of delivery:
//
//   - Deliveries that the store passes to the dispatcher when they are inserted.
//   - Deliveries that already exist at startup.
//   - Deliveries that are inserted without notifying the dispatcher.
func TestDeliveriesAreSentOnceWithOrWithoutNotification(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, channel := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}
		queue.insert(false, newWebhooks("early", "a", 5000)...)
		h := startDispatcher(t, queue, dispatch.Config{Settings: webhookSettings(channel)})
		defer h.stop()
		for range 50 {
			queue.insert(true, newWebhooks("handed off", "b", 20)...)
			time.Sleep(time.Millisecond)
		}
		queue.insert(false, newWebhooks("lost", "c", 100)...)
		time.Sleep(time.Minute)
		if arrivedCount, repeatedCount := channel.countAcceptedAndDuplicated(); arrivedCount != 6100 ||
			repeatedCount != 0 {
			t.Errorf("%d arrived, %d of them repeatedly; want 6100 and 0", arrivedCount, repeatedCount)
		}
		if n := queue.countByStatus()[message.Delivered]; n != 6100 || queue.pendingCount() != 0 {
			t.Errorf("%d recorded as delivered, %d left to be sent; want 6100 and 0", n, queue.pendingCount())
		}
	})
}

// TestScansResumeAfterStoreOutage makes the store fail while the dispatcher is scanning it. After
// each scan, the dispatcher pauses for at least thirty times as long as the scan took. The outage
// must not count as scan time. Otherwise, the pause would last thirty times as long as the outage.
func TestScansResumeAfterStoreOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, channel := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}
		h := startDispatcher(t, queue, dispatch.Config{Settings: webhookSettings(channel)})
		defer h.stop()
		time.Sleep(time.Second)
		queue.setDown(true)
		time.Sleep(10 * time.Minute)
		queue.setDown(false)
		time.Sleep(time.Minute)
		queue.insert(false, newWebhooks("lost", "c", 1)...)
		time.Sleep(time.Minute)
		if arrivedCount, _ := channel.countAcceptedAndDuplicated(); arrivedCount != 1 {
			t.Errorf("%d messages arrived, want 1", arrivedCount)
		}
	})
}

// TestEveryMessageArrivesExactlyOnce sends messages with random accounts, endpoints, sizes and
// priorities under adverse conditions. The cache is small, some endpoints are slow or fail
// temporarily, some inserts do not notify the dispatcher, and the store is sometimes slow or down.
func TestEveryMessageArrivesExactlyOnce(t *testing.T) {
	for seed := range uint64(testenv.IterationCount(2, 200)) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { checkEveryMessageArrivesOnce(t, rand.New(rand.NewPCG(seed, 1))) })
		})
	}
}

func checkEveryMessageArrivesOnce(t *testing.T, rng *rand.Rand) {
	queue, channel := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}
	start, endpoints, accounts := time.Now(), 1+rng.IntN(400), 1+rng.IntN(50)
	channel.setHandler(func(_ context.Context, d *sink.Delivery) error {
		// The endpoint's name determines its latency and whether its first requests fail.
		n := len(d.Record.Destination) + int(d.Record.Destination[len(d.Record.Destination)-1])
		time.Sleep([]time.Duration{0, time.Millisecond, 20 * time.Millisecond, 3 * time.Second}[n%4])
		if n%5 == 0 && time.Since(start) < 30*time.Second {
			return errorWithOutcome(sink.OutcomeTemporaryFailure)
		}
		return nil
	})
	settings := webhookSettings(channel)
	settings.CacheBytes, settings.Slots = 1<<20, 2+rng.IntN(140)
	h := startDispatcher(t, queue, dispatch.Config{Settings: settings})
	defer h.stop()
	total := 0
	for range 40 {
		batch := make([]message.Record, rng.IntN(100))
		for i := range batch {
			batch[i] = newWebhook(fmt.Sprint(rng.IntN(accounts)), fmt.Sprint(rng.IntN(endpoints)), i)
			batch[i].Priority, batch[i].Body = message.Priority(rng.IntN(message.NumPriorities)),
				strings.Repeat("x", rng.IntN(1+rng.IntN(20_000)))
		}
		total += len(batch)
		queue.insert(rng.IntN(3) > 0, batch...)
		queue.setDown(rng.IntN(10) == 0)
		queue.mu.Lock()
		queue.latency = time.Duration(rng.IntN(20)) * time.Millisecond
		queue.mu.Unlock()
		time.Sleep(time.Duration(rng.IntN(1000)) * time.Millisecond)
	}
	queue.setDown(false)
	for queue.pendingCount() > 0 && time.Since(start) < 3*time.Hour {
		time.Sleep(time.Second)
	}
	if arrivedCount, duplicateCount := channel.countAcceptedAndDuplicated(); arrivedCount != total ||
		duplicateCount != 0 || queue.pendingCount() != 0 {
		t.Errorf("%d of %d arrived, %d of them repeatedly, %d are left",
			arrivedCount, total, duplicateCount, queue.pendingCount())
	}
	t.Logf("%d messages of %d accounts to %d endpoints: %v", total, accounts, endpoints, time.Since(start))
}

func TestMessageIsFoundByRecipientUntilItsOutcomeIsRecorded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		channel := &fakeChannel{handler: func(context.Context, *sink.Delivery) error {
			time.Sleep(2 * time.Second)
			return nil
		}}
		queue := newFakeStore().queueForNewProcess(1, 7)
		h := startDispatcher(t, queue, dispatch.Config{Settings: emailSettings(channel)})
		defer h.stop()
		r := newEmail("a", "a.example", 1)
		check := func(when string, want int) {
			t.Helper()
			if got := len(h.CachedMessagesTo(r.To)); got != want {
				t.Errorf("%s: found %d messages, want %d", when, got, want)
			}
		}

		queue.insert(true, r, newEmail("a", "b.example", 2))
		time.Sleep(time.Second)
		check("during the attempt", 1)

		queue.setDown(true)
		time.Sleep(2 * time.Second)
		check("after the attempt", 1)

		queue.setDown(false)
		time.Sleep(time.Minute)
		check("after the outcome was recorded", 0)
	})
}

package dispatch_test

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"

	"forebay/appliance/testenv"
	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/wal/message"
)

func TestMain(m *testing.M) {
	// Each check simulates minutes of traffic: `make soak` runs more of them.
	if err := flag.Set("rapid.checks", strconv.Itoa(testenv.Rounds(10, 300))); err != nil { // the command line, parsed later, wins
		panic(err)
	}
	goleak.VerifyTestMain(m)
}

// TestSendsWhatIsOfferedAndWhatIsFound: what comes by itself, what stands in the store at
// the start, and what was never offered are each sent once and recorded.
func TestSendsWhatIsOfferedAndWhatIsFound(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v, r := newTable().process(1, 7), &receiver{}
		v.insert(false, hooksTo("early", "a", 5000)...)
		w := run(t, v, dispatch.Config{Settings: webhooks(r)})
		defer w.stop()
		for range 50 {
			v.insert(true, hooksTo("offered", "b", 20)...)
			time.Sleep(time.Millisecond)
		}
		v.insert(false, hooksTo("lost", "c", 100)...)
		time.Sleep(time.Minute)
		if arrived, repeated := r.tally(); arrived != 6100 || repeated != 0 {
			t.Errorf("%d arrived, %d of them repeatedly; want 6100 and 0", arrived, repeated)
		}
		if n := v.count()[message.Delivered]; n != 6100 || v.left() != 0 {
			t.Errorf("%d recorded as delivered, %d left to be sent; want 6100 and 0", n, v.left())
		}
	})
}

// TestScansGoOnAfterAnOutage: the rest between two scans grows with their cost. An outage in the
// middle of one is no cost, or nothing would be found for thirty times as long.
func TestScansGoOnAfterAnOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v, r := newTable().process(1, 7), &receiver{}
		w := run(t, v, dispatch.Config{Settings: webhooks(r)})
		defer w.stop()
		time.Sleep(time.Second)
		v.fail(true)
		time.Sleep(10 * time.Minute)
		v.fail(false)
		time.Sleep(time.Minute)
		v.insert(false, hooksTo("lost", "c", 1)...)
		time.Sleep(time.Minute)
		if arrived, _ := r.tally(); arrived != 1 {
			t.Errorf("%d messages have arrived, want 1", arrived)
		}
	})
}

// TestEverythingArrives: whatever the accounts, endpoints, sizes and priorities, with little
// memory, endpoints that are slow or fail for a while, offers that get lost, and a store that
// is slow or away now and then, each message arrives exactly once.
func TestEverythingArrives(t *testing.T) {
	for seed := range uint64(testenv.Rounds(4, 200)) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { testEverythingArrives(t, rand.New(rand.NewPCG(seed, 1))) })
		})
	}
}

func testEverythingArrives(t *testing.T, r *rand.Rand) {
	v, to := newTable().process(1, 7), &receiver{}
	began, endpoints, accounts := time.Now(), 1+r.IntN(400), 1+r.IntN(50)
	to.set(func(_ context.Context, d *sink.Delivery) error {
		n := len(d.Record.Destination) + int(d.Record.Destination[len(d.Record.Destination)-1]) // what an endpoint is like
		time.Sleep([]time.Duration{0, time.Millisecond, 20 * time.Millisecond, 3 * time.Second}[n%4])
		if n%5 == 0 && time.Since(began) < 30*time.Second {
			return fault(sink.OutcomeTemporaryFailure)
		}
		return nil
	})
	settings := webhooks(to)
	settings.CacheBytes, settings.Workers, settings.SlowSlots = 1<<20, 1+r.IntN(40), 1+r.IntN(100)
	w := run(t, v, dispatch.Config{Settings: settings})
	defer w.stop()
	all := 0
	for range 40 {
		batch := make([]message.Record, r.IntN(100))
		for i := range batch {
			batch[i] = hook(fmt.Sprint(r.IntN(accounts)), fmt.Sprint(r.IntN(endpoints)), i)
			batch[i].Priority, batch[i].Body = message.Priority(r.IntN(message.NumPriorities)), strings.Repeat("x", r.IntN(1+r.IntN(20_000)))
		}
		all += len(batch)
		v.insert(r.IntN(3) > 0, batch...)
		v.fail(r.IntN(10) == 0)
		v.mu.Lock()
		v.latency = time.Duration(r.IntN(20)) * time.Millisecond
		v.mu.Unlock()
		time.Sleep(time.Duration(r.IntN(1000)) * time.Millisecond)
	}
	v.fail(false)
	for v.left() > 0 && time.Since(began) < 3*time.Hour {
		time.Sleep(time.Second)
	}
	if arrived, repeated := to.tally(); arrived != all || repeated != 0 || v.left() != 0 {
		t.Errorf("%d of %d arrived, %d of them repeatedly, %d are left", arrived, all, repeated, v.left())
	}
	t.Logf("%d messages of %d accounts to %d endpoints: %v", all, accounts, endpoints, time.Since(began))
}

package dispatch_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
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

// hostTest is a dispatcher whose webhooks go to the host x.test.
type hostTest struct {
	*harness
	channel *fakeChannel
	start   time.Time
	padding string // is added to each body

	mu          sync.Mutex
	insertedAt  map[string]time.Time // by ClientRef, until the first attempt
	longestWait time.Duration        // until a first attempt
	failures    int
	count       int
}

type handlerFunc = func(context.Context, *sink.Delivery) error

func runHostTest(t *testing.T, newHandler func() handlerFunc, test func(*testing.T, *hostTest)) {
	synctest.Test(t, func(t *testing.T) {
		h := &hostTest{start: time.Now(), insertedAt: map[string]time.Time{}}
		handler := newHandler()
		h.channel = &fakeChannel{handler: func(ctx context.Context, d *sink.Delivery) error {
			h.mu.Lock()
			if at, ok := h.insertedAt[d.Record.ClientRef]; ok {
				h.longestWait = max(h.longestWait, time.Since(at))
				delete(h.insertedAt, d.Record.ClientRef)
			}
			h.mu.Unlock()
			err := handler(ctx, d)
			h.mu.Lock()
			defer h.mu.Unlock()
			if err != nil {
				h.failures++
			}
			return err
		}}
		settings := settingsForTargets(h.channel)
		settings.ShutdownGrace = time.Millisecond
		h.harness = startDispatcher(t, newFakeStore().queueForNewProcess(1, 1), dispatch.Config{Settings: settings})
		defer h.stop()
		synctest.Wait()
		test(t, h)
	})
}

// send inserts n messages for the given number of URLs, which are path followed by a number. If
// urls is 0, each message has a URL that was never used before.
func (h *hostTest) send(account, path string, n, urls int) {
	records := make([]message.Record, n)
	h.mu.Lock()
	for i := range records {
		h.count++
		id := h.count
		if urls > 0 {
			id %= urls
		}
		name := fmt.Sprint(id)
		if path == "names/" { // no digit gives these away as IDs
			name = strings.Map(func(r rune) rune { return r - '0' + 'a' }, name)
		}
		records[i] = newWebhook(account, path+name, 0)
		records[i].Body += h.padding
		records[i].ClientRef = fmt.Sprint(h.count)
		h.insertedAt[records[i].ClientRef] = time.Now()
	}
	h.mu.Unlock()
	h.queue.insert(true, records...)
}

// drain waits until all messages are delivered, and returns how long that took.
func (h *hostTest) drain() time.Duration {
	start := time.Now()
	h.queue.waitForPending(0)
	return time.Since(start)
}

func (h *hostTest) takeLongestWait() time.Duration {
	h.mu.Lock()
	defer h.mu.Unlock()
	defer func() { h.longestWait = 0 }()
	return h.longestWait
}

// queuingServer queues the requests beyond its workers, and runs them even if the client has left.
func queuingServer(workers int, duration time.Duration) func() handlerFunc {
	return func() handlerFunc {
		var mu sync.Mutex
		freeAt, count := make([]time.Time, workers), 0
		return func(ctx context.Context, _ *sink.Delivery) error {
			mu.Lock()
			count++
			wait := max(time.Until(freeAt[count%workers]), 0) + duration
			freeAt[count%workers] = time.Now().Add(wait)
			mu.Unlock()
			if retry.Sleep(ctx, wait) != nil {
				return errorWithoutResponse(sink.OutcomeUnknown)
			}
			return nil
		}
	}
}

// refusingServer responds at once with the given status to the requests beyond its workers.
func refusingServer(workers int32, duration time.Duration, status string) func() handlerFunc {
	return func() handlerFunc {
		var busy atomic.Int32
		return func(ctx context.Context, d *sink.Delivery) error {
			if busy.Add(1) > workers {
				busy.Add(-1)
				return failWith(status)(ctx, d)
			}
			defer busy.Add(-1)
			time.Sleep(duration)
			return nil
		}
	}
}

// failWith responds with a status after 2 ms, or not at all if the status is "hang".
func failWith(status string) handlerFunc {
	return func(ctx context.Context, _ *sink.Delivery) error {
		if status == "hang" {
			<-ctx.Done()
			return errorWithoutResponse(sink.OutcomeUnknown)
		}
		time.Sleep(2 * time.Millisecond)
		if status == "429" {
			return responseError(sink.OutcomeThrottled, status)
		}
		return responseError(sink.OutcomeTemporaryFailure, status)
	}
}

func TestURLsOfSmallServerShareOneLimit(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	const messages, duration = 400, 500 * time.Millisecond
	type server struct {
		workers, maxFailures int
		newHandler           func() handlerFunc
	}
	servers := map[string]server{
		"queues":            {4, 0, queuingServer(4, duration)},
		"queues, 2 workers": {2, 0, queuingServer(2, duration)},
		"queues, 1 worker":  {1, messages / 4, queuingServer(1, duration)},
	}
	for _, status := range []string{"429", "502", "503", "504", "508"} {
		servers[status] = server{4, 6 * messages, refusingServer(4, duration, status)}
	}
	for name, s := range servers {
		for _, c := range []struct {
			path string
			urls int
		}{{"jobs/", 0}, {"jobs/", 100}, {"jobs/", 10}, {"jobs/", 1}, {"names/", 0}, {"names/", 6}} {
			t.Run(fmt.Sprintf("%s/%s=%d", name, strings.TrimSuffix(c.path, "/"), c.urls), func(t *testing.T) {
				runHostTest(t, s.newHandler, func(t *testing.T, h *hostTest) {
					h.send("a", c.path, messages, c.urls)
					h.queue.waitForPending(messages / 10) // the last ones may be in a long backoff
					elapsed, ideal := time.Since(h.start), messages*duration/time.Duration(s.workers)
					h.drain()
					t.Logf("%v, %d failures, %d in flight", elapsed, h.failures, h.channel.takeMaxInFlight())
					maxElapsed := ideal * 3 / 2
					if s.maxFailures > messages { // the workers idle during backoffs
						maxElapsed = 4 * ideal
					}
					if elapsed > maxElapsed || h.failures > s.maxFailures {
						t.Errorf("took %v with %d failures, want at most %v and %d",
							elapsed, h.failures, maxElapsed, s.maxFailures)
					}
				})
			})
		}
	}
}

// The broken URLs work at first, so that they have a large limit when they break.
func TestBrokenURLsDoNotDelayOtherURLsOfHost(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	for _, status := range []string{"503", "429", "hang"} {
		for name, c := range map[string]struct {
			brokenPath              string
			brokenURLs, healthyURLs int
		}{
			"one among others":    {"ok/x", 1, 10},
			"one among jobs":      {"ok/x", 1, 0},
			"jobs beside others":  {"broken/", 0, 10},
			"jobs beside jobs":    {"broken/", 0, 0},
			"jobs among others":   {"ok/x", 0, 10},
			"several beside jobs": {"broken/", 20, 0},
		} {
			t.Run(status+"/"+name, func(t *testing.T) {
				var isBroken atomic.Bool
				var longestWait atomic.Int64 // of the healthy URLs
				newHandler := func() handlerFunc {
					return func(ctx context.Context, d *sink.Delivery) error {
						switch {
						case !isBroken.Load():
						case strings.Contains(d.Record.To, c.brokenPath):
							return failWith(status)(ctx, d)
						default:
							longestWait.Store(max(longestWait.Load(), int64(time.Since(d.Record.ID.Time()))))
						}
						time.Sleep(100 * time.Millisecond)
						return nil
					}
				}
				runHostTest(t, newHandler, func(t *testing.T, h *hostTest) {
					h.send("a", "ok/", 200, c.healthyURLs)
					h.drain()
					h.send("a", c.brokenPath, 1000, c.brokenURLs)
					h.drain()
					isBroken.Store(true)
					h.send("a", c.brokenPath, 1000, c.brokenURLs)
					for range 500 {
						h.send("a", "ok/", 10, c.healthyURLs)
						time.Sleep(100 * time.Millisecond)
					}
					synctest.Wait()
					arrived, _ := h.channel.countAcceptedAndDuplicated()
					if wait := time.Duration(longestWait.Load()); arrived != 6200 || wait > 0 {
						t.Errorf("%d of 6200 messages arrived, and one waited %v", arrived, wait)
					}
				})
			})
		}
	}
}

func TestLargeHostGetsAllRequestsAtOnceAfterItsFirstBursts(t *testing.T) {
	newHandler := func() handlerFunc {
		var count atomic.Int64
		return func(context.Context, *sink.Delivery) error {
			time.Sleep(time.Duration(1+count.Add(1)%5) * time.Second)
			return nil
		}
	}
	runHostTest(t, newHandler, func(t *testing.T, h *hostTest) {
		for i, want := range []time.Duration{16 * time.Second, 8 * time.Second, 5 * time.Second} {
			h.send("a", "jobs/", 400, 0)
			elapsed := h.drain().Truncate(time.Second)
			if elapsed > want {
				t.Errorf("burst %d took %v, want at most %v", i, elapsed, want)
			}
			time.Sleep(time.Hour)
		}
	})
}

// Only the response time can show that the host is not overloaded, and it exceeds the target.
func TestSlowURLsOfFastHostAreNotHeldAtLowestLimit(t *testing.T) {
	testenv.SkipIfShort(t)
	for _, fastPath := range []string{"jobs/", "ping/"} {
		t.Run(fastPath, func(t *testing.T) {
			newHandler := func() handlerFunc {
				return func(ctx context.Context, d *sink.Delivery) error {
					if d.Record.ClientRef == "1" {
						return respondAfter(time.Millisecond)(ctx, d)
					}
					return respondAfter(8*time.Second)(ctx, d)
				}
			}
			runHostTest(t, newHandler, func(t *testing.T, h *hostTest) {
				h.send("a", fastPath, 1, 0)
				h.send("a", "jobs/", 3000, 0)
				elapsed, peak := h.drain(), h.channel.takeMaxInFlight()
				if peak < 200 {
					t.Errorf("took %v with at most %d requests in flight, want 200", elapsed, peak)
				}
			})
		})
	}
}

func TestScatteredRefusalsDoNotLimitLargeHost(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	for _, urls := range []int{0, 200, 1} {
		t.Run(fmt.Sprint("urls=", urls), func(t *testing.T) {
			newHandler := func() handlerFunc {
				var mu sync.Mutex
				rng := rand.New(rand.NewPCG(testenv.Seed(t), 0))
				return func(ctx context.Context, d *sink.Delivery) error {
					mu.Lock()
					isRefused := rng.IntN(100) < 3
					mu.Unlock()
					if isRefused {
						return failWith("503")(ctx, d)
					}
					time.Sleep(500 * time.Millisecond)
					return nil
				}
			}
			runHostTest(t, newHandler, func(t *testing.T, h *hostTest) {
				for i := range 600 {
					if i == 400 {
						h.takeLongestWait() // the limit has grown
					}
					h.send("a", "jobs/", 20, urls)
					time.Sleep(100 * time.Millisecond)
				}
				if wait := h.takeLongestWait(); wait > time.Second || h.queue.pendingCount() > 200 {
					t.Errorf("a first attempt waited %v, and %d messages are pending", wait, h.queue.pendingCount())
				}
			})
		})
	}
}

func TestScatteredBrokenURLsDoNotSlowLargeHost(t *testing.T) {
	const urls, broken = 1500, 300
	newHandler := func() handlerFunc {
		return func(ctx context.Context, d *sink.Delivery) error {
			time.Sleep(300 * time.Millisecond)
			if strings.HasSuffix(d.Record.To, "0") || strings.HasSuffix(d.Record.To, "5") {
				return failWith("502")(ctx, d)
			}
			return nil
		}
	}
	runHostTest(t, newHandler, func(t *testing.T, h *hostTest) {
		h.send("a", "hooks/", urls, 0)
		h.queue.waitForPending(broken)
		if elapsed := time.Since(h.start); elapsed > 20*time.Second {
			t.Errorf("the healthy URLs took %v, want at most 20s", elapsed)
		}
	})
}

func TestHangingURLTakesOneSlotOfHost(t *testing.T) {
	runHostTest(t, func() handlerFunc { return respondAfter(time.Second) }, func(t *testing.T, h *hostTest) {
		h.send("a", "jobs/", 1000, 1)
		h.drain()
		h.channel.setHandler(failWith("hang"))
		h.channel.takeMaxInFlight()
		h.send("a", "jobs/", 100, 1)
		synctest.Wait()
		h.send("a", "jobs/", 100, 0)
		synctest.Wait()
		if n := h.channel.takeMaxInFlight(); n != 100+31 {
			t.Errorf("got %d requests in flight, want 100 to one URL and 31 to the others", n)
		}
	})
}

func TestFailuresOfOneURLDoNotLowerLimitOfHost(t *testing.T) {
	runHostTest(t, func() handlerFunc { return failWith("hang") }, func(t *testing.T, h *hostTest) {
		h.send("a", "jobs/", 10, 1)
		time.Sleep(time.Minute + time.Second)
		h.send("a", "jobs/", 100, 0)
		synctest.Wait()
		if n := h.channel.takeMaxInFlight(); n != 32 {
			t.Errorf("got %d requests in flight, want 32", n)
		}
	})
}

// The backlog fills the account's share of the subqueues, or of the cached bytes.
func TestBacklogForHostDelaysOnlyItsOwnURLs(t *testing.T) {
	for _, bytes := range []int{0, 10_000} {
		t.Run(fmt.Sprint("bytes=", bytes), func(t *testing.T) { testBacklogForHost(t, strings.Repeat("x", bytes)) })
	}
}

func testBacklogForHost(t *testing.T, padding string) {
	newHandler := func() handlerFunc { return respondAfter(10 * time.Second) }
	runHostTest(t, newHandler, func(t *testing.T, h *hostTest) {
		settings := settingsForTargets(h.channel)
		settings.CacheBytes, settings.ShutdownGrace = 4<<20, time.Millisecond // about 400 subqueues for an account
		h.Configure(settings)
		var mu sync.Mutex
		startedAt := map[string]time.Duration{}
		h.channel.setHandler(func(ctx context.Context, d *sink.Delivery) error {
			mu.Lock()
			startedAt[d.Record.Body] = time.Since(h.start)
			mu.Unlock()
			return newHandler()(ctx, d)
		})
		h.padding = padding
		h.send("a", "jobs/", 2000, 0)
		time.Sleep(time.Second)
		otherAccount, otherHost, critical := newWebhook("b", "jobs/1", 0), newWebhook("a", "other", 0),
			newWebhook("a", "jobs/0", 0)
		otherHost.Destination, critical.Priority = "webhook:y.test:443/other", message.Critical
		otherHost.Body += padding
		h.queue.insert(true, otherAccount, otherHost, critical)
		synctest.Wait()
		critical.Status = message.Queued
		if cause := h.LiveMessageState(&critical).HoldCause; !strings.Contains(cause,
			"The host is at its current concurrency limit, with 32 ") {
			t.Errorf("got the cause %q, want the host's limit", cause)
		}
		h.drain()
		for body, want := range map[string]time.Duration{
			otherAccount.Body: time.Second, otherHost.Body: time.Second, critical.Body: 10 * time.Second,
		} {
			if got := startedAt[body].Truncate(time.Second); got != want {
				t.Errorf("%.20q started after %v, want %v", body, got, want)
			}
		}
	})
}

// A tenth of the requests take no time, which shows that the others do not wait in a queue.
func TestHostWithMixedResponseTimesIsNotLimited(t *testing.T) {
	newHandler := func() handlerFunc {
		var count atomic.Int64
		return func(ctx context.Context, d *sink.Delivery) error {
			if count.Add(1)%10 == 0 {
				return respondAfter(10*time.Millisecond)(ctx, d)
			}
			return respondAfter(10*time.Second)(ctx, d)
		}
	}
	runHostTest(t, newHandler, func(t *testing.T, h *hostTest) {
		h.send("a", "jobs/", 2000, 0)
		if elapsed, peak := h.drain(), h.channel.takeMaxInFlight(); peak < 200 {
			t.Errorf("took %v with at most %d requests in flight, want 200", elapsed, peak)
		}
	})
}

func TestHangingURLDoesNotProlongBriefOutageOfHost(t *testing.T) {
	runHostTest(t, func() handlerFunc { return failWith("hang") }, func(t *testing.T, h *hostTest) {
		h.send("a", "jobs/", 1, 0)
		synctest.Wait()
		h.channel.setHandler(failWith("503"))
		h.send("a", "jobs/", 40, 0)
		time.Sleep(100 * time.Millisecond)
		h.channel.setHandler(respondAfter(10 * time.Millisecond))
		time.Sleep(2 * time.Second)
		if n := h.queue.pendingCount(); n != 1 {
			t.Errorf("%d messages are pending, want only the one that hangs", n)
		}
	})
}

// The URLs that hang fill the account's share of the subqueues, and leave it at four a minute.
func TestBacklogOfHangingURLsLeavesRoomForOtherURLs(t *testing.T) {
	for name, healthy := range map[string]struct{ host, path string }{
		"another action": {"x.test", "jobs/%d/export"}, "another prefix": {"x.test", "reports/%d"},
		"another host": {"y.test", "jobs/%d/import"},
	} {
		t.Run(name, func(t *testing.T) {
			newHandler := func() handlerFunc {
				return func(ctx context.Context, d *sink.Delivery) error {
					if d.Record.ClientRef == "hangs" {
						return failWith("hang")(ctx, d)
					}
					return respondAfter(100*time.Millisecond)(ctx, d)
				}
			}
			runHostTest(t, newHandler, func(t *testing.T, h *hostTest) {
				settings := settingsForTargets(h.channel)
				// about 400 subqueues for an account
				settings.CacheBytes, settings.ShutdownGrace = 4<<20, time.Millisecond
				h.Configure(settings)
				send := func(host, path, clientRef string, n int) {
					records := make([]message.Record, n)
					for i := range records {
						r, path := newWebhook("a", "", 0), fmt.Sprintf(path, i)
						r.To, r.Destination, r.ClientRef = "https://"+host+"/"+path,
							"webhook:"+host+":443/"+path, clientRef
						records[i] = r
					}
					h.queue.insert(true, records...)
				}
				send("x.test", "jobs/%d/import", "hangs", 2000)
				time.Sleep(time.Minute + time.Second)
				send(healthy.host, healthy.path, "", 80)
				time.Sleep(time.Second)
				if arrived, _ := h.channel.countAcceptedAndDuplicated(); arrived != 80 {
					t.Errorf("%d of 80 messages arrived within a second", arrived)
				}
			})
		})
	}
}

package httpapi

import (
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"forebay/httpapi/problem"
	"forebay/raftstate/endpoint"
)

// TestReadsInAnyWindow: however an account asks, no window has more than its limit, a tenth of it
// is there at once, and who waits as long as it is told gets in.
func TestReadsInAnyWindow(t *testing.T) {
	rapid.Check(t, func(rt *rapid.T) {
		limit := rapid.IntRange(burstDivisor, 100).Draw(rt, "limit")
		pauses := rapid.SliceOfN(rapid.IntRange(0, 5000), 1, 300).Draw(rt, "pauses in ms")
		synctest.Test(t, func(t *testing.T) {
			const window = time.Minute
			var r localLimiter
			var let []time.Time
			for i, pause := range pauses {
				time.Sleep(time.Duration(pause) * time.Millisecond)
				_, retry := r.take("a", 1, limit, window, false)
				if retry > 0 {
					if i < limit/burstDivisor {
						rt.Fatalf("request %d of %d is refused", i, limit)
					}
					time.Sleep(retry)
					if _, again := r.take("a", 1, limit, window, false); again > 0 {
						rt.Fatalf("refused again after %v", retry)
					}
				}
				let = append(let, time.Now())
				if n := len(let); n > limit && let[n-1].Sub(let[n-1-limit]) < window {
					rt.Fatalf("more than %d within %v", limit, window)
				}
			}
		})
	})
}

func TestWaitingCallerMayExceedBurst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var r localLimiter // a burst of 10, refilled at 90 a second
		if _, wait := r.take("a", 100, 100, time.Second, true); wait != time.Second {
			t.Errorf("got a wait of %v, want 1s", wait)
		}
	})
}

func TestChangedLimitKeepsUsedFraction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var r localLimiter
		r.take("a", 5, 100, time.Minute, false) // half of the burst
		if left, _ := r.take("a", 1, 1000, time.Minute, false); left != 49 {
			t.Errorf("%d uses are left, want 49", left)
		}
	})
}

// TestEveryRequestBelongsToThePlan: each route for accounts counts among the concurrent requests
// while it lasts, and is refused with those who send; and how often they ask is limited.
func TestEveryRequestBelongsToThePlan(t *testing.T) {
	onNetHTTP(t, func(t *testing.T) {
		plan := Plan{RequestsPerMinute: 1, Burst: 1, Concurrent: 1}
		w := newWorld(t, func(c *Config) {
			c.Limiter, c.Keys, c.Messages.(*memoryMessages).memoryLife, c.Endpoints = &places{limit: 1}, onPlan{plan: plan}, &memoryLife{}, group{endpoint.NewState()}
		})
		asked := 0
		for _, rt := range w.routes() {
			if rt.scope == "" || rt.submitsMessages || rt.skipRateLimit || rt.mediaType == mediaTypeEventStream {
				continue
			}
			w.do(rt.method, rt.path, "")
			asked++
			if flying, entered, _ := w.places().count(); flying != 0 || entered != asked {
				t.Errorf("%s: %d requests have entered, %d are in flight", rt.path, entered, flying)
			}
		}
		pass, _ := w.places().Admit(t.Context(), nil)
		rec := w.do(http.MethodGet, "/v1/usage", "")
		checkProblem(t, rec, string(problem.TooManyConcurrent))
		if rec := w.do(http.MethodGet, "/v1/limits", ""); rec.Code != http.StatusOK {
			t.Errorf("what the limits are: got %d", rec.Code)
		}
		pass.Release()
		rec = w.do(http.MethodGet, "/v1/usage", "")
		for n := 1; n < readsPerMessage && rec.Code == http.StatusOK; n++ { // after a refusal there is soon room for one more
			rec = w.do(http.MethodGet, "/v1/usage", "")
		}
		checkProblem(t, rec, string(problem.RateLimited))
		for _, name := range []string{"RateLimit", "RateLimit-Policy", "Retry-After"} {
			if received(rec).Get(name) == "" {
				t.Errorf("no %s", name)
			}
		}
	})
}

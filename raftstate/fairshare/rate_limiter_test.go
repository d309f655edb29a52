package fairshare

import (
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
)

// Three properties must hold for any request pattern:
//
//   - In any time window, no more requests are admitted than the limit allows.
//   - A tenth of the limit is available as a burst.
//   - A rejected request succeeds if it is retried after the delay that the limiter returned.
func TestRateLimiterNeverExceedsLimitInAnyWindow(t *testing.T) {
	testenv.CheckProperty(t, func(rt *rapid.T) {
		limit := rapid.IntRange(LimitToBurstRatio, 100).Draw(rt, "limit")
		pauses := rapid.SliceOfN(rapid.IntRange(0, 5000), 1, 300).Draw(rt, "pauses in ms")
		synctest.Test(t, func(t *testing.T) {
			const window = time.Minute
			var r RateLimiter
			var admittedAt []time.Time
			for i, pause := range pauses {
				time.Sleep(time.Duration(pause) * time.Millisecond)
				_, wait := r.TakeTokens("a", 1, limit, window, false)
				if wait > 0 {
					if i < limit/LimitToBurstRatio {
						rt.Fatalf("request %d was rejected within the burst of limit %d", i, limit)
					}
					time.Sleep(wait)
					if _, secondWait := r.TakeTokens("a", 1, limit, window, false); secondWait > 0 {
						rt.Fatalf("rejected again after waiting %v", wait)
					}
				}
				admittedAt = append(admittedAt, time.Now())
				if n := len(admittedAt); n > limit && admittedAt[n-1].Sub(admittedAt[n-1-limit]) < window {
					rt.Fatalf("more than %d requests were admitted within %v", limit, window)
				}
			}
		})
	})
}

func TestRateLimiterDelaysRequestLargerThanBurst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		// For a plan of 100 requests per second, the limiter uses a bucket of 10 tokens and
		// refills it at 90 tokens per second.
		var r RateLimiter
		if _, wait := r.TakeTokens("a", 100, 100, time.Second, true); wait != time.Second {
			t.Errorf("got a wait of %v, want 1s", wait)
		}
	})
}

func TestRateLimiterScalesRemainingTokensToNewLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var r RateLimiter
		r.TakeTokens("a", 5, 100, time.Minute, false) // a limit of 100 allows a burst of 10; take half of that burst
		if remaining, _ := r.TakeTokens("a", 1, 1000, time.Minute, false); remaining != 49 {
			t.Errorf("%d uses are left, want 49", remaining)
		}
	})
}

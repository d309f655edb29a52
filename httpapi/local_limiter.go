package httpapi

import (
	"maps"
	"math"
	"sync"
	"time"

	"golang.org/x/time/rate"
)

// localLimiter limits on this node how much an account does in any window of time.
type localLimiter struct {
	mu sync.Mutex // guards what follows
	// buckets has a token bucket for each account. A missing bucket is the same as a full one.
	buckets   map[string]*rate.Limiter
	lastSweep time.Time
}

const burstDivisor = 10 // a tenth of a limit may be used at once; the rest is spread over the window

// take counts n more uses, of which a window may have no more than limit, and returns how many are
// left to be used at once. If there were too many, wait is how long it takes until there is room;
// they count only if the caller waits for that.
func (l *localLimiter) take(
	account string, n, limit int, window time.Duration, willWait bool,
) (remaining int64, wait time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	if now.Sub(l.lastSweep) > window {
		l.lastSweep = now
		maps.DeleteFunc(l.buckets, func(_ string, bucket *rate.Limiter) bool {
			return bucket.TokensAt(now) >= float64(bucket.Burst())
		})
	}
	bucket := l.bucketLocked(account, limit, window, now)
	if willWait {
		for ; n > 0; n -= bucket.Burst() { // a single reservation cannot exceed the burst
			wait = bucket.ReserveN(now, min(n, bucket.Burst())).DelayFrom(now)
		}
	} else if !bucket.AllowN(now, n) {
		seconds := (float64(n) - bucket.TokensAt(now)) / float64(bucket.Limit())
		return 0, time.Duration(math.Round(seconds * float64(time.Second)))
	}
	return int64(max(0, bucket.TokensAt(now))), wait
}

package fairshare

import (
	"maps"
	"math"
	"sync"
	"time"

	"golang.org/x/time/rate"
)

// RateLimiter is a per-account rate limiter that does not coordinate with other nodes. It never
// grants more tokens than the limit within any sliding window. It is safe for concurrent use,
// and the zero value is ready to use.
type RateLimiter struct {
	mu sync.Mutex // guards the fields below
	// buckets holds one token bucket per account. A missing bucket is equivalent to a full one, so
	// full buckets are periodically deleted.
	buckets     map[string]*rate.Limiter
	lastSweepAt time.Time
}

// LimitToBurstRatio is the ratio of a rate limit to its burst size: a tenth of the limit can be
// used at once. The other nine tenths become available at an even rate over the window.
const LimitToBurstRatio = 10

// TakeTokens takes n tokens from the account's token bucket and returns how many are left. The
// bucket allows at most limit tokens per window.
//
// If too few tokens are available, the returned wait is the time until there will be enough. If
// willWait is true, the caller promises to sleep for that time, and the tokens are taken in
// advance. If willWait is false, no tokens are taken.
func (l *RateLimiter) TakeTokens(
	account string, n, limit int, window time.Duration, willWait bool,
) (remaining int64, wait time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	if now.Sub(l.lastSweepAt) > window {
		l.lastSweepAt = now
		maps.DeleteFunc(l.buckets, func(_ string, bucket *rate.Limiter) bool {
			return bucket.TokensAt(now) >= float64(bucket.Burst())
		})
	}
	bucket := l.ensureBucketLocked(account, limit, window, now)
	if willWait {
		for ; n > 0; n -= bucket.Burst() { // a single reservation cannot exceed the burst
			wait = bucket.ReserveN(now, min(n, bucket.Burst())).DelayFrom(now)
		}
	} else if !bucket.AllowN(now, n) {
		waitSeconds := (float64(n) - bucket.TokensAt(now)) / float64(bucket.Limit())
		return 0, time.Duration(math.Round(waitSeconds * float64(time.Second)))
	}
	return int64(max(0, bucket.TokensAt(now))), wait
}

// ensureBucketLocked returns the account's token bucket, creating it if necessary. limit is the
// maximum number of tokens that the account may take in one window. In one window, the account can
// take a full bucket plus the refill, so the bucket's size and its refill per window are chosen to
// add up to limit.
//
// If limit has changed, the bucket is replaced. The new bucket starts at the same fill percentage
// as the old one.
func (l *RateLimiter) ensureBucketLocked(
	account string, limit int, window time.Duration, now time.Time,
) *rate.Limiter {
	refillRate := rate.Limit(
		float64(limit) * (LimitToBurstRatio - 1) / LimitToBurstRatio / window.Seconds(),
	)
	burst := max(1, limit/LimitToBurstRatio)
	old := l.buckets[account]
	if old != nil && old.Limit() == refillRate && old.Burst() == burst {
		return old
	}
	bucket := rate.NewLimiter(refillRate, burst)
	if old != nil {
		usedFraction := min(1, 1-old.TokensAt(now)/float64(old.Burst()))
		bucket.ReserveN(now, int(usedFraction*float64(burst)))
	}
	if l.buckets == nil {
		l.buckets = map[string]*rate.Limiter{}
	}
	l.buckets[account] = bucket
	return bucket
}

package dispatch

import (
	"math"
	"time"

	"golang.org/x/time/rate"

	"forebay/sink"
)

const forever time.Duration = math.MaxInt64 // until something changes

// providerThrottle limits the calls of a channel to a number a second that an operator has set, and to what its
// service accepts. "Too fast" is no failure. After such a complaint, the calls under way may end.
// Then the channel waits for a second, because most services count by the second, and goes on a
// little slower than what was accepted. From there the pace rises, gently at first, until the next
// complaint. If the service accepts nothing after the wait, it counts by the minute or longer. Then
// the pace stays, and the wait grows with the time in which nothing was accepted.
//
// "Too many connections" limits the number of calls at once in the same way. If even a single call
// is too many, the channel waits.
type providerThrottle struct {
	configuredRate float64       // calls a second by the settings; 0 means no limit
	bucket         *rate.Limiter // spaces calls evenly, with a burst of 1; nil is the same as full

	reducedRate      float64   // calls a second right after the last complaint; 0 means that there was none
	reducedAt        time.Time // when that complaint came
	concurrencyLimit float64   // calls at once; 0 means no limit

	draining      bool      // the service has complained; the calls under way will show what it accepts
	cooldownUntil time.Time // no call begins before
	blockedSince  time.Time // since when nothing was accepted; zero if something was since
	stillBlocked  bool      // the service has complained again since blocked

	thisSecond, lastSecond acceptedWindow // what was accepted
}

type acceptedWindow struct {
	start time.Time
	count float64
}

const (
	timerSlack       = 20 * time.Millisecond // for timers that are late
	minCooldown      = time.Second           // the wait after a complaint
	maxCooldown      = time.Minute           // the longest one
	minThrottledRate = 0.1
)

// rateAt returns how many calls a second this process may make.
func (t *providerThrottle) rateAt(now time.Time, nodeCount int) float64 {
	rate := math.Inf(1)
	if t.configuredRate > 0 {
		rate = t.configuredRate / float64(max(nodeCount, 1))
	}
	if t.reducedRate > 0 {
		elapsed := now.Sub(t.reducedAt).Seconds()
		rate = min(rate, t.reducedRate*math.Exp(min(0.001*elapsed+0.0001*elapsed*elapsed, 100)))
	}
	if t.stillBlocked { // a single call finds out for all
		rate = min(rate, 1)
	}
	return rate
}

// waitTime returns for how long no call may begin. under is the number of calls under way.
func (t *providerThrottle) waitTime(now time.Time, inFlight int) time.Duration {
	switch {
	case t.atConcurrencyLimit(inFlight):
		return forever // until a call ends
	case t.draining && inFlight > 0 && now.Sub(t.blockedSince) < minCooldown:
		return minCooldown - now.Sub(t.blockedSince)
	case t.draining:
		t.draining = false
		cooldown := min(max(now.Sub(t.blockedSince)/8, minCooldown), maxCooldown)
		if until := now.Add(cooldown); until.After(t.cooldownUntil) {
			t.cooldownUntil = until
		}
	}
	return max(t.cooldownUntil.Sub(now), t.bucketDelay(now))
}

// bucketDelay returns how long the token bucket delays the next call. A call may begin up to
// timerSlack before its token is available, so that late timers do not lower the rate.
func (t *providerThrottle) bucketDelay(now time.Time) time.Duration {
	if t.bucket == nil {
		return 0
	}
	seconds := (1 - t.bucket.TokensAt(now)) / float64(t.bucket.Limit())
	return max(time.Duration(math.Round(seconds*float64(time.Second)))-timerSlack, 0)
}

// isLimiting reports whether the pace has messages wait. under is the number of calls under way.
func (t *providerThrottle) isLimiting(now time.Time, inFlight int) bool {
	waits := t.cooldownUntil.After(now) || t.bucketDelay(now) > 0
	return waits || t.draining || t.atConcurrencyLimit(inFlight)
}

// atConcurrencyLimit reports whether the service takes no more calls than those under way.
func (t *providerThrottle) atConcurrencyLimit(inFlight int) bool {
	return t.concurrencyLimit > 0 && inFlight >= int(t.concurrencyLimit)
}

func (t *providerThrottle) recordRequest(now time.Time, nodeCount int) {
	limit := min(rate.Limit(t.rateAt(now, nodeCount)), rate.Inf)
	if t.bucket == nil {
		t.bucket = rate.NewLimiter(limit, 1)
	}
	t.bucket.SetLimitAt(now, limit)
	t.bucket.ReserveN(now, 1)
}

func (t *providerThrottle) recordAccepted(now time.Time) {
	if now.Sub(t.thisSecond.start) >= time.Second {
		t.lastSecond = t.thisSecond
		t.thisSecond = acceptedWindow{start: now}
	}
	t.thisSecond.count++
	if !t.draining {
		t.blockedSince = time.Time{}
	}
	if t.stillBlocked {
		t.stillBlocked = false
		t.bucket = nil
	}
	if t.concurrencyLimit > 0 {
		t.concurrencyLimit += 0.01 / t.concurrencyLimit // one more after 100 calls for each
	}
}

// recordThrottled notes a complaint. under is the number of the other calls under way.
func (t *providerThrottle) recordThrottled(err *sink.DeliveryError, inFlight int, now time.Time) {
	if err.LimitsConcurrency && inFlight > 0 {
		t.concurrencyLimit = float64(inFlight)
		return
	}
	if err.RetryAfter > 0 {
		t.cooldownUntil = now.Add(err.RetryAfter)
	}
	isFirst := t.startDraining(now)
	if isFirst && !err.LimitsConcurrency {
		t.reduceRate(now, t.acceptedLastSecond(now))
	}
}

// startDraining notes a complaint, and has the calls under way end. It returns whether that says
// something new about the rate.
func (t *providerThrottle) startDraining(now time.Time) (isFirst bool) {
	if t.draining {
		return false
	}
	t.draining = true
	t.stillBlocked = !t.blockedSince.IsZero()
	if !t.stillBlocked {
		t.blockedSince = now
	}
	return !t.stillBlocked
}

// acceptedLastSecond returns how many calls were accepted in the last second.
func (t *providerThrottle) acceptedLastSecond(now time.Time) float64 {
	accepted := t.thisSecond.count
	if now.Sub(t.lastSecond.start) < 2*time.Second {
		accepted = max(accepted, t.lastSecond.count)
	}
	return accepted
}

// reduceRate lowers the rate to a little less than what was taken in a second.
func (t *providerThrottle) reduceRate(now time.Time, accepted float64) {
	rate := min(t.rateAt(now, 1), max(accepted, 1))
	if t.reducedRate > 0 {
		accepted = max(accepted, 0.7*rate/0.95)
	}
	t.reducedRate = max(0.95*min(rate, accepted), minThrottledRate)
	t.reducedAt = now
}

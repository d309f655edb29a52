package pace

import (
	"cmp"
	"time"
)

// ConcurrencyLimit learns how many concurrent requests a webhook endpoint or a provider can handle.
// It reads no clock.
//
// The limit grows while it is in use and responses take at most about twice the baseline, which is
// the response time without load. A request without a response halves it.
//
// Slower responses have one of two causes: requests are queuing at the receiver, or the receiver
// has become slower regardless of the load. To tell them apart, the limit is cut, up to
// maxLimitCuts times. If responses get faster, the lower limit stays. Otherwise the cuts are
// undone, and the new response time is tolerated from then on.
//
// Two simpler designs fail. With a moving average as the baseline, the baseline rises with the
// queue, and the limit grows until requests time out. With the lowest response time as the
// baseline, a receiver whose response times vary widely gets only part of its capacity.
type ConcurrencyLimit struct {
	limit     float64
	initial   int       // failures do not lower the limit below this value
	loweredAt time.Time // when a failure last lowered the limit
	// slowGrowthWindows is for how many more windows the limit grows slowly, because the receiver
	// has just been overloaded.
	slowGrowthWindows int

	baseline        time.Duration
	baselineSamples int           // responses averaged into the first baseline
	raisedTolerance time.Duration // see toleratedDuration; 0 unless the receiver has become slower

	window responseWindow
	// responsesToSkip is how many more responses are left out of the window, because they show the
	// load from before the last cut.
	responsesToSkip int
	trial           limitTrial
}

// responseWindow sums up about one round trip's worth of successful requests.
type responseWindow struct {
	count           int
	totalDuration   time.Duration
	totalInFlight   int
	hasReachedLimit bool
}

// limitTrial is a series of cuts that tests whether slow responses are due to the load. The zero
// value means that no trial is in progress.
type limitTrial struct {
	cuts                   int
	limitBefore            float64
	meanBefore, lowestMean time.Duration
}

const (
	// smallLimit is a limit that cuts do not go below, and that is reached by doubling.
	smallLimit = 8
	// maxLimitCuts is more than one, because a single cut shows little if other nodes or other
	// endpoints load the same receiver.
	maxLimitCuts  = 2
	minWindowSize = 24
	// toleratedDelay keeps the node's own scheduling delays from limiting a receiver that responds
	// within a millisecond.
	toleratedDelay = 100 * time.Millisecond
)

// NewConcurrencyLimit returns a limit that starts at initial.
func NewConcurrencyLimit(initial int) ConcurrencyLimit {
	return ConcurrencyLimit{limit: float64(initial), initial: initial}
}

// Value returns how many requests may be in flight.
func (l *ConcurrencyLimit) Value() int { return int(l.limit) }

// toleratedDuration returns the longest response time that does not indicate overload.
func (l *ConcurrencyLimit) toleratedDuration(timeout time.Duration) time.Duration {
	// Several senders to one receiver can mistake each other's load for a slower receiver, and
	// outbid each other. The cap on raisedTolerance ends that well before requests time out.
	tolerated := max(2*l.baseline+toleratedDelay, min(l.raisedTolerance, timeout/3))
	return min(tolerated, (l.baseline+timeout)/2)
}

// RecordSuccess records a successful request. inFlight includes that request, and timeout is the
// longest that a request may take.
func (l *ConcurrencyLimit) RecordSuccess(
	duration time.Duration, inFlight int, timeout time.Duration,
) {
	if l.baselineSamples < max(smallLimit, l.initial/2) {
		l.baselineSamples++
		l.baseline += (duration - l.baseline) / time.Duration(l.baselineSamples)
	}
	if l.responsesToSkip > 0 {
		l.responsesToSkip--
		return
	}
	w := &l.window
	w.count++
	w.totalDuration += duration
	w.totalInFlight += inFlight
	w.hasReachedLimit = w.hasReachedLimit || inFlight >= l.Value()

	// A round trip has about l.limit responses, so adding 0.5 for each raises the limit by half.
	// Doubling would be too fast, because overload shows only a round trip later.
	switch isUsed := float64(2*inFlight) >= l.limit; {
	case !isUsed || l.trial.cuts > 0 || duration > l.toleratedDuration(timeout):
	case l.limit < smallLimit:
		l.limit++
	case l.slowGrowthWindows > 0:
		l.limit += 0.1
	default:
		l.limit += 0.5
	}
	if w.count >= max(l.Value(), minWindowSize) {
		l.evaluateWindow(inFlight, timeout)
		l.window = responseWindow{}
	}
}

func (l *ConcurrencyLimit) evaluateWindow(inFlight int, timeout time.Duration) {
	w := &l.window
	mean := w.totalDuration / time.Duration(w.count)
	l.slowGrowthWindows = max(l.slowGrowthWindows-1, 0)
	if mean < l.baseline/2 { // the receiver has become faster
		l.baseline = mean * 3 / 2
	}
	if mean < l.raisedTolerance/4 {
		l.raisedTolerance = 0
	}
	// Less evidence is enough if the cuts have also made responses fast enough.
	haveCutsHelped := mean < l.trial.meanBefore*3/4 ||
		mean < l.trial.meanBefore*7/8 && mean <= l.toleratedDuration(timeout)
	if haveCutsHelped {
		l.trial, l.slowGrowthWindows = limitTrial{}, 12
		l.raisedTolerance = min(l.raisedTolerance, mean*8/5)
	}
	switch tolerated := l.toleratedDuration(timeout); {
	case mean <= tolerated, l.trial.cuts == 0 && !haveCutsHelped && !w.hasReachedLimit:
		l.endTrialAndTolerate(l.raisedTolerance)
	case mean > 3*tolerated: // more than the limit's own growth can explain
		l.endTrialAndTolerate(mean * 3 / 2)
		l.slowGrowthWindows = 0
	case l.trial.cuts == maxLimitCuts || l.limit <= smallLimit:
		l.endTrialAndTolerate(min(mean, cmp.Or(l.trial.lowestMean, mean)) * 13 / 10)
	default:
		if l.trial.cuts == 0 {
			l.trial = limitTrial{limitBefore: l.limit, meanBefore: mean, lowestMean: mean}
		}
		l.trial.cuts++
		l.trial.lowestMean = min(l.trial.lowestMean, mean)
		l.limit = max(0.6*min(float64(w.totalInFlight)/float64(w.count), l.limit), smallLimit)
		l.responsesToSkip = inFlight
	}
}

// endTrialAndTolerate undoes any cuts, because the load is not the cause of the slow responses.
func (l *ConcurrencyLimit) endTrialAndTolerate(duration time.Duration) {
	l.limit, l.trial = max(l.limit, l.trial.limitBefore), limitTrial{}
	l.raisedTolerance = duration
}

// RecordFailure records a request that got no response, or was throttled. Requests that were in
// flight together lower the limit only once.
func (l *ConcurrencyLimit) RecordFailure(startedAt, now time.Time) {
	if startedAt.Before(l.loweredAt) {
		return
	}
	l.limit, l.loweredAt = max(l.limit/2, min(l.limit, float64(l.initial))), now
	l.window, l.responsesToSkip, l.trial = responseWindow{}, 0, limitTrial{}
}

// RecordRefusal records a response that says that the receiver is overloaded.
func (l *ConcurrencyLimit) RecordRefusal() {
	l.limit = max(LowerAfterRefusal(l.limit), min(l.limit, float64(l.initial)))
	l.trial.limitBefore = LowerAfterRefusal(l.trial.limitBefore)
}

// LowerAfterRefusal returns what remains of a limit after one refused request. A small limit is
// halved. A large one loses what eight successes add, so it keeps growing at a large receiver that
// refuses a few percent of the requests regardless of its load.
func LowerAfterRefusal(limit float64) float64 { return max(limit/2, limit-4) }

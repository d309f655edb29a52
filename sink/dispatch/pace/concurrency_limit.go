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
	initial   int       // only RecordTimeout lowers the limit below this value
	loweredAt time.Time // when a failure last lowered the limit
	// slowGrowthWindows is for how many more windows the limit grows slowly, because the receiver
	// has just been overloaded.
	slowGrowthWindows int
	timedOutAfter     time.Duration // see RecordTimeout; 0 until it is called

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

// How the limit grows. A round trip has about as many successes as the limit allows requests.
const (
	// smallLimit is a limit that cuts do not go below, and that is reached by doubling.
	smallLimit = 8
	// growthPerSuccess raises the limit by half in each round trip. Doubling would be too fast,
	// because overload shows only a round trip later.
	growthPerSuccess = 0.5
	// slowGrowthPerSuccess applies for slowGrowthWindowCount windows after cuts have helped, so
	// that the limit stays near the receiver's capacity for most of the time.
	slowGrowthPerSuccess  = 0.1
	slowGrowthWindowCount = 12
	// After a timeout, slowGrowthPerSuccess also applies to responses that take more than this
	// share of the timeout. Two doublings, which come before any feedback, could make them time
	// out.
	nearTimeoutShare = 0.25
	// minUsedShare is how much of the limit must be in use for a success to say anything about it.
	minUsedShare = 0.5
)

// How the limit shrinks.
const (
	// shareAfterFailure is what remains of the limit after a failure, as in TCP (RFC 5681).
	shareAfterFailure = 0.5
	// maxLossPerRefusal is what eight successes add; see LowerAfterRefusal.
	maxLossPerRefusal = 8 * growthPerSuccess
	// shareAfterCut is what a cut leaves of the requests in flight. If they were queuing, the
	// response time falls to about the same share, which is well below clearSpeedup.
	shareAfterCut = 0.6
	// maxLimitCuts is more than one, because a single cut shows little if other nodes or other
	// endpoints load the same receiver.
	maxLimitCuts = 2
	// Cuts have helped if the response time has fallen below this share of what it was.
	// slightSpeedup is enough if responses are then fast enough.
	clearSpeedup, slightSpeedup = 0.75, 0.875
)

// How response times are measured.
const (
	// minWindowSize keeps a few slow responses from deciding about a small limit.
	minWindowSize = 24
	// baselineSampleShare is how much of the initial limit's first round trip makes the baseline.
	// The later responses may already have queued.
	baselineSampleShare = 0.5
	// The receiver has become faster if a window's mean is below fasterBaselineShare of the
	// baseline. The new baseline has a margin above that mean, because the window may be lucky.
	fasterBaselineShare, newBaselineMargin = 0.5, 1.5
)

// Which response times are tolerated.
const (
	// toleratedSlowdown, a multiple of the baseline, allows as much time in a queue as in service.
	toleratedSlowdown = 2
	// toleratedDelay keeps the node's own scheduling delays from limiting a receiver that responds
	// within a millisecond.
	toleratedDelay = 100 * time.Millisecond
	// maxHeadroomShare is how much of the time between the baseline and the timeout may be used.
	maxHeadroomShare = 0.5
	// maxRaisedTimeoutShare caps raisedTolerance. Several senders to one receiver can mistake each
	// other's load for a slower receiver, and outbid each other. The cap ends that well before
	// requests time out.
	maxRaisedTimeoutShare = 1.0 / 3
	// suddenSlowdown is a multiple of the tolerated time that the limit's own growth cannot
	// explain, so that it needs no trial.
	suddenSlowdown = 3
	// These multiples of a window's mean become raisedTolerance, and leave room for variation. The
	// more likely the mean is to include queuing, the smaller is the margin.
	marginAfterHelpfulCuts, marginAfterSuddenSlowdown, marginAfterUselessCuts = 1.6, 1.5, 1.3
	// recoveredShare is the share of raisedTolerance below which the slow period counts as over.
	recoveredShare = 0.25
)

func scale(d time.Duration, factor float64) time.Duration {
	return time.Duration(float64(d) * factor)
}

// NewConcurrencyLimit returns a limit that starts at initial.
func NewConcurrencyLimit(initial int) ConcurrencyLimit {
	return ConcurrencyLimit{limit: float64(initial), initial: initial}
}

// Value returns how many requests may be in flight.
func (l *ConcurrencyLimit) Value() int { return int(l.limit) }

// Baseline returns how long a successful request takes without load, or 0 before the first one.
func (l *ConcurrencyLimit) Baseline() time.Duration { return l.baseline }

// toleratedDuration returns the longest response time that does not indicate overload.
func (l *ConcurrencyLimit) toleratedDuration(timeout time.Duration) time.Duration {
	raised := min(l.raisedTolerance, scale(timeout, maxRaisedTimeoutShare))
	tolerated := max(toleratedSlowdown*l.baseline+toleratedDelay, raised)
	return min(tolerated, l.baseline+scale(timeout-l.baseline, maxHeadroomShare))
}

// RecordSuccess records a successful request. inFlight includes that request, and timeout is the
// longest that a request may take.
func (l *ConcurrencyLimit) RecordSuccess(
	duration time.Duration, inFlight int, timeout time.Duration,
) {
	if l.baselineSamples < max(smallLimit, int(baselineSampleShare*float64(l.initial))) {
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

	switch isUsed := float64(inFlight) >= minUsedShare*l.limit; {
	case !isUsed || l.trial.cuts > 0 || duration > l.toleratedDuration(timeout):
	case l.timedOutAfter > 0 && duration > scale(l.timedOutAfter, nearTimeoutShare):
		l.limit += slowGrowthPerSuccess
	case l.limit < smallLimit:
		l.limit++
	case l.slowGrowthWindows > 0:
		l.limit += slowGrowthPerSuccess
	default:
		l.limit += growthPerSuccess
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

	if mean < scale(l.baseline, fasterBaselineShare) {
		l.baseline = scale(mean, newBaselineMargin)
	}
	if mean < scale(l.raisedTolerance, recoveredShare) {
		l.raisedTolerance = 0
	}

	haveCutsHelped := mean < scale(l.trial.meanBefore, clearSpeedup) ||
		(mean < scale(l.trial.meanBefore, slightSpeedup) && mean <= l.toleratedDuration(timeout))
	if haveCutsHelped {
		l.trial, l.slowGrowthWindows = limitTrial{}, slowGrowthWindowCount
		l.raisedTolerance = min(l.raisedTolerance, scale(mean, marginAfterHelpfulCuts))
	}

	switch tolerated := l.toleratedDuration(timeout); {
	case mean <= tolerated, l.trial.cuts == 0 && !haveCutsHelped && !w.hasReachedLimit:
		l.endTrialAndTolerate(l.raisedTolerance)
	case mean > suddenSlowdown*tolerated:
		l.endTrialAndTolerate(scale(mean, marginAfterSuddenSlowdown))
		l.slowGrowthWindows = 0
	case l.trial.cuts == maxLimitCuts || l.limit <= smallLimit:
		lowestMean := min(mean, cmp.Or(l.trial.lowestMean, mean))
		l.endTrialAndTolerate(scale(lowestMean, marginAfterUselessCuts))
	default:
		if l.trial.cuts == 0 {
			l.trial = limitTrial{limitBefore: l.limit, meanBefore: mean, lowestMean: mean}
		}
		l.trial.cuts++
		l.trial.lowestMean = min(l.trial.lowestMean, mean)
		meanInFlight := float64(w.totalInFlight) / float64(w.count)
		l.limit = max(shareAfterCut*min(meanInFlight, l.limit), smallLimit)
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
	l.lowerAfterFailure(startedAt, now, l.initial)
}

// RecordTimeout is like RecordFailure, but also goes below the initial limit, which may itself be
// more than the receiver can serve in time.
func (l *ConcurrencyLimit) RecordTimeout(startedAt, now time.Time) {
	l.lowerAfterFailure(startedAt, now, 1)
	l.timedOutAfter = now.Sub(startedAt)
}

func (l *ConcurrencyLimit) lowerAfterFailure(startedAt, now time.Time, floor int) {
	if startedAt.Before(l.loweredAt) {
		return
	}
	l.limit, l.loweredAt = max(shareAfterFailure*l.limit, min(l.limit, float64(floor))), now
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
func LowerAfterRefusal(limit float64) float64 {
	return max(shareAfterFailure*limit, limit-maxLossPerRefusal)
}

package pace

import "time"

// LoadCeiling keeps the requests to a provider of unknown size from queuing there until they time
// out. A gateway with a single modem sends such a request anyway, so each retry is another copy.
//
// The ceiling is the load that the responses have shown to be safe, by the estimate that HostLimit
// uses: the load at which a response would have taken the target time, if all of its time was due
// to the load. It only bounds the provider's ConcurrencyLimit, which still finds the best load.
//
// Starting that limit low would not do. It grows only while it is in use, so the first burst after
// quiet traffic would wait for several round trips. It also overshoots to about eight requests,
// which a slow modem cannot serve in time. The estimate needs no load: responses within 300 ms show
// that about 20 requests are safe, even if the provider serves them one at a time.
//
// One account's requests may be slow because of their content. They therefore lower only that
// account's ceiling, until those of a second account are slow too.
type LoadCeiling struct {
	ceiling float64
	// whileRejecting is added to the ceiling until the next success. See RecordRejection.
	whileRejecting float64
	// rejectionTime is how long the rejections since that success took at the ceiling itself.
	rejectionTime movingAverage
	// suspect is the last account whose requests were too slow, or "". It has suspectCeiling.
	suspect        string
	suspectCeiling float64

	mean     movingAverage // of all successful requests
	baseline movingAverage // of those that have waited for no other of this node's
	// onTargetSince is when the latest request started that has met the target time.
	onTargetSince time.Time
	successes     int
}

// initialLoadCeiling is more than one, so that a single request that hangs blocks nothing.
const initialLoadCeiling = 2

// NewLoadCeiling returns the ceiling of a provider that has not responded yet.
func NewLoadCeiling() *LoadCeiling { return &LoadCeiling{ceiling: initialLoadCeiling} }

// Allows reports whether an account may start another request. inAccount counts its requests in
// flight, and inQueue those of them that waited in the same line as this one, such as its retries.
//
// A single line may fill the ceiling, and its requests may all hang. The other lines and accounts
// may then add half as many. If their requests succeed, that shows a higher load to be safe.
func (c *LoadCeiling) Allows(account string, inAccount, inQueue int, isCritical bool) bool {
	perQueue, total := loadLimits(c.ceilingOf(account), isCritical)
	return inQueue < perQueue && inAccount < total
}

// AllowsTotal is the part of the ceiling that concerns all accounts together. See Allows.
//
// ofBusiest counts the requests of the account that has the most in flight. With several lines or
// critical messages, it may use up the total. The other accounts keep their room even then.
func (c *LoadCeiling) AllowsTotal(inFlight, ofBusiest int, isCritical bool) bool {
	perQueue, total := loadLimits(c.ceiling+c.whileRejecting, isCritical)
	return inFlight < total || inFlight-ofBusiest < total-perQueue
}

// loadLimits lets critical messages exceed a ceiling by a quarter. An account's largest load thus
// takes less than twice the target time.
func loadLimits(ceiling float64, isCritical bool) (perQueue, total int) {
	n := int(ceiling)
	perQueue = n
	if isCritical {
		perQueue += max(n/4, 1)
	}
	return perQueue, perQueue + max(n/2, 1)
}

// targetDuration is how long a request may take under load. A third of the time up to the timeout,
// as for a host, is too much: a few slow requests in a row then exceed the timeout.
func (c *LoadCeiling) targetDuration(timeout time.Duration) time.Duration {
	return c.baseline.value + (timeout-c.baseline.value)/5
}

func (c *LoadCeiling) ceilingOf(account string) float64 {
	if c.suspect != "" && account == c.suspect {
		return min(c.suspectCeiling, c.ceiling)
	}
	return c.ceiling + c.whileRejecting
}

// LoadAtStart is what a LoadCeiling needs to remember about a request in flight.
type LoadAtStart struct{ inFlight, successes int }

// Start is called when a request starts. inFlight includes that request.
func (c *LoadCeiling) Start(inFlight int) LoadAtStart { return LoadAtStart{inFlight, c.successes} }

// FinishedRequest describes a request that has ended.
type FinishedRequest struct {
	Account           string
	Load              LoadAtStart
	StartedAt         time.Time
	Duration, Timeout time.Duration
}

// RecordSuccess records a request that the provider has accepted. nodeCount nodes send to it.
func (c *LoadCeiling) RecordSuccess(r FinishedRequest, nodeCount int) {
	// Only the requests that were served in the meantime show what the provider can do. The others
	// in flight may have arrived after this one, or may have been rejected at once.
	servedMeanwhile := c.successes - r.Load.successes
	c.successes++
	c.whileRejecting, c.rejectionTime = 0, movingAverage{}

	duration := max(r.Duration, time.Millisecond)
	c.mean.add(duration)
	wasAlone := r.Load.inFlight == 1 && servedMeanwhile == 0
	if wasAlone || c.successes == 1 {
		c.baseline.add(duration)
	}
	if c.hasQueuedTooLong(r) {
		c.lower(r)
	}

	target := c.targetDuration(r.Timeout)
	if duration > target {
		return
	}
	if r.StartedAt.After(c.onTargetSince) {
		c.onTargetSince = r.StartedAt
	}

	// A response may be fast by luck, and a mean of few responses too. The other nodes see the same
	// room for growth, so each takes only its part.
	confidence := float64(c.mean.count) / float64(c.mean.count+2)
	room := float64(target)/float64(max(duration, c.mean.value)) - 1
	growth := max(room, 0) * confidence / float64(max(nodeCount, 1))

	// The first of those requests may have been all but finished, so this one does not count too.
	safe := float64(max(servedMeanwhile, 1)) * (1 + growth)
	raise := func(ceiling float64) float64 {
		// Small steps must add up, or a slow provider would never get its next request.
		if r.Load.inFlight >= int(ceiling) {
			ceiling += min(growth, 1)
		}
		return max(ceiling, safe)
	}

	c.ceiling = raise(c.ceiling)
	if r.Account == c.suspect {
		c.suspectCeiling = raise(c.suspectCeiling)
		if c.suspectCeiling >= c.ceiling {
			c.suspect = ""
		}
	}
}

// RecordRejection records a request to which the provider has responded with an error.
//
// Even a modem rejects a bad number quickly, so that shows no load to be safe. But thousands of bad
// messages must not hold up the next good one. While nothing else fills the ceiling, it therefore
// grows by half in about a second. It stops when the added load slows the rejections down, because
// the requests then queue at the provider, and would time out there once it sends again.
//
// A rejection that has queued for too long lowers the ceiling, as any other response does.
func (c *LoadCeiling) RecordRejection(r FinishedRequest) {
	if c.hasQueuedTooLong(r) {
		c.lower(r)
	}
	if r.Load.successes != c.successes {
		return // it may have waited for those
	}
	if c.whileRejecting < 1 {
		c.rejectionTime.add(r.Duration)
	}

	usual := c.rejectionTime.value
	hasQueued := r.Duration > min(usual+usual/4, c.targetDuration(r.Timeout))
	isInUse := 2*float64(r.Load.inFlight) > c.ceiling+c.whileRejecting
	if isInUse && !hasQueued {
		c.whileRejecting += min(usual.Seconds(), 1) / 2
	}
}

// RecordFailure records a request that got no response, or was throttled.
func (c *LoadCeiling) RecordFailure(r FinishedRequest) {
	if c.hasQueuedTooLong(r) {
		c.baseline = movingAverage{} // it may include the wait behind other nodes' requests
		c.lower(r)
	}
}

func (c *LoadCeiling) hasQueuedTooLong(r FinishedRequest) bool {
	baseline := c.baseline.value
	isTooSlow := r.Duration > baseline+scale(r.Timeout-baseline, maxHeadroomShare)
	wasPassed := c.onTargetSince.After(r.StartedAt)
	return isTooSlow && r.Load.inFlight > 1 && !wasPassed
}

// lower sets a ceiling to the load at which r would have met the target time.
func (c *LoadCeiling) lower(r FinishedRequest) {
	share := float64(c.targetDuration(r.Timeout)) / float64(r.Duration)
	safe := min(max(float64(r.Load.inFlight)*share, 1), c.ceilingOf(r.Account), c.ceiling)
	if c.suspect != "" && c.suspect != r.Account {
		c.ceiling = safe
	}
	c.suspect, c.suspectCeiling = r.Account, safe
}

// movingAverage is the mean of about the last movingAverageSamples durations.
type movingAverage struct {
	value time.Duration
	count int
}

const movingAverageSamples = 16

func (a *movingAverage) add(d time.Duration) {
	a.count = min(a.count+1, movingAverageSamples)
	a.value += (d - a.value) / time.Duration(a.count)
}

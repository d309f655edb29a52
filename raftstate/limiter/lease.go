package limiter

import (
	"math"
	"time"
)

// localLease is what the group has lent this node of one account.
type localLease struct {
	tokens    tokenCounts
	slots     slotCounts
	expiresAt time.Duration // when it ends: nothing is admitted with it from then on
	epoch     uint32        // how often it was revoked; earlier tokens go back to the group
}

// expireIfDue drops what is unused when the lease has ended.
func (l *localLease) expireIfDue(now time.Duration) {
	if now >= l.expiresAt && (l.tokens.free > 0 || l.slots.limit > l.slots.inFlight) {
		l.tokens.dropFree()
		l.slots.limit = l.slots.inFlight
	}
}

// revoke drops what the node holds and what the group is about to grant. Until the next answer, no
// request is admitted, even if others end: the cluster may have more requests in flight than the
// new limits allow.
func (l *localLease) revoke() {
	l.tokens.dropFree()
	l.slots.limit = 0
	l.epoch++
}

// renew adds what the group has granted in answer to a request.
func (l *localLease) renew(g *Grant, pending pendingRequest, expiresAt time.Duration) {
	l.expiresAt = expiresAt
	l.slots.leased = max(g.Slots, pending.requestedSlots, pending.inFlight)
	if pending.epoch == l.epoch {
		l.tokens.free += g.Tokens
		l.tokens.lowWatermark = l.tokens.free / 2
		l.slots.limit = g.Slots
	}
}

// reset drops what was lent to an earlier session. Messages and requests under way go on.
func (l *localLease) reset() {
	l.revoke()
	l.tokens.spent = 0
	l.slots.leased = 0
	l.expiresAt = 0
}

// holdsAnything reports whether there is something to give back or to report to the group.
func (l *localLease) holdsAnything() bool {
	return l.tokens.free > 0 || l.tokens.spent > 0 || l.slots.leased > 0
}

// tokenCounts are those that this node has of an account, one for each message. A token is busy while
// its message is being accepted. Then it is spent, or free again if the message was refused.
type tokenCounts struct {
	free         int64
	reserved     int64
	spent        int64 // since the last report to the group
	lowWatermark int64 // the group is asked for more when free has come down to this
}

func (t *tokenCounts) reserve(n int64) (acquired int64) {
	acquired = min(n, t.free)
	t.free -= acquired
	t.reserved += acquired
	return acquired
}

func (t *tokenCounts) dropFree() { t.free, t.lowWatermark = 0, 0 }

// slotCounts are those that this node has of an account, one for each request in flight.
type slotCounts struct {
	limit    int64 // how many requests may be in flight
	inFlight int64
	peak     int64 // the recent peak of inFlight, which fades
	leased   int64 // how many the group counts as this node's; at least limit
}

// desired returns how many slots to ask for: enough for the requests that wait, and for a quarter more
// than the recent peak.
func (s *slotCounts) desired(waiting, concurrent int64) int64 {
	n := max(s.inFlight+waiting, s.peak) + max(1, s.peak/4)
	return min(n, max(concurrent, s.inFlight))
}

const (
	// A node holds tokens for electionHorizon, at the usual demand: an election takes less.
	electionHorizon = 4 * time.Second
	// If more than half of the plan is left, it holds them until it would go on without a leader.
	quorumLossHorizon = 10 * time.Second

	demandAveragingWindow = 10 * time.Second // the time over which the usual demand is averaged
)

// demandEstimator measures how fast an account uses tokens on this node.
type demandEstimator struct {
	lastUsed        time.Duration // when the last request or message came
	lastUpdated     time.Duration // when the group was last asked
	tokensRequested int64         // how many tokens messages have needed since then
	tokensPerSecond float64       // tokens a second, averaged over demandAveragingWindow
}

// update updates the usual demand. It is called whenever the group is asked.
func (d *demandEstimator) update(now time.Duration) {
	elapsed := max(now-d.lastUpdated, 10*time.Millisecond)
	d.tokensPerSecond = (d.tokensPerSecond*demandAveragingWindow.Seconds() + float64(d.tokensRequested)) / (demandAveragingWindow + elapsed).Seconds()
	d.lastUpdated, d.tokensRequested = now, 0
}

// prefetchTarget returns how many tokens to hold. That is the demand of twice the cover, as the node asks
// for more when half of them are left, but at most a tenth of the plan and half of the bucket:
// after a single large batch, the demand is not the usual one.
func (d *demandEstimator) prefetchTarget(horizon time.Duration, l Limits) int64 {
	target := int64(math.Ceil(2 * d.tokensPerSecond * horizon.Seconds()))
	minimum := l.Rate / minPrefetchDivisor
	if l.WindowMillis > 0 {
		minimum = min(minimum, max(minQuotaPrefetch, l.Rate/quotaPrefetchDivisor))
	}
	return max(1, min(max(target, minimum), l.Rate/maxPrefetchDivisor, l.Burst/2))
}

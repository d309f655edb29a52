package limiter

import (
	"math"
	"time"
)

// localLease is the node's view of its lease for one account.
type localLease struct {
	tokens    tokenCounts
	slots     slotCounts
	expiresAt time.Duration // nothing is admitted with the lease after this time
	epoch     uint32        // counts revocations; tokens of earlier epochs are not reused
}

// expireIfDue drops the unused tokens and slots if the lease has expired.
func (l *localLease) expireIfDue(now time.Duration) {
	if now >= l.expiresAt && (l.tokens.free > 0 || l.slots.limit > l.slots.inFlight) {
		l.tokens.dropFree()
		l.slots.limit = l.slots.inFlight
	}
}

// revoke drops the unused tokens and slots, and invalidates any grant in flight. No request is
// admitted until the next response, even if other requests finish, because the cluster may have
// more requests in flight than the new limits allow.
func (l *localLease) revoke() {
	l.tokens.dropFree()
	l.slots.limit = 0
	l.epoch++
}

// renew extends the lease and adds the tokens and slots that the cluster has granted.
func (l *localLease) renew(g *Grant, pending pendingRequest, expiresAt time.Duration) {
	l.expiresAt = expiresAt
	l.slots.leased = max(g.Slots, pending.requestedSlots, pending.inFlight)
	if pending.epoch == l.epoch {
		l.tokens.free += g.Tokens
		l.tokens.lowWatermark = l.tokens.free / 2
		l.slots.limit = g.Slots
	}
}

// reset drops the lease of a session that has ended. Messages and requests in flight continue.
func (l *localLease) reset() {
	l.revoke()
	l.tokens.spent = 0
	l.slots.leased = 0
	l.expiresAt = 0
}

// holdsAnything reports whether the node has tokens or slots to return, or spent tokens to report.
func (l *localLease) holdsAnything() bool {
	return l.tokens.free > 0 || l.tokens.spent > 0 || l.slots.leased > 0
}

// tokenCounts tracks a node's tokens for one account. Each message needs one token. The token is
// reserved while its message is being accepted. It is then spent, or freed if the message was
// rejected.
type tokenCounts struct {
	free         int64
	reserved     int64
	spent        int64 // since the last report to the cluster
	lowWatermark int64 // more tokens are requested when free falls to this level
}

func (t *tokenCounts) reserve(n int64) (acquired int64) {
	acquired = min(n, t.free)
	t.free -= acquired
	t.reserved += acquired
	return acquired
}

func (t *tokenCounts) dropFree() { t.free, t.lowWatermark = 0, 0 }

// slotCounts tracks a node's slots for one account. Each request in flight needs one slot.
type slotCounts struct {
	limit    int64 // how many requests may be in flight
	inFlight int64
	peak     int64 // the recent peak of inFlight, which decays over time
	leased   int64 // the slots that the cluster attributes to this node; at least limit
}

// desired returns how many slots to request: enough for the in-flight and waiting requests or for
// the recent peak, whichever is more, plus a quarter of that peak as headroom.
func (s *slotCounts) desired(waiting, concurrent int64) int64 {
	n := max(s.inFlight+waiting, s.peak) + max(1, s.peak/4)
	return min(n, max(concurrent, s.inFlight))
}

const (
	// electionHorizon is how long a node's tokens should last at the usual demand. A Raft election
	// takes less time.
	electionHorizon = 4 * time.Second
	// quorumLossHorizon replaces electionHorizon while at least half of the plan's Rate remains.
	// The tokens then last until a node without a leader would switch to local leases.
	quorumLossHorizon = 10 * time.Second

	demandAveragingWindow = 10 * time.Second
)

// demandEstimator measures how fast an account uses tokens on this node.
type demandEstimator struct {
	lastUsed        time.Duration // when the last request or message arrived
	lastUpdated     time.Duration // when the last report was built
	tokensRequested int64         // tokens that messages have needed since lastUpdated
	tokensPerSecond float64       // averaged over demandAveragingWindow
}

// update folds the tokens requested since the last call into the moving average. It is called for
// every report to the cluster.
func (d *demandEstimator) update(now time.Duration) {
	elapsed := max(now-d.lastUpdated, 10*time.Millisecond)
	tokens := d.tokensPerSecond*demandAveragingWindow.Seconds() + float64(d.tokensRequested)
	d.tokensPerSecond = tokens / (demandAveragingWindow + elapsed).Seconds()
	d.lastUpdated, d.tokensRequested = now, 0
}

// prefetchTarget returns how many tokens the node should hold. The target is the demand for twice
// the horizon, because the node requests more when half of its tokens are left. It is capped at a
// tenth of Rate and half of Burst, because a single large batch inflates the estimate.
func (d *demandEstimator) prefetchTarget(horizon time.Duration, l Limits) int64 {
	target := int64(math.Ceil(2 * d.tokensPerSecond * horizon.Seconds()))
	minimum := l.Rate / minPrefetchDivisor
	if l.WindowMillis > 0 {
		minimum = min(minimum, max(minQuotaPrefetch, l.Rate/quotaPrefetchDivisor))
	}
	return max(1, min(max(target, minimum), l.Rate/maxPrefetchDivisor, l.Burst/2))
}

package limiter

import (
	"math"
	"time"
)

// localLease is the node's view of its lease for one account: the message tokens and concurrency
// slots that the cluster has granted to this node.
type localLease struct {
	tokens    tokenCounts
	slots     concurrencySlotCounts
	expiresAt time.Duration // the lease admits no requests after this time
	// revocationCount counts the calls to revoke. It is used to recognize tokens that were acquired
	// before a revocation.
	revocationCount uint32
}

// expireIfDue drops the unused tokens and slots if the lease has expired.
func (l *localLease) expireIfDue(now time.Duration) {
	if now >= l.expiresAt && (l.tokens.free > 0 || l.slots.maxInFlight > l.slots.inFlight) {
		l.tokens.dropFreeTokens()
		l.slots.maxInFlight = l.slots.inFlight
	}
}

// revoke is called when the account's limits have changed. It drops the unused tokens and slots,
// and invalidates any grant that is still on its way to this node.
//
// No request is then admitted until the cluster responds again, even if a running request frees its
// slot. Across the cluster, the account may already have more requests in flight than the new
// limits allow.
func (l *localLease) revoke() {
	l.tokens.dropFreeTokens()
	l.slots.maxInFlight = 0
	l.revocationCount++
}

// renew extends the lease and adds the tokens and slots that the cluster has granted.
func (l *localLease) renew(
	g *LeaseGrant, leaseRequest pendingLeaseRequest, expiresAt time.Duration,
) {
	l.expiresAt = expiresAt
	l.slots.leased = max(g.ConcurrencySlots,
		leaseRequest.requestedSlots, leaseRequest.reportedSlotsInUse)
	if leaseRequest.revocationCountWhenSent == l.revocationCount {
		l.tokens.free += g.Tokens
		l.tokens.refillThreshold = l.tokens.free / 2
		l.slots.maxInFlight = g.ConcurrencySlots
	}
}

// reset drops the lease after the node's session with the lease server has ended. Messages and
// requests that are already in flight continue.
func (l *localLease) reset() {
	l.revoke()
	l.tokens.spentSinceReport = 0
	l.slots.leased = 0
	l.expiresAt = 0
}

// holdsTokensOrSlots reports whether the node holds anything that the cluster must hear about:
// unused tokens, leased concurrency slots, or spent tokens that have not been reported yet.
func (l *localLease) holdsTokensOrSlots() bool {
	return l.tokens.free > 0 || l.tokens.spentSinceReport > 0 || l.slots.leased > 0
}

// tokenCounts tracks a node's tokens for one account. Each message needs one token, which is
// reserved while the node processes the message. The token is spent if the message is accepted, and
// freed if the message is rejected.
type tokenCounts struct {
	free             int64
	reserved         int64
	spentSinceReport int64 // tokens spent since the last report to the cluster
	refillThreshold  int64 // the node requests more tokens when only this many free tokens are left
	// headroomShortfall is how much of the plan's headroom the cluster had leased out or counted as
	// spent at its last response. Low-priority messages leave that many of the free tokens unused.
	headroomShortfall int64
}

func (t *tokenCounts) reserve(n int64, isLow bool) (reservedCount int64) {
	reservedCount = min(n, t.free)
	if isLow {
		reservedCount = min(n, max(0, t.free-t.headroomShortfall))
	}
	t.free -= reservedCount
	t.reserved += reservedCount
	return reservedCount
}

func (t *tokenCounts) dropFreeTokens() { t.free, t.refillThreshold = 0, 0 }

// concurrencySlotCounts tracks a node's concurrency slots for one account. Each request in flight
// needs one slot.
type concurrencySlotCounts struct {
	maxInFlight  int64 // how many of the account's requests may be in flight on this node
	inFlight     int64
	peakInFlight int64 // the recent peak of inFlight, which decays over time
	leased       int64 // slots that the cluster counts as held by this node; at least maxInFlight
}

// slotsToRequest returns how many concurrency slots to request from the cluster. It starts from the
// larger of two numbers:
//   - The number of requests that are now in flight or waiting.
//   - The recent peak number of requests in flight.
//
// It then adds a quarter of that peak as headroom. A node holds at least a small part of the plan's
// slots, as it does of its tokens, so that the start of a burst does not wait for the cluster.
func (s *concurrencySlotCounts) slotsToRequest(waitingRequests, maxConcurrent int64) int64 {
	n := max(s.inFlight+waitingRequests, s.peakInFlight) + max(1, s.peakInFlight/4)
	n = max(n, maxConcurrent/minPrefetchRateDivisor)
	return min(n, max(maxConcurrent, s.inFlight))
}

const (
	// tokenPrefetchHorizon sets how many tokens a node fetches in advance for an account:
	// enough to last this long at the account's usual rate. The time is longer than a Raft
	// election, during which the cluster grants no tokens.
	tokenPrefetchHorizon = 4 * time.Second
	// quorumLossTokenSupplyDuration replaces tokenPrefetchHorizon while the account has used
	// at most half of its plan's Rate. If the cluster loses its leader, this larger supply of
	// tokens lasts until the node starts to enforce limits locally.
	quorumLossTokenSupplyDuration = 10 * time.Second

	demandAveragingWindow = 10 * time.Second
)

// tokenDemandEstimator measures how fast an account uses tokens on this node.
type tokenDemandEstimator struct {
	lastUsedAt      time.Duration // when the last request or message arrived
	lastUpdatedAt   time.Duration // when the last Report to the cluster was built
	tokensRequested int64         // tokens requested for messages since lastUpdatedAt
	tokensPerSecond float64       // averaged over demandAveragingWindow
	lowDemandUntil  time.Duration // leaseIdleTimeout after the last low-priority message
}

// update adds the tokens that were requested since the last update to the moving average of the
// demand. It is called each time that the node builds a Report for the cluster.
func (d *tokenDemandEstimator) update(now time.Duration) {
	elapsed := max(now-d.lastUpdatedAt, 10*time.Millisecond)
	tokens := d.tokensPerSecond*demandAveragingWindow.Seconds() + float64(d.tokensRequested)
	d.tokensPerSecond = tokens / (demandAveragingWindow + elapsed).Seconds()
	d.lastUpdatedAt, d.tokensRequested = now, 0
}

// tokensToPrefetch returns how many tokens the node should hold in advance. At the current
// demand, the tokens should last for at least prefetchTime. The node requests more tokens only when
// half are left, so the target is twice the number that it would use in prefetchTime.
//
// A single large batch of messages can inflate the demand estimate. The result is therefore capped
// at a tenth of l.Rate and at half of l.Burst.
func (d *tokenDemandEstimator) tokensToPrefetch(prefetchTime time.Duration, l Limits) int64 {
	targetTokens := int64(math.Ceil(2 * d.tokensPerSecond * prefetchTime.Seconds()))
	minPrefetchTokens := l.Rate / minPrefetchRateDivisor
	if l.WindowMillis > 0 {
		quotaPrefetch := max(minQuotaPrefetchTokens, l.Rate/quotaToPrefetchRatio)
		minPrefetchTokens = min(minPrefetchTokens, quotaPrefetch)
	}
	maxPrefetchTokens := min(l.Rate/maxPrefetchRateDivisor, l.Burst/2)
	return max(1, min(max(targetTokens, minPrefetchTokens), maxPrefetchTokens))
}

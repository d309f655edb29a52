package limiter

import (
	"math"
	"time"
)

// localLease is the node's view of its lease for one account: the message tokens and concurrency
// slots that the cluster has granted to this node.
type localLease struct {
	tokens    tokenCounts
	slots     slotCounts
	expiresAt time.Duration // nothing is admitted with the lease after this time
	epoch     uint32        // incremented by revoke, to recognize tokens from before that
}

// expireIfDue drops the unused tokens and slots if the lease has expired.
func (l *localLease) expireIfDue(now time.Duration) {
	if now >= l.expiresAt && (l.tokens.free > 0 || l.slots.limit > l.slots.inFlight) {
		l.tokens.dropFree()
		l.slots.limit = l.slots.inFlight
	}
}

// revoke drops the unused tokens and slots, and invalidates any grant that is still on its way. No
// request is admitted until the cluster responds again, not even when a running request frees its
// slot. The account may already have more requests in flight cluster-wide than its new limits
// allow.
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

// reset drops the lease after the node's session with the lease server has ended. Messages and
// requests that are already in flight continue.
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
	// electionPrefetchTime is how long a node's prefetched tokens should last at an account's usual
	// demand. No tokens are granted during a Raft election, which takes less time than this.
	electionPrefetchTime = 4 * time.Second
	// quorumLossPrefetchTime is used instead of electionPrefetchTime while at least half of the
	// plan's Rate remains. The prefetched tokens then last until a leaderless node starts to
	// enforce limits locally.
	quorumLossPrefetchTime = 10 * time.Second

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

// prefetchTarget returns how many tokens the node should hold so that they last for at least
// prefetchTime at the current demand. It aims for twice that amount, because the node requests more
// only when half are left. The result is capped at a tenth of Rate and half of Burst, because a
// single large batch inflates the demand estimate.
func (d *demandEstimator) prefetchTarget(prefetchTime time.Duration, l Limits) int64 {
	target := int64(math.Ceil(2 * d.tokensPerSecond * prefetchTime.Seconds()))
	minimum := l.Rate / minPrefetchDivisor
	if l.WindowMillis > 0 {
		minimum = min(minimum, max(minQuotaPrefetch, l.Rate/quotaPrefetchDivisor))
	}
	return max(1, min(max(target, minimum), l.Rate/maxPrefetchDivisor, l.Burst/2))
}

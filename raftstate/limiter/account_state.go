package limiter

import (
	"sync"
	"time"
)

// leaseIdleTimeout is how long an account must go without requests before this node returns the
// account's lease to the cluster.
const leaseIdleTimeout = time.Minute

// accountState is this node's rate limiting state for one account. Each of the account's daily and
// monthly quotas is tracked in a separate, additional accountState.
type accountState struct {
	mu      sync.Mutex // guards the fields below
	account string
	limits  Limits
	// quotaPeriods holds the account's daily and monthly quota periods; see
	// Client.CurrentQuotaPeriods. The slice is replaced as a whole and never modified.
	quotaPeriods []QuotaPeriod

	lease               localLease           // the tokens and slots that the cluster has granted
	demandEstimator     tokenDemandEstimator // how fast the account uses tokens on this node
	waiters             leaseWaiters         // callers waiting for the cluster's next response
	pendingLeaseRequest pendingLeaseRequest  // what the lease request in flight asked for
	cachedRejection     cachedLeaseRejection // the cluster's recent rejections
	// What was left of the plan's limits, according to the cluster's last response.
	remainingClusterQuota clusterQuotaBalance

	queuedForLeaseRequest bool // the account is queued for the next lease request
	// shouldReturnUnusedLease makes the next lease request give all unused tokens and slots back to
	// the cluster.
	shouldReturnUnusedLease bool
	// contendedUntil is leaseIdleTimeout after a node last ran short. Until then, only requests
	// that store something prefetch a quota. Reads would otherwise take back the tokens that this
	// node has returned before the rejected API client retries, for as long as the period lasts.
	contendedUntil time.Duration
	// Evictable marks an idle account for eviction. A lookup of the account clears the mark.
	evictable bool
}

// pendingLeaseRequest describes one account's part of the lease request that is in flight: the
// usage that the node reported, and what the node asked for.
type pendingLeaseRequest struct {
	isInFlight bool
	// revocationCountWhenSent is the value of localLease.revocationCount when the request was sent.
	// If localLease.revocationCount has changed since, the grant in the response is stale.
	revocationCountWhenSent uint32
	requestedSlots          int64
	// reportedSlotsInUse is the number of concurrency slots that the lease request reports as in
	// use. The cluster counts all of these slots as taken, even if it grants the node fewer slots.
	reportedSlotsInUse int64
}

// setLimitsLocked sets the limits of the account's plan, and reports whether the limits have
// changed. A change revokes this node's lease for the account. The cluster then grants a new lease
// within the new limits.
func (a *accountState) setLimitsLocked(l Limits) (changed bool) {
	if l == a.limits {
		return false
	}
	a.lease.revoke()
	a.limits = l
	a.cachedRejection = cachedLeaseRejection{}
	a.quotaPeriods = nil
	return true
}

func (a *accountState) hasFreeSlotLocked() bool {
	return a.lease.slots.inFlight < min(a.lease.slots.maxInFlight, a.limits.MaxConcurrent)
}

func (a *accountState) takeSlotLocked(now time.Duration) {
	s := &a.lease.slots
	s.inFlight++
	s.peakInFlight = max(s.peakInFlight, s.inFlight)
	a.demandEstimator.lastUsedAt = now
}

// newConcurrencyRejectionLocked returns the rejection for a request that exceeds the concurrency
// limit. RetryAfter is one second, or longer if the account must also wait for rate limit tokens.
func (a *accountState) newConcurrencyRejectionLocked(now time.Duration) Decision {
	decision := Decision{Reason: ReasonConcurrencyLimit, RetryAfter: time.Second}
	if a.cachedRejection.reason != ReasonNone && a.lease.tokens.free == 0 {
		decision.RetryAfter = max(decision.RetryAfter, a.cachedRejection.retryAt-now)
	}
	return decision
}

// needsLeaseRequestLocked reports whether the node should request more tokens or report spent
// tokens.
func (a *accountState) needsLeaseRequestLocked() bool {
	t, remainingTokens := &a.lease.tokens, a.remainingClusterQuota.grant.RemainingTokens
	reportThreshold := max(1, a.limits.Rate/reportThresholdRateDivisor,
		remainingTokens/reportThresholdRemainingDivisor)
	return t.free <= t.refillThreshold || t.spentSinceReport >= reportThreshold
}

// buildLeaseReportLocked builds the report for this account, which becomes part of a lease request.
// If the report gives tokens or concurrency slots back to the cluster, the node stops using those
// tokens and slots immediately.
func (a *accountState) buildLeaseReportLocked(now time.Duration) AccountLeaseReport {
	a.lease.expireIfDue(now)
	a.demandEstimator.update(now)

	t, s := &a.lease.tokens, &a.lease.slots
	report := AccountLeaseReport{
		Account:        a.account,
		SpentTokens:    t.spentSinceReport,
		ReservedTokens: t.reserved,
		InFlight:       s.inFlight,

		NeededLowTokens: a.waiters.neededLowTokens,
		HasLowDemand:    a.waiters.neededLowTokens > 0 || now < a.demandEstimator.lowDemandUntil,
	}
	// A request that is waiting for a slot will also need a token.
	report.NeededTokens = a.waiters.neededTokens + a.waiters.neededSlots
	t.spentSinceReport = 0

	if a.shouldReturnUnusedLease && a.waiters.isEmpty() {
		t.dropFreeTokens()
		report.WantedSlots = min(s.maxInFlight, s.inFlight)
	} else {
		prefetchHorizon := quorumLossTokenSupplyDuration
		if a.remainingClusterQuota.grant.RemainingTokens < a.limits.Rate/2 {
			prefetchHorizon = tokenPrefetchHorizon
		}
		report.PrefetchTokens = a.demandEstimator.tokensToPrefetch(prefetchHorizon, a.limits)
		report.WantedSlots = s.slotsToRequest(a.waiters.neededSlots, a.limits.MaxConcurrent)
	}
	s.maxInFlight = min(s.maxInFlight, report.WantedSlots)
	report.UnspentTokens = t.free + t.reserved

	a.queuedForLeaseRequest, a.shouldReturnUnusedLease = false, false
	a.pendingLeaseRequest = pendingLeaseRequest{
		isInFlight:              true,
		revocationCountWhenSent: a.lease.revocationCount,
		requestedSlots:          report.WantedSlots,
		reportedSlotsInUse:      report.InFlight,
	}
	return report
}

// applyGrantLocked applies the cluster's response to the report that buildLeaseReportLocked built.
// sentAt is when the lease request with that report was first sent.
func (a *accountState) applyGrantLocked(g *LeaseGrant, sentAt, now time.Duration) {
	pendingReq := a.pendingLeaseRequest
	a.pendingLeaseRequest = pendingLeaseRequest{}
	a.lease.renew(g, pendingReq, sentAt+localLeaseDuration)
	// revocationCountWhenSent is the value that revocationCount had when the lease request was
	// sent. If the two differ, the account's limits have changed since then. Any rejection in the
	// response is then stale, so do not cache it. The callers that are waiting for the response
	// will ask the cluster again.
	if pendingReq.revocationCountWhenSent == a.lease.revocationCount {
		a.cachedRejection.updateFromGrant(g, pendingReq.requestedSlots, now)
	}
	a.remainingClusterQuota = clusterQuotaBalance{grant: *g, receivedAt: now}
	a.waiters.wakeAll()
	a.lease.expireIfDue(now)
}

// resetSessionLocked discards the account's lease, pending lease request and cached rejection. It
// is called when the node's session with the lease server has ended.
func (a *accountState) resetSessionLocked() {
	a.lease.reset()
	a.pendingLeaseRequest, a.cachedRejection = pendingLeaseRequest{}, cachedLeaseRejection{}
	a.waiters.wakeAll() // The woken callers send a new lease request.
}

// maintainLeaseLocked performs the account's periodic maintenance. The result needsLeaseRequest is
// true if the account's lease must be renewed or given back in the next lease request. The result
// evict is true if the account's state can be evicted.
func (a *accountState) maintainLeaseLocked(now time.Duration) (needsLeaseRequest, evict bool) {
	a.lease.expireIfDue(now)
	s := &a.lease.slots
	// Decay the recorded peak of in-flight requests, but not below the current number.
	s.peakInFlight = max(s.inFlight, s.peakInFlight-max(1, s.peakInFlight/2))
	holdsLease := a.lease.holdsTokensOrSlots()
	isIdle := a.lease.tokens.reserved == 0 && s.inFlight == 0 && a.waiters.isEmpty()
	if isIdle && now-a.demandEstimator.lastUsedAt >= leaseIdleTimeout {
		a.shouldReturnUnusedLease = holdsLease
		return holdsLease,
			!holdsLease && !a.queuedForLeaseRequest && !a.pendingLeaseRequest.isInFlight
	}
	renewalDue := a.lease.expiresAt-now < localLeaseDuration/2
	return renewalDue && (holdsLease || s.inFlight > 0), false
}

// When the cluster denies this node's request for an account's tokens or concurrency slots, the
// node caches the denial. While the denial is cached, the node rejects the account's requests
// without asking the cluster again. rejectionCacheTTL is the longest time that a denial of tokens
// is cached, and slotRejectionCacheTTL is the same limit for slots.
const (
	rejectionCacheTTL     = time.Second
	slotRejectionCacheTTL = 100 * time.Millisecond
)

// cachedLeaseRejection remembers that a recent response of the cluster granted too few tokens or
// concurrency slots. The zero value means that the cluster granted everything that the node needed.
type cachedLeaseRejection struct {
	tokenRejection
	low tokenRejection // for low-priority messages
	// nextSlotRequestAt is when the node may ask the cluster for slots again. It is 0 if the
	// cluster granted enough slots.
	nextSlotRequestAt time.Duration
}

// updateFromGrant updates r from the cluster's response g, noting whether g granted too few tokens
// or too few slots. requestedSlots is the number of slots that the node had asked for.
//
// The node asks for no tokens of a priority while its rejection is cached, so a response without a
// reason does not mean that there are any. Granted tokens do, but they may be from the headroom.
func (r *cachedLeaseRejection) updateFromGrant(
	g *LeaseGrant, requestedSlots int64, now time.Duration,
) {
	if g.Reason != ReasonNone || !r.isUnexpired(now) || g.Tokens > 0 {
		r.update(g.Reason, g.RetryAfterMillis, now)
	}
	if g.LowReason != ReasonNone || !r.low.isUnexpired(now) {
		r.low.update(g.LowReason, g.LowRetryAfterMillis, now)
	}
	r.nextSlotRequestAt = 0
	if g.ConcurrencySlots < requestedSlots { // the cluster has no more slots for this account
		r.nextSlotRequestAt = now + slotRejectionCacheTTL
	}
}

// tokenRejection is the part of a cachedLeaseRejection that concerns tokens.
type tokenRejection struct {
	// reason is why too few tokens were granted. It is ReasonNone if enough were granted.
	reason      RejectionReason
	cachedUntil time.Duration // when the node may ask the cluster for tokens again
	retryAt     time.Duration // when a token will be available
}

func (r *tokenRejection) update(reason RejectionReason, waitMillis int64, now time.Duration) {
	r.reason = reason
	if reason != ReasonNone {
		wait := time.Duration(waitMillis) * time.Millisecond
		wait += wait/500 + 5*time.Millisecond // margin for clock drift between nodes
		r.retryAt = now + wait
		r.cachedUntil = now + min(wait, rejectionCacheTTL)
	}
}

// isUnexpired reports whether a cached rejection from the cluster is in effect at the given time.
// While the rejection is in effect, the node rejects the account's messages without asking the
// cluster again.
func (r *tokenRejection) isUnexpired(now time.Duration) bool {
	return r.reason != ReasonNone && now < r.cachedUntil
}

package limiter

import (
	"context"
	"time"
)

// Permit represents a request that the limiter has admitted and that is still in flight. The caller
// must call Release.
type Permit struct {
	client               *Client
	inFlight             bool             // true from admission until Release
	rateLimitReservation tokenReservation // tokens reserved from the account's rate limit
	// Message quota tokens reserved by the latest AcquireTokens call.
	quotaReservations []tokenReservation
	// Storage quota tokens reserved since the last ChargeOrRefundStorage call.
	storageReservations []tokenReservation
	// Why the request would have been rejected without shadow mode.
	shadowRejectionReason RejectionReason
}

// Limits returns the account's current limits.
func (p *Permit) Limits() Limits {
	acct := p.rateLimitReservation.account
	acct.mu.Lock()
	defer acct.mu.Unlock()
	return acct.limits
}

// currentLimits returns the account's current limits and quota periods. They may have changed since
// Client.Admit issued the permit, because a batch request can hold a permit for hours.
func (p *Permit) currentLimits() (Limits, []QuotaPeriod) {
	acct := p.rateLimitReservation.account
	acct.mu.Lock()
	defer acct.mu.Unlock()
	return acct.limits, p.client.quotaPeriodsLocked(acct, acct.limits)
}

// consumesTokens reports whether the request's messages need rate limit tokens. The result is false
// only for a request that exceeded the concurrency limit but was admitted because its plan is in
// shadow mode. (Shadow mode counts violations instead of rejecting requests.) Without shadow mode,
// that request would have been rejected before it used any tokens.
func (p *Permit) consumesTokens(l Limits) bool {
	return p.shadowRejectionReason == ReasonNone || !l.ShadowMode
}

// AcquireTokens reserves tokens for up to n messages, and returns the number of reserved tokens. If
// that number is less than n, the Decision gives the reason. If the plan is in shadow mode (not
// enforced), the Decision always allows all messages. The messages do not get the headroom of the
// limits in leave.
//
// AcquireTokens waits for the cluster only if this node has too few tokens. The caller must call
// ChargeOrRefundTokens before calling AcquireTokens again.
func (p *Permit) AcquireTokens(
	ctx context.Context, n int64, leave HeadroomSet,
) (acquired int64, decision Decision) {
	l, periods := p.currentLimits()
	stats := &p.client.stats
	p.quotaReservations = p.quotaReservations[:0]
	if p.consumesTokens(l) {
		acquired, decision = p.reserveFromAllLimits(ctx, periods, n, leave)
	}
	if l.ShadowMode {
		stats.countDecisions(ReasonNone, n)
		stats.countDecisions(reasonAdmittedInShadowMode, n-acquired)
		return acquired, Decision{}
	}
	stats.countDecisions(ReasonNone, acquired)
	stats.countDecisions(decision.Reason, n-acquired)
	return acquired, decision
}

// reserveFromAllLimits reserves the same number of tokens from the rate limit window and from
// each message quota. That number is n if all of these limits have n tokens left. Otherwise it is
// the lowest number that any of them has left.
func (p *Permit) reserveFromAllLimits(
	ctx context.Context, periods []QuotaPeriod, n int64, leave HeadroomSet,
) (acquiredTokens int64, decision Decision) {
	c := p.client
	acquiredTokens = n
	for _, period := range periods {
		if period.RejectionReason == ReasonStorageQuota {
			continue // The storage quota is reserved separately, by AcquireStorage.
		}
		quotaReservation, quotaDecision := c.reserveQuota(ctx, &period, acquiredTokens, leave)
		if quotaReservation.tokens < acquiredTokens {
			acquiredTokens, decision = quotaReservation.tokens, quotaDecision
		}
		p.quotaReservations = append(p.quotaReservations, quotaReservation)
	}
	isLow := leave.Has(ReasonRateLimit) || leave.Has(ReasonBurstLimit)
	windowDecision := p.reserveRateLimitTokens(ctx, acquiredTokens, isLow)
	windowDecision.LeavesHeadroom = leave.Has(windowDecision.Reason)
	if p.rateLimitReservation.tokens < acquiredTokens {
		acquiredTokens, decision = p.rateLimitReservation.tokens, windowDecision
	}
	for i := range p.quotaReservations {
		p.quotaReservations[i].shrinkTo(c, acquiredTokens)
	}
	return acquiredTokens, decision
}

// reserveRateLimitTokens reserves up to n tokens in the account's rate limit window. If fewer than
// n tokens could be reserved, the returned Decision says why.
func (p *Permit) reserveRateLimitTokens(ctx context.Context, n int64, isLow bool) Decision {
	acct := p.rateLimitReservation.account
	acct.mu.Lock()
	defer acct.mu.Unlock()
	return p.rateLimitReservation.acquireTokensLocked(ctx, p.client, n, isLow)
}

// reserveQuota reserves up to n tokens from a daily or monthly quota. If fewer than n are reserved,
// the Decision gives the reason.
func (c *Client) reserveQuota(
	ctx context.Context, period *QuotaPeriod, n int64, leave HeadroomSet,
) (tokenReservation, Decision) {
	acct := c.accounts.getOrCreateAndLock(period.QuotaKey, period.Limits)
	defer acct.mu.Unlock()
	res := tokenReservation{account: acct}
	decision := res.acquireTokensLocked(ctx, c, n, leave.Has(period.RejectionReason))
	if res.tokens < n && decision.Reason != ReasonUnavailable {
		decision.Reason = period.RejectionReason
		decision.LeavesHeadroom = leave.Has(decision.Reason)
		untilPeriodEnds := period.EndsAt.Sub(c.cfg.WallClock())
		decision.RetryAfter = min(decision.RetryAfter, untilPeriodEnds+time.Second)
	}
	return res, decision
}

// ChargeOrRefundTokens records how many messages were accepted since AcquireTokens, and frees the
// remaining reserved tokens.
func (p *Permit) ChargeOrRefundTokens(acceptedCount int64) {
	p.rateLimitReservation.spendTokens(p.client, acceptedCount)
	for i := range p.quotaReservations {
		p.quotaReservations[i].spendTokens(p.client, acceptedCount)
	}
}

// AcquireStorage reserves storage quota for data that the request is about to store. One unit is
// StorageUnitBytes. The reservation is all or nothing. If it fails, the returned Decision gives the
// reason. The data does not get the quota's headroom if the quota is in leave.
//
// The caller may call AcquireStorage several times. It must then call ChargeOrRefundStorage once,
// which charges the units that were used and refunds the other reserved units.
func (p *Permit) AcquireStorage(
	ctx context.Context, units int64, leave HeadroomSet,
) (decision Decision) {
	c := p.client
	l, quotaPeriods := p.currentLimits()
	if !p.consumesTokens(l) {
		return decision
	}
	for _, period := range quotaPeriods {
		if period.RejectionReason != ReasonStorageQuota {
			continue
		}
		quotaReservation, quotaDecision := c.reserveQuota(ctx, &period, units, leave)
		if quotaReservation.tokens == units {
			p.storageReservations = append(p.storageReservations, quotaReservation)
			continue
		}
		quotaReservation.cancel(c)
		if l.ShadowMode {
			c.stats.countDecisions(reasonAdmittedInShadowMode, 1)
			continue
		}
		c.stats.countDecisions(quotaDecision.Reason, 1)
		decision = quotaDecision
	}
	return decision
}

// ChargeOrRefundStorage ends the reservation that AcquireStorage made. It charges the given number
// of units to the storage quota, and releases the remaining reserved units.
func (p *Permit) ChargeOrRefundStorage(units int64) {
	for _, res := range p.storageReservations {
		usedUnits := min(units, res.tokens)
		res.spendTokens(p.client, usedUnits)
		units -= usedUnits
	}
	p.storageReservations = p.storageReservations[:0]
}

// Release ends the request and frees its slot. It is idempotent.
func (p *Permit) Release() {
	if !p.inFlight {
		return
	}
	p.inFlight = false
	acct := p.rateLimitReservation.account
	acct.mu.Lock()
	defer acct.mu.Unlock()
	acct.lease.slots.inFlight--
}

// tokenReservation holds the tokens that a request has reserved against one limit. The tokens stay
// reserved until the request spends or returns them.
type tokenReservation struct {
	account *accountState
	tokens  int64
	// leaseRevocationCount is the value that localLease.revocationCount had when the tokens were
	// reserved. If that count has changed since, the lease was revoked.
	leaseRevocationCount uint32
}

// acquireTokensLocked reserves up to n tokens. The caller must hold the account's lock. That lock
// is released temporarily while acquireTokensLocked waits for the cluster.
func (r *tokenReservation) acquireTokensLocked(
	ctx context.Context, c *Client, n int64, isLow bool,
) (decision Decision) {
	acct, now := r.account, c.cfg.Now()
	r.leaseRevocationCount = acct.lease.revocationCount
	acct.demandEstimator.tokensRequested += n
	acct.demandEstimator.lastUsedAt = now
	if isLow {
		acct.demandEstimator.lowDemandUntil = now + leaseIdleTimeout
	}
	r.tokens, decision = c.awaitTokens(ctx, acct, n, isLow, now)
	c.prefetchLeaseLocked(acct, now)
	return decision
}

// spendTokens counts n tokens as spent. Any reserved tokens beyond n become available again to
// other requests on this node. n may exceed the number of reserved tokens if the account's plan is
// in shadow mode, in which limits are counted but not enforced.
func (r *tokenReservation) spendTokens(c *Client, n int64) {
	acct := r.account
	acct.mu.Lock()
	defer acct.mu.Unlock()
	usedTokens := min(n, r.tokens)
	r.tokens -= usedTokens
	acct.lease.tokens.reserved -= usedTokens
	acct.lease.tokens.spentSinceReport += n
	r.reduceTokenCountLocked(c, 0)
}

// cancel returns all tokens to the lease.
func (r *tokenReservation) cancel(c *Client) { r.shrinkTo(c, 0) }

// shrinkTo reduces the reservation to n tokens. The freed tokens return to this node's share of the
// account's limit (its lease).
func (r *tokenReservation) shrinkTo(c *Client, n int64) {
	r.account.mu.Lock()
	defer r.account.mu.Unlock()
	r.reduceTokenCountLocked(c, n)
}

func (r *tokenReservation) reduceTokenCountLocked(c *Client, n int64) {
	acct, t := r.account, &r.account.lease.tokens
	returnedTokens := r.tokens - n
	r.tokens = n
	t.reserved -= returnedTokens
	// Make the returned tokens available on this node again. The exception is a lease that was
	// revoked after the tokens were reserved. The node's next report gives the tokens of such a
	// lease back to the cluster.
	if returnedTokens > 0 && r.leaseRevocationCount == acct.lease.revocationCount {
		t.free += returnedTokens
		acct.lease.expireIfDue(c.cfg.Now())
	}
	if t.spentSinceReport > 0 && acct.needsLeaseRequestLocked() {
		c.queue.push(acct)
	}
}

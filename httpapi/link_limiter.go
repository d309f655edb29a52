package httpapi

import (
	"context"
	"time"

	"forebay/raftstate/account"
	"forebay/raftstate/limiter"
)

// keyReserveDivisor sets the part of each limit that portal links cannot use: a quarter, rounded
// down.
const keyReserveDivisor = 4

// linkLimiter is a Limiter that reserves a part of each of an account's limits for the account's
// API keys. The requests of portal links count toward the account's plan. Without the reserve, a
// customer could use up the plan and so stop the messages that the platform sends.
//
// A request first acquires its slot, tokens or bytes, and gives them back if less than the reserve
// is left. Concurrent requests therefore cannot all pass a check that only one of them should pass.
type linkLimiter struct{ Limiter }

// Admit implements Limiter.
func (l linkLimiter) Admit(
	ctx context.Context, principal *account.Principal,
) (Permit, limiter.Decision) {
	permit, decision := l.Limiter.Admit(ctx, principal)
	isEnforced := permit != nil && principal.Plan.Mode != account.PlanModeShadow
	if !principal.ViaPortalLink || !isEnforced || decision.Reason != limiter.ReasonNone {
		return permit, decision
	}
	// ConcurrencyRemaining includes this request's slot, and excludes the slots that other nodes
	// have leased but may not be using. The account's only request on this node is always admitted,
	// so that such idle slots cannot lock out the portal.
	q := permit.Quota()
	if q.InFlight > 0 && usesKeyReserve(max(0, q.ConcurrencyRemaining-1), q.Limits.MaxConcurrent) {
		permit.Release()
		decision = limiter.Decision{Reason: limiter.ReasonConcurrencyLimit, RetryAfter: time.Second}
	}
	return linkPermit{permit}, decision
}

func usesKeyReserve(remaining, limit int64) bool { return remaining < limit/keyReserveDivisor }

// linkPermit is the Permit of a request from a portal link.
type linkPermit struct{ Permit }

// AcquireTokens implements Permit. The caller's ChargeOrRefundTokens refunds rejected tokens.
func (p linkPermit) AcquireTokens(
	ctx context.Context, n int64, leave limiter.HeadroomSet,
) (int64, limiter.Decision) {
	acquired, decision := p.Permit.AcquireTokens(ctx, n, leave)
	if decision.Reason != limiter.ReasonNone {
		return acquired, decision
	}
	q := p.Quota()
	for _, period := range q.PeriodQuotas {
		countsMessages := period.RejectionReason != limiter.ReasonStorageQuota
		if countsMessages && usesKeyReserve(period.Remaining, period.Limit) {
			return 0, rejectUntilEndOf(period)
		}
	}
	switch {
	case usesKeyReserve(q.WindowRemaining, q.Limits.Rate):
		return 0, limiter.Decision{Reason: limiter.ReasonRateLimit, RetryAfter: q.ResetAfter}
	case usesKeyReserve(q.BurstRemaining, q.Limits.Burst):
		wait := q.BucketRefillDuration / keyReserveDivisor
		return 0, limiter.Decision{Reason: limiter.ReasonBurstLimit, RetryAfter: wait}
	}
	return acquired, decision
}

// AcquireStorage implements Permit.
func (p linkPermit) AcquireStorage(
	ctx context.Context, units int64, leave limiter.HeadroomSet,
) limiter.Decision {
	decision := p.Permit.AcquireStorage(ctx, units, leave)
	if decision.Reason != limiter.ReasonNone {
		return decision
	}
	for _, period := range p.Quota().PeriodQuotas {
		countsBytes := period.RejectionReason == limiter.ReasonStorageQuota
		if countsBytes && usesKeyReserve(period.Remaining, period.Limit) {
			p.ChargeOrRefundStorage(0)
			return rejectUntilEndOf(period)
		}
	}
	return decision
}

func rejectUntilEndOf(period limiter.QuotaPeriod) limiter.Decision {
	return limiter.Decision{Reason: period.RejectionReason, RetryAfter: time.Until(period.EndsAt)}
}

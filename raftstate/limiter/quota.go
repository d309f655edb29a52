package limiter

import (
	"slices"
	"time"
	_ "time/tzdata" // embedded so that all nodes know the same time zones
)

// Quota is an account's remaining allowance, as far as this node knows. It is reported in the
// response to an API request. That request itself is not counted as in flight, because it has ended
// by the time the client reads the response.
type Quota struct {
	Limits Limits
	// WindowRemaining is the number of messages that the account may still submit in the rate limit
	// window.
	WindowRemaining      int64
	BurstRemaining       int64 // messages that may be sent in one burst
	ConcurrencyRemaining int64 // how many more requests may be in flight at once
	InFlight             int64 // requests in flight on this node
	// LocallyLeasedTokens is the part of WindowRemaining for which this node holds leased tokens.
	LocallyLeasedTokens int64
	Window              time.Duration // the period over which Limits.Rate is measured
	// ResetAfter is the time until the oldest spent tokens leave the sliding window and become
	// available again. It is 0 if the window holds no spent tokens.
	ResetAfter           time.Duration
	BucketRefillDuration time.Duration // how long an empty bucket takes to fill
	PeriodQuotas         []QuotaPeriod // daily and monthly quotas; set only by Permit.Quota
}

// clusterQuotaBalance is an account's remaining cluster-wide allowance, as reported in the latest
// response to a lease request.
type clusterQuotaBalance struct {
	grant      LeaseGrant
	receivedAt time.Duration
}

// Quota returns the remaining allowance of the account that made the request, for each limit of the
// account's plan. The result includes the daily and monthly quotas (Quota.PeriodQuotas).
func (p *Permit) Quota(window time.Duration) Quota {
	c, acct := p.client, p.rateLimitReservation.account
	var ownSlots int64
	if p.inFlight {
		ownSlots = 1
	}
	acct.mu.Lock()
	quota := acct.currentQuotaLocked(c.cfg.Now(), window, ownSlots)
	quota.PeriodQuotas = slices.Clone(c.quotaPeriodsLocked(acct, acct.limits))
	acct.mu.Unlock()
	for i := range quota.PeriodQuotas {
		period := &quota.PeriodQuotas[i]
		tokens := c.Quota(period.QuotaKey, period.Limits, period.Length).WindowRemaining
		period.Remaining = period.UnitsPerToken * tokens
	}
	return quota
}

// Quota returns how much of an account's rate and concurrency limits remains. The result does not
// cover the account's daily and monthly quotas.
func (c *Client) Quota(account string, l Limits, window time.Duration) Quota {
	acct := c.accounts.getOrCreateAndLock(account, l)
	defer acct.mu.Unlock()
	return acct.currentQuotaLocked(c.cfg.Now(), window, 0)
}

func (acct *accountState) currentQuotaLocked(now, window time.Duration, callerSlots int64) Quota {
	l, grant, localTokens := acct.limits, &acct.remainingClusterQuota.grant, acct.lease.tokens.free
	refilledTokens := int64(float64(now-acct.remainingClusterQuota.receivedAt) / float64(window) *
		float64(l.Rate))
	inFlight := acct.lease.slots.inFlight - callerSlots
	quota := Quota{
		Limits:               l,
		WindowRemaining:      max(0, min(l.Rate, grant.RemainingTokens+localTokens)),
		BurstRemaining:       max(0, min(l.Burst, grant.TokensInBucket+refilledTokens+localTokens)),
		ConcurrencyRemaining: max(0, l.MaxConcurrent-inFlight-grant.SlotsOnOtherNodes),
		InFlight:             inFlight,
		LocallyLeasedTokens:  localTokens,
		Window:               window,
		BucketRefillDuration: time.Duration(float64(window) / float64(l.Rate) * float64(l.Burst)),
	}

	// The values above are estimates. If the cluster has just rejected this node's request for
	// tokens, report the limit that caused the rejection as exhausted.
	if localTokens == 0 && now < acct.cachedRejection.retryAt {
		switch acct.cachedRejection.reason {
		case ReasonRateLimit:
			quota.WindowRemaining = 0
		case ReasonBurstLimit:
			quota.BurstRemaining = 0
		}
	}

	resetAt := acct.remainingClusterQuota.receivedAt +
		time.Duration(grant.WindowResetMillis)*time.Millisecond
	switch {
	case grant.WindowResetMillis > 0 && resetAt > now:
		quota.ResetAfter = resetAt - now
	case quota.WindowRemaining < l.Rate:
		quota.ResetAfter = window
	}
	return quota
}

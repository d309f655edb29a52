package limiter

import (
	"slices"
	"time"
	_ "time/tzdata" // so that all nodes know the same zones
)

// Quota is an account's remaining allowance, as far as this node knows. The in-flight counts
// exclude the API request for which the Quota is computed, because that request has ended by the
// time the client reads them.
type Quota struct {
	Limits              Limits
	Remaining           int64         // messages left in the window
	BurstRemaining      int64         // messages that may be sent in one burst
	ConcurrentRemaining int64         // additional requests that may be in flight
	InFlight            int64         // requests in flight on this node
	LocalTokens         int64         // the part of the remaining messages leased to this node
	Window              time.Duration // the window of Limits.Rate
	ResetAfter          time.Duration // until tokens start to leave the window; 0 if none are used
	RefillTime          time.Duration // how long an empty bucket takes to fill
	Periods             []Period      // daily and monthly quotas; set only by Permit.Quota
}

// balance is an account's remaining cluster-wide allowance, as of the last response.
type balance struct {
	grant      Grant
	receivedAt time.Duration
}

// Quota returns the remaining allowance of the request's account, including its quota periods.
func (p *Permit) Quota(window time.Duration) Quota {
	c, acct := p.client, p.window.account
	var ownSlots int64
	if p.inFlight {
		ownSlots = 1
	}
	acct.mu.Lock()
	quota := acct.quotaLocked(c.cfg.Now(), window, ownSlots)
	quota.Periods = slices.Clone(c.periodsLocked(acct, acct.limits))
	acct.mu.Unlock()
	for i := range quota.Periods {
		period := &quota.Periods[i]
		tokens := c.Quota(period.QuotaKey, period.Limits, period.Length).Remaining
		period.Remaining = period.Unit * tokens
	}
	return quota
}

// Quota returns the remaining allowance of an account, without quota periods.
func (c *Client) Quota(account string, l Limits, window time.Duration) Quota {
	acct := c.accounts.lockOrCreate(account, l)
	defer acct.mu.Unlock()
	return acct.quotaLocked(c.cfg.Now(), window, 0)
}

func (acct *accountState) quotaLocked(now, window time.Duration, ownSlots int64) Quota {
	l, grant, localTokens := acct.limits, &acct.balance.grant, acct.lease.tokens.free
	refilled := int64(float64(now-acct.balance.receivedAt) / float64(window) * float64(l.Rate))
	inFlight := acct.lease.slots.inFlight - ownSlots
	quota := Quota{
		Limits:              l,
		Remaining:           max(0, min(l.Rate, grant.Remaining+localTokens)),
		BurstRemaining:      max(0, min(l.Burst, grant.BucketLevel+refilled+localTokens)),
		ConcurrentRemaining: max(0, l.Concurrent-inFlight-grant.SlotsOnOtherNodes),
		InFlight:            inFlight,
		LocalTokens:         localTokens,
		Window:              window,
		RefillTime:          time.Duration(float64(window) / float64(l.Rate) * float64(l.Burst)),
	}
	// The values above are estimates. If the cluster has just rejected tokens because of a limit,
	// report that limit as exhausted.
	if localTokens == 0 && now < acct.rejection.retryAt {
		switch acct.rejection.reason {
		case ReasonRate:
			quota.Remaining = 0
		case ReasonBurst:
			quota.BurstRemaining = 0
		}
	}
	resetAt := acct.balance.receivedAt + time.Duration(grant.ResetMillis)*time.Millisecond
	switch {
	case grant.ResetMillis > 0 && resetAt > now:
		quota.ResetAfter = resetAt - now
	case quota.Remaining < l.Rate:
		quota.ResetAfter = window
	}
	return quota
}

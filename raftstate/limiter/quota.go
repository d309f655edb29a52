package limiter

import (
	"slices"
	"time"
	_ "time/tzdata" // so that all nodes know the same zones
)

// Quota is what an account has left of its plan, as far as this node knows. The request that asks
// for it does not count, as it ends with the answer.
type Quota struct {
	Limits              Limits
	Remaining           int64         // messages left in the window
	BurstRemaining      int64         // messages that may come at once
	ConcurrentRemaining int64         // further requests that may come at once
	InFlight            int64         // requests on this node
	LocalTokens         int64         // how many of the messages in Rate and Burst this node has tokens for
	Window              time.Duration // that of Rate
	ResetAfter          time.Duration // until some of the window's messages come back; 0 if none are used
	RefillTime          time.Duration // how long an empty bucket takes to fill
	Periods             []Period      // the day and the month, if they have a quota; only from a Pass
}

// balance is what was left of an account's plan, for any node, when the group last answered.
type balance struct {
	grant      Grant
	receivedAt time.Duration
}

// Quota returns that of the request's account, with its periods.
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
		period.Remaining = period.Unit * c.Quota(period.QuotaKey, period.Limits, period.Length).Remaining
	}
	return quota
}

// Quota returns that of an account.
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
	// If the group has refused, there is nothing left, whatever the calculation says.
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

// A quota limits the messages of a calendar day or month, in the account's time zone, or what they
// store. To the State it is an account of its own, with the date in its name and a window that is
// longer than the period. So whatever counts against it does so until the name is not used any
// more, and everything that is true of windows is true of quotas. Only the code that needs a token
// has to know the date.

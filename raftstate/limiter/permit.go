package limiter

import (
	"context"
	"time"
)

// Permit is a request in flight that was admitted. Leave must be called.
type Permit struct {
	client       *Client
	inFlight     bool          // from when it is admitted until Leave
	window       reservation   // of the account's window
	quotas       []reservation // of its days and months, since the last Take
	storage      []reservation // of what it may store, since the last Stored
	shadowReason Reason        // why the request would have been refused if its plan were not in shadow
}

// currentLimits returns those of the account now, and its periods. They may have changed since Enter, as a
// batch can last for hours.
func (p *Permit) currentLimits() (Limits, []Period) {
	acct := p.window.account
	acct.mu.Lock()
	defer acct.mu.Unlock()
	return acct.limits, p.client.periodsLocked(acct, acct.limits)
}

// consumesTokens reports whether the request uses up tokens. One that only a shadow has let in does not.
func (p *Permit) consumesTokens(l Limits) bool { return p.shadowReason == Allowed || !l.Shadow }

// AcquireTokens gets tokens for up to n messages, and returns for how many. If there are fewer, the verdict
// says why. A plan in shadow lets all messages through. Take waits for the group only if this node
// has too few tokens. Settle must be called before the next Take.
func (p *Permit) AcquireTokens(ctx context.Context, n int64) (acquired int64, decision Decision) {
	l, periods := p.currentLimits()
	stats := &p.client.stats
	p.quotas = p.quotas[:0]
	if p.consumesTokens(l) {
		acquired, decision = p.reserveAll(ctx, periods, n)
	}
	if l.Shadow {
		stats.countDecisions(Allowed, n)
		stats.countDecisions(reasonShadow, n-acquired)
		return acquired, Decision{}
	}
	stats.countDecisions(Allowed, acquired)
	stats.countDecisions(decision.Reason, n-acquired)
	return acquired, decision
}

// reserveAll gets the same number of tokens of each quota and of the window: up to n, and as many as
// the scarcest of them has.
func (p *Permit) reserveAll(ctx context.Context, periods []Period, n int64) (acquired int64, decision Decision) {
	c := p.client
	acquired = n
	for _, period := range periods {
		if period.Reason == ReasonStorageQuota {
			continue // see Store
		}
		res, rejected := c.reserveQuota(ctx, &period, acquired)
		if res.tokens < acquired {
			acquired, decision = res.tokens, rejected
		}
		p.quotas = append(p.quotas, res)
	}
	rejected := p.reserveWindow(ctx, acquired)
	if p.window.tokens < acquired {
		acquired, decision = p.window.tokens, rejected
	}
	for i := range p.quotas {
		p.quotas[i].shrinkTo(c, acquired)
	}
	return acquired, decision
}

// reserveWindow gets up to n tokens of the account's window. If there are fewer, the verdict says
// why.
func (p *Permit) reserveWindow(ctx context.Context, n int64) Decision {
	acct := p.window.account
	acct.mu.Lock()
	defer acct.mu.Unlock()
	return p.window.acquireLocked(ctx, p.client, n)
}

// reserveQuota gets up to n tokens of a day or month. If there are fewer, the verdict says why.
func (c *Client) reserveQuota(ctx context.Context, period *Period, n int64) (reservation, Decision) {
	acct := c.accounts.lockOrCreate(period.QuotaKey, period.Limits)
	defer acct.mu.Unlock()
	res := reservation{account: acct}
	decision := res.acquireLocked(ctx, c, n)
	if res.tokens < n && decision.Reason != ReasonUnavailable {
		decision.Reason = period.Reason
		decision.RetryAfter = min(decision.RetryAfter, period.EndsAt.Sub(c.cfg.WallClock())+time.Second)
	}
	return res, decision
}

// SettleTokens says how many messages were accepted since Take. The other tokens can be used again.
func (p *Permit) SettleTokens(accepted int64) {
	p.window.spend(p.client, accepted)
	for i := range p.quotas {
		p.quotas[i].spend(p.client, accepted)
	}
}

// AcquireStorage gets tokens for something that the request is about to store, which needs n units of
// StorageUnitBytes bytes. It gets all of them, or none and a verdict that says why. Stored must be
// called, once for all.
func (p *Permit) AcquireStorage(ctx context.Context, units int64) (decision Decision) {
	c := p.client
	l, periods := p.currentLimits()
	if !p.consumesTokens(l) {
		return decision
	}
	for _, period := range periods {
		if period.Reason != ReasonStorageQuota {
			continue
		}
		res, rejected := c.reserveQuota(ctx, &period, units)
		if res.tokens == units {
			p.storage = append(p.storage, res)
			continue
		}
		res.cancel(c)
		if l.Shadow {
			c.stats.countDecisions(reasonShadow, 1)
			continue
		}
		c.stats.countDecisions(rejected.Reason, 1)
		decision = rejected
	}
	return decision
}

// SettleStorage says how many of the units from Store were used. The others can be used again.
func (p *Permit) SettleStorage(units int64) {
	for _, res := range p.storage {
		used := min(units, res.tokens)
		res.spend(p.client, used)
		units -= used
	}
	p.storage = p.storage[:0]
}

// Release ends the request and frees its slot. It may be called again.
func (p *Permit) Release() {
	if !p.inFlight {
		return
	}
	p.inFlight = false
	acct := p.window.account
	acct.mu.Lock()
	defer acct.mu.Unlock()
	acct.lease.slots.inFlight--
}

// reservation is the tokens that a request has of one limit. They are busy until it spends them or gives
// them back.
type reservation struct {
	account *accountState
	tokens  int64
	epoch   uint32 // that of the lease when they were taken
}

// acquireLocked gets up to n tokens. The entry is locked before and after, but not while it waits.
func (r *reservation) acquireLocked(ctx context.Context, c *Client, n int64) (decision Decision) {
	acct, now := r.account, c.cfg.Now()
	r.epoch = acct.lease.epoch
	acct.demand.tokensRequested += n
	acct.demand.lastUsed = now
	r.tokens, decision = c.awaitTokens(ctx, acct, n, now)
	c.prefetchLocked(acct, now)
	return decision
}

// spend counts n tokens as spent, and gives the others back. A plan in shadow may spend more than
// it got.
func (r *reservation) spend(c *Client, n int64) {
	acct := r.account
	acct.mu.Lock()
	defer acct.mu.Unlock()
	used := min(n, r.tokens)
	r.tokens -= used
	acct.lease.tokens.reserved -= used
	acct.lease.tokens.spent += n
	r.shrinkToLocked(c, 0)
}

// cancel gives all tokens back.
func (r *reservation) cancel(c *Client) { r.shrinkTo(c, 0) }

// shrinkTo gives back all but n tokens.
func (r *reservation) shrinkTo(c *Client, n int64) {
	r.account.mu.Lock()
	defer r.account.mu.Unlock()
	r.shrinkToLocked(c, n)
}

func (r *reservation) shrinkToLocked(c *Client, n int64) {
	acct, t := r.account, &r.account.lease.tokens
	returned := r.tokens - n
	r.tokens = n
	t.reserved -= returned
	// The tokens of a lease that was revoked meanwhile go back to the group, not to this node.
	if returned > 0 && r.epoch == acct.lease.epoch {
		t.free += returned
		acct.lease.expireIfDue(c.cfg.Now())
	}
	if t.spent > 0 && acct.needsExchangeLocked() {
		c.queue.push(acct)
	}
}

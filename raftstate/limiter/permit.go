package limiter

import (
	"context"
	"time"
)

// Pass is a request in flight that was admitted. Leave must be called.
type Pass struct {
	client   *Client
	inFlight bool    // from when it is admitted until Leave
	window   share   // of the account's window
	quotas   []share // of its days and months, since the last Take
	stored   []share // of what it may store, since the last Stored
	would    Reason  // why the request would have been refused if its plan were not in shadow
}

// limits returns those of the account now, and its periods. They may have changed since Enter, as a
// batch can last for hours.
func (p *Pass) limits() (Limits, []Period) {
	e := p.window.entry
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.limits, p.client.periodsLocked(e, e.limits)
}

// counts reports whether the request uses up tokens. One that only a shadow has let in does not.
func (p *Pass) counts(l Limits) bool { return p.would == Allowed || !l.Shadow }

// Take gets tokens for up to n messages, and returns for how many. If there are fewer, the verdict
// says why. A plan in shadow lets all messages through. Take waits for the group only if this node
// has too few tokens. Settle must be called before the next Take.
func (p *Pass) Take(ctx context.Context, n int64) (got int64, v Verdict) {
	l, periods := p.limits()
	stats := &p.client.stats
	p.quotas = p.quotas[:0]
	if p.counts(l) {
		got, v = p.takeOfAll(ctx, periods, n)
	}
	if l.Shadow {
		stats.count(Allowed, n)
		stats.count(overShadow, n-got)
		return got, Verdict{}
	}
	stats.count(Allowed, got)
	stats.count(v.Reason, n-got)
	return got, v
}

// takeOfAll gets the same number of tokens of each quota and of the window: up to n, and as many as
// the scarcest of them has.
func (p *Pass) takeOfAll(ctx context.Context, periods []Period, n int64) (got int64, v Verdict) {
	s := p.client
	got = n
	for _, period := range periods {
		if period.Reason == Bytes {
			continue // see Store
		}
		q, over := s.takeOfQuota(ctx, &period, got)
		if q.taken < got {
			got, v = q.taken, over
		}
		p.quotas = append(p.quotas, q)
	}
	over := p.takeOfWindow(ctx, got)
	if p.window.taken < got {
		got, v = p.window.taken, over
	}
	for i := range p.quotas {
		p.quotas[i].keep(s, got)
	}
	return got, v
}

// takeOfWindow gets up to n tokens of the account's window. If there are fewer, the verdict says
// why.
func (p *Pass) takeOfWindow(ctx context.Context, n int64) Verdict {
	e := p.window.entry
	e.mu.Lock()
	defer e.mu.Unlock()
	return p.window.takeLocked(ctx, p.client, n)
}

// takeOfQuota gets up to n tokens of a day or month. If there are fewer, the verdict says why.
func (s *Client) takeOfQuota(ctx context.Context, period *Period, n int64) (share, Verdict) {
	e := s.accounts.lookup(period.Quota, period.Limits)
	defer e.mu.Unlock()
	q := share{entry: e}
	v := q.takeLocked(ctx, s, n)
	if q.taken < n && v.Reason != Unavailable {
		v.Reason = period.Reason
		v.Retry = min(v.Retry, period.Ends.Sub(s.cfg.Wall())+time.Second)
	}
	return q, v
}

// Settle says how many messages were accepted since Take. The other tokens can be used again.
func (p *Pass) Settle(accepted int64) {
	p.window.spend(p.client, accepted)
	for i := range p.quotas {
		p.quotas[i].spend(p.client, accepted)
	}
}

// Store gets tokens for something that the request is about to store, which needs n units of
// StoredUnit bytes. It gets all of them, or none and a verdict that says why. Stored must be
// called, once for all.
func (p *Pass) Store(ctx context.Context, n int64) (v Verdict) {
	s := p.client
	l, periods := p.limits()
	if !p.counts(l) {
		return v
	}
	for _, period := range periods {
		if period.Reason != Bytes {
			continue
		}
		q, over := s.takeOfQuota(ctx, &period, n)
		if q.taken == n {
			p.stored = append(p.stored, q)
			continue
		}
		q.giveBack(s)
		if l.Shadow {
			s.stats.count(overShadow, 1)
			continue
		}
		s.stats.count(over.Reason, 1)
		v = over
	}
	return v
}

// Stored says how many of the units from Store were used. The others can be used again.
func (p *Pass) Stored(n int64) {
	for _, q := range p.stored {
		used := min(n, q.taken)
		q.spend(p.client, used)
		n -= used
	}
	p.stored = p.stored[:0]
}

// Leave ends the request and frees its slot. It may be called again.
func (p *Pass) Leave() {
	if !p.inFlight {
		return
	}
	p.inFlight = false
	e := p.window.entry
	e.mu.Lock()
	defer e.mu.Unlock()
	e.lease.slots.inFlight--
}

// share is the tokens that a request has of one limit. They are busy until it spends them or gives
// them back.
type share struct {
	entry *entry
	taken int64
	epoch uint32 // that of the lease when they were taken
}

// takeLocked gets up to n tokens. The entry is locked before and after, but not while it waits.
func (h *share) takeLocked(ctx context.Context, s *Client, n int64) (v Verdict) {
	e, now := h.entry, s.cfg.Now()
	h.epoch = e.lease.epoch
	e.demand.taken += n
	e.demand.used = now
	h.taken, v = s.awaitTokens(ctx, e, n, now)
	s.restockLocked(e, now)
	return v
}

// spend counts n tokens as spent, and gives the others back. A plan in shadow may spend more than
// it got.
func (h *share) spend(s *Client, n int64) {
	e := h.entry
	e.mu.Lock()
	defer e.mu.Unlock()
	used := min(n, h.taken)
	h.taken -= used
	e.lease.tokens.busy -= used
	e.lease.tokens.spent += n
	h.keepLocked(s, 0)
}

// giveBack gives all tokens back.
func (h *share) giveBack(s *Client) { h.keep(s, 0) }

// keep gives back all but n tokens.
func (h *share) keep(s *Client, n int64) {
	h.entry.mu.Lock()
	defer h.entry.mu.Unlock()
	h.keepLocked(s, n)
}

func (h *share) keepLocked(s *Client, n int64) {
	e, t := h.entry, &h.entry.lease.tokens
	back := h.taken - n
	h.taken = n
	t.busy -= back
	// The tokens of a lease that was revoked meanwhile go back to the group, not to this node.
	if back > 0 && h.epoch == e.lease.epoch {
		t.free += back
		e.lease.expire(s.cfg.Now())
	}
	if t.spent > 0 && e.lowLocked() {
		s.queue.push(e)
	}
}

package limiter

import (
	"slices"
	"time"
	_ "time/tzdata" // so that all nodes know the same zones
)

// Quota is what an account has left of its plan, as far as this node knows. The request that asks
// for it does not count, as it ends with the answer.
type Quota struct {
	Limits     Limits
	Rate       int64         // messages left in the window
	Burst      int64         // messages that may come at once
	Concurrent int64         // further requests that may come at once
	InFlight   int64         // requests on this node
	Stock      int64         // how many of the messages in Rate and Burst this node has tokens for
	Window     time.Duration // that of Rate
	Reset      time.Duration // until some of the window's messages come back; 0 if none are used
	Refill     time.Duration // how long an empty bucket takes to fill
	Periods    []Period      // the day and the month, if they have a quota; only from a Pass
}

// balance is what was left of an account's plan, for any node, when the group last answered.
type balance struct {
	grant Grant
	at    time.Duration
}

// Quota returns that of the request's account, with its periods.
func (p *Pass) Quota(window time.Duration) Quota {
	s, e := p.client, p.window.entry
	var itself int64
	if p.inFlight {
		itself = 1
	}
	e.mu.Lock()
	q := e.quotaLocked(s.cfg.Now(), window, itself)
	q.Periods = slices.Clone(s.periodsLocked(e, e.limits))
	e.mu.Unlock()
	for i := range q.Periods {
		period := &q.Periods[i]
		period.Left = period.Unit * s.Quota(period.Quota, period.Limits, period.Length).Rate
	}
	return q
}

// Quota returns that of an account.
func (s *Client) Quota(account string, l Limits, window time.Duration) Quota {
	e := s.accounts.lookup(account, l)
	defer e.mu.Unlock()
	return e.quotaLocked(s.cfg.Now(), window, 0)
}

func (e *entry) quotaLocked(now, window time.Duration, itself int64) Quota {
	l, left, stock := e.limits, &e.balance.grant, e.lease.tokens.free
	refilled := int64(float64(now-e.balance.at) / float64(window) * float64(l.Rate))
	flying := e.lease.slots.inFlight - itself
	q := Quota{
		Limits:     l,
		Rate:       max(0, min(l.Rate, left.Remaining+stock)),
		Burst:      max(0, min(l.Burst, left.Level+refilled+stock)),
		Concurrent: max(0, l.Concurrent-flying-left.Elsewhere),
		InFlight:   flying,
		Stock:      stock,
		Window:     window,
		Refill:     time.Duration(float64(window) / float64(l.Rate) * float64(l.Burst)),
	}
	// If the group has refused, there is nothing left, whatever the calculation says.
	if stock == 0 && now < e.refusal.retryAt {
		switch e.refusal.reason {
		case Rate:
			q.Rate = 0
		case Burst:
			q.Burst = 0
		}
	}
	resetAt := e.balance.at + time.Duration(left.Reset)*time.Millisecond
	switch {
	case left.Reset > 0 && resetAt > now:
		q.Reset = resetAt - now
	case q.Rate < l.Rate:
		q.Reset = window
	}
	return q
}

// A quota limits the messages of a calendar day or month, in the account's time zone, or what they
// store. To the State it is an account of its own, with the date in its name and a window that is
// longer than the period. So whatever counts against it does so until the name is not used any
// more, and everything that is true of windows is true of quotas. Only the code that needs a token
// has to know the date.

package limiter

import (
	"slices"
	"sync"
	"time"
)

// lookEvery is how often a node looks at all its accounts, for leases that end and for accounts
// that are idle.
const lookEvery = time.Second

// accounts are those that a node serves. An entry is locked while mu is held, so that nobody drops
// it in between.
type accounts struct {
	mu     sync.RWMutex // guards all below
	byName map[string]*entry
	list   []*entry // the same, in an order that a simulation can repeat
}

// known returns the account's entry, locked, or nil if there is none.
func (a *accounts) known(account string) *entry {
	a.mu.RLock()
	defer a.mu.RUnlock()
	e := a.byName[account]
	if e != nil {
		e.mu.Lock()
		e.gone = false
	}
	return e
}

// lookup returns the account's entry, locked. It makes one if there is none.
func (a *accounts) lookup(account string, l Limits) *entry {
	if e := a.known(account); e != nil {
		return e
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	e := a.byName[account]
	if e == nil {
		// As far as this node knows, nothing of the plan has been used.
		e = &entry{account: account, limits: l}
		e.balance.grant = Grant{Remaining: l.Rate, Level: l.Burst}
		a.byName[account] = e
		a.list = append(a.list, e)
	}
	e.mu.Lock()
	return e
}

// forget drops the entries that are gone. Those that somebody has looked up meanwhile are not any
// more.
func (a *accounts) forget() {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.list = slices.DeleteFunc(a.list, func(e *entry) bool {
		e.mu.Lock()
		defer e.mu.Unlock()
		if e.gone {
			delete(a.byName, e.account)
		}
		return e.gone
	})
}

// look looks at all accounts at once, so that one request can have all their reports.
func (s *Client) look(now time.Duration) {
	gone := false
	s.each(func(e *entry) (exchange bool) {
		exchange, e.gone = e.lookLocked(now)
		gone = gone || e.gone
		return exchange
	})
	if gone {
		s.accounts.forget()
	}
}

// each calls f with every entry, locked. f says whether the entry belongs into the next request to
// the group.
func (s *Client) each(f func(*entry) (exchange bool)) {
	s.accounts.mu.RLock()
	list := slices.Clone(s.accounts.list)
	s.accounts.mu.RUnlock()
	for _, e := range list {
		e.mu.Lock()
		if f(e) {
			s.queue.push(e)
		}
		e.mu.Unlock()
	}
}

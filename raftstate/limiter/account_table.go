package limiter

import (
	"slices"
	"sync"
	"time"
)

// maintenanceInterval is how often a node looks at all its accounts, for leases that end and for accounts
// that are idle.
const maintenanceInterval = time.Second

// accountTable are those that a node serves. An entry is locked while mu is held, so that nobody drops
// it in between.
type accountTable struct {
	mu     sync.RWMutex // guards all below
	byName map[string]*accountState
	list   []*accountState // the same, in an order that a simulation can repeat
}

// lockIfPresent returns the account's entry, locked, or nil if there is none.
func (t *accountTable) lockIfPresent(account string) *accountState {
	t.mu.RLock()
	defer t.mu.RUnlock()
	acct := t.byName[account]
	if acct != nil {
		acct.mu.Lock()
		acct.evictable = false
	}
	return acct
}

// lockOrCreate returns the account's entry, locked. It makes one if there is none.
func (t *accountTable) lockOrCreate(account string, l Limits) *accountState {
	if acct := t.lockIfPresent(account); acct != nil {
		return acct
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	acct := t.byName[account]
	if acct == nil {
		// As far as this node knows, nothing of the plan has been used.
		acct = &accountState{account: account, limits: l}
		acct.balance.grant = Grant{Remaining: l.Rate, BucketLevel: l.Burst}
		t.byName[account] = acct
		t.list = append(t.list, acct)
	}
	acct.mu.Lock()
	return acct
}

// removeEvictable drops the entries that are gone. Those that somebody has looked up meanwhile are not any
// more.
func (t *accountTable) removeEvictable() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.list = slices.DeleteFunc(t.list, func(acct *accountState) bool {
		acct.mu.Lock()
		defer acct.mu.Unlock()
		if acct.evictable {
			delete(t.byName, acct.account)
		}
		return acct.evictable
	})
}

// maintainAccounts looks at all accounts at once, so that one request can have all their reports.
func (c *Client) maintainAccounts(now time.Duration) {
	anyEvictable := false
	c.forEachAccount(func(acct *accountState) (enqueue bool) {
		enqueue, acct.evictable = acct.maintainLocked(now)
		anyEvictable = anyEvictable || acct.evictable
		return enqueue
	})
	if anyEvictable {
		c.accounts.removeEvictable()
	}
}

// forEachAccount calls f with every entry, locked. f says whether the entry belongs into the next request to
// the group.
func (c *Client) forEachAccount(f func(*accountState) (enqueue bool)) {
	c.accounts.mu.RLock()
	list := slices.Clone(c.accounts.list)
	c.accounts.mu.RUnlock()
	for _, acct := range list {
		acct.mu.Lock()
		if f(acct) {
			c.queue.push(acct)
		}
		acct.mu.Unlock()
	}
}

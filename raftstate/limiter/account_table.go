package limiter

import (
	"slices"
	"strings"
	"sync"
	"time"
)

// accountMaintenanceInterval is how often a node scans its accounts for expiring leases and idle
// accounts.
const accountMaintenanceInterval = time.Second

// accountTable holds the accounts that a node serves. A lookup locks the account while it still
// holds the table's mutex. The account therefore cannot be evicted between being found and being
// locked.
type accountTable struct {
	mu     sync.RWMutex // guards the fields below
	byName map[string]*accountState
	list   []*accountState // all accounts in the table, in a deterministic order for simulations
	// quotaKeysByAccount lists the names in byName that stand for an account's quota periods.
	quotaKeysByAccount map[string][]string
}

// lockIfPresent returns the account's state, locked, or nil if the table does not have the account.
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

// getOrCreateAndLock returns the account's state, locked, and creates it if necessary.
func (t *accountTable) getOrCreateAndLock(account string, l Limits) *accountState {
	if acct := t.lockIfPresent(account); acct != nil {
		return acct
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	acct := t.byName[account]
	if acct == nil {
		// Until the cluster responds, assume that the account has its full rate and burst left.
		acct = &accountState{account: account, limits: l}
		acct.remainingClusterQuota.grant = LeaseGrant{
			RemainingTokens: l.Rate, TokensInBucket: l.Burst,
		}
		t.byName[account] = acct
		t.list = append(t.list, acct)
		if owner, _, isQuota := strings.Cut(account, "/"); isQuota {
			t.quotaKeysByAccount[owner] = append(t.quotaKeysByAccount[owner], account)
		}
	}
	acct.mu.Lock()
	return acct
}

// removeEvictableAccounts removes the accounts that are marked evictable. lockIfPresent clears that
// mark, so an account that has been used since it was marked is kept.
func (t *accountTable) removeEvictableAccounts() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.list = slices.DeleteFunc(t.list, func(acct *accountState) bool {
		acct.mu.Lock()
		defer acct.mu.Unlock()
		if acct.evictable {
			t.deleteNameLocked(acct.account)
		}
		return acct.evictable
	})
}

func (t *accountTable) deleteNameLocked(name string) {
	delete(t.byName, name)
	owner, _, _ := strings.Cut(name, "/")
	t.quotaKeysByAccount[owner] = slices.DeleteFunc(t.quotaKeysByAccount[owner],
		func(key string) bool { return key == name })
	if len(t.quotaKeysByAccount[owner]) == 0 {
		delete(t.quotaKeysByAccount, owner)
	}
}

// quotaKeysOf returns the QuotaPeriod.QuotaKey of each of the account's periods in the table.
func (t *accountTable) quotaKeysOf(account string) []string {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return slices.Clone(t.quotaKeysByAccount[account])
}

// maintainLeasesAndEvictIdle renews each account's lease or gives the lease back to the cluster. It
// also evicts idle accounts from this node's account table. All accounts are handled in one pass,
// so that their usage reports can be sent to the cluster in a single lease request.
func (c *Client) maintainLeasesAndEvictIdle(now time.Duration) {
	anyEvictable := false
	c.forEachAccount(func(acct *accountState) (shouldEnqueue bool) {
		shouldEnqueue, acct.evictable = acct.maintainLeaseLocked(now)
		anyEvictable = anyEvictable || acct.evictable
		return shouldEnqueue
	})
	if anyEvictable {
		c.accounts.removeEvictableAccounts()
	}
}

// forEachAccount calls f for every account, with the account locked. If f returns true, the account
// is queued for the next lease request.
func (c *Client) forEachAccount(f func(*accountState) (needsLeaseRequest bool)) {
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

package dispatch

import (
	"forebay/raftstate/fairshare"
	"forebay/wal/message"
)

// resources holds what the caches of all channels share. See "What accounts share" in the package
// comment. Dispatcher.mu guards it.
type resources struct {
	entries       map[message.ID]*cacheEntry
	accounts      map[string]*accountUsage // the accounts that have subqueues in a cache
	slots         slotPool
	criticalSlots slotPool // see slotClassCritical
	downloadPools [numDownloadClasses]downloadPool
	cacheBudget   cacheBudget
	idleEndpoints idleEndpoints
	scan          subqueueScan
}

// accountUsage is one account's use of the resources.
type accountUsage struct {
	slotShares    [numSlotClasses]slotShare
	subqueueCount int
	// evictableSubqueues holds the account's part of cacheBudget.evictableSubqueues. It may be nil.
	evictableSubqueues subqueueSet

	cachedBytes       int // size of the waiting deliveries
	overBudgetBytes   int // the part of cachedBytes in subqueues with isOverBudget
	largestEntryBytes int // size of the largest recent delivery; decays gradually

	position fairshare.Entry[*accountUsage] // in cacheBudget.largestFirst
	// evictionOrder holds the subqueues that have waiting deliveries, and readOrder those that need
	// a read from the store. Both are ordered by deliverySubqueue.cacheCost.
	evictionOrder, readOrder fairshare.Queue[*deliverySubqueue]
}

func newResources() *resources {
	return &resources{
		entries:  map[message.ID]*cacheEntry{},
		accounts: map[string]*accountUsage{},
		cacheBudget: cacheBudget{
			accountsToRead:     map[*accountUsage]struct{}{},
			subqueuesToTopUp:   subqueueSet{},
			evictableSubqueues: subqueueSet{},
		},
		idleEndpoints: idleEndpoints{accounts: map[string]*idleEndpointsOfAccount{}},
		scan:          subqueueScan{overflows: map[overflowKey]*overflowScan{}},
	}
}

func (r *resources) newAccountUsage() *accountUsage {
	a := &accountUsage{}
	for class := range a.slotShares {
		a.slotShares[class].pool = &r.slots
	}
	a.slotShares[slotClassCritical].pool = &r.criticalSlots
	return a
}

func (r *resources) configure(s *Settings) {
	r.criticalSlots.size = s.Slots / criticalSlotsDivisor
	r.slots.size = s.Slots - r.criticalSlots.size
	r.downloadPools[downloadClassOrdinary].slots.size = s.DownloadSlots / 2
	r.downloadPools[downloadClassCritical].slots.size = s.DownloadSlots / 4
	r.downloadPools[downloadClassRetry].slots.size = s.DownloadSlots / 4
	r.cacheBudget.maxBytes = s.CacheBytes / 2
	r.cacheBudget.maxSubqueues = max(s.CacheBytes*3/8/subqueueOverheadBytes, 1)
	r.idleEndpoints.capacity = s.CacheBytes / 8 / idleEndpointBytes
}

// isAccountAtShare reports whether some of an account's messages wait because the account has its
// share of the slots or of the cache.
func (r *resources) isAccountAtShare(account string) bool {
	a := r.accounts[account]
	if a == nil {
		return false
	}
	for class := range a.slotShares {
		if a.slotShares[class].position.IsQueued() {
			return true
		}
	}
	q, needsRead := a.readOrder.Peek()
	return (needsRead && !r.cacheBudget.mayCache(q, q.nextEntryBytes)) ||
		r.scan.hasOverflow(account)
}

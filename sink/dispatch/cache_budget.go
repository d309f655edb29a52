package dispatch

import (
	"math"

	"forebay/raftstate/fairshare"
)

// cacheBudget shares the memory of all caches among the accounts. It counts subqueues, and the
// bytes of the waiting deliveries. Once a delivery is picked, the slotPool counts its size instead.
//
// A waiting delivery can be read again, so an account that holds little may evict the deliveries
// of the account that holds the most. The same rule applies among the subqueues of one account.
type cacheBudget struct {
	maxBytes, usedBytes         int
	maxSubqueues, subqueueCount int
	largestFirst                fairshare.Queue[*accountUsage] // the accounts with cached bytes

	accountsToRead   map[*accountUsage]struct{} // the accounts whose readOrder is not empty
	subqueuesToTopUp subqueueSet                // the subqueues that may join a read
	// evictableSubqueues holds the subqueues that a circuit breaker or the retry budget blocks, and
	// that have no request in flight.
	evictableSubqueues subqueueSet
}

const (
	entryOverheadBytes    = 600 // estimated size of a cache entry without its message
	subqueueOverheadBytes = 1200
	// minSubqueuesPerChannel is how many subqueues an account may have on each channel, regardless
	// of its share. A newsletter to 100,000 domains thus does not block the account's webhooks.
	minSubqueuesPerChannel = 8
)

// cacheCost weights a number of cached bytes by how unimportant f's deliveries are to f's account.
// Each step down in priority counts four times as much, and so does an endpoint that is not known
// to be fast. One of many subqueues on a channel counts 16 times as much, because together they
// could keep the account's other channels out of the cache.
func (f *deliverySubqueue) cacheCost(bytes int) float64 {
	exponent := 2 * int(f.Priority)
	if f.destination.latencyClass != latencyFast {
		exponent += 2
	}
	if f.destination.account.subqueueCount > minSubqueuesPerChannel {
		exponent += 4
	}
	return math.Ldexp(float64(bytes), exponent)
}

// addBytes adds n, which may be negative, to the size of f's waiting deliveries.
func (b *cacheBudget) addBytes(f *deliverySubqueue, n int) {
	a := f.usage()
	f.cachedBytes += n
	a.cachedBytes += n
	b.usedBytes += n
	place(&a.evictionOrder, &f.evictionPosition, f, f.cachedBytes > 0, -f.cacheCost(f.cachedBytes))
	place(&b.largestFirst, &a.position, a, a.cachedBytes > 0, -float64(a.cachedBytes))
}

// refreshSubqueue is the part of deliveryCache.refreshSubqueueState that concerns the budget.
func (b *cacheBudget) refreshSubqueue(f *deliverySubqueue) {
	a := f.usage()
	f.evictionPosition.SetUsage(-f.cacheCost(f.cachedBytes))
	b.setNeedsRead(f, f.needsStoreRead())
	b.subqueuesToTopUp.setMembership(f, f.canTopUp())
	isEvictable := f.isDeliveryBlocked() && f.inFlightCount == 0
	if isEvictable && a.evictableSubqueues == nil {
		a.evictableSubqueues = subqueueSet{}
	}
	a.evictableSubqueues.setMembership(f, isEvictable)
	b.evictableSubqueues.setMembership(f, isEvictable)
}

func (b *cacheBudget) setNeedsRead(f *deliverySubqueue, needsRead bool) {
	a := f.usage()
	place(&a.readOrder, &f.readPosition, f, needsRead, f.cacheCost(f.cachedBytes+f.nextEntryBytes))
	if _, ok := a.readOrder.Peek(); ok {
		b.accountsToRead[a] = struct{}{}
	} else {
		delete(b.accountsToRead, a)
	}
}

// place adds an item to q, moves it within q or removes it from q.
func place[T any](
	q *fairshare.Queue[T], e *fairshare.Entry[T], item T, isMember bool, rank float64,
) {
	switch {
	case !isMember:
		e.Remove()
	case e.IsQueued():
		e.SetUsage(rank)
	default:
		q.Push(e, item, rank)
	}
}

// mayCache reports whether f may cache n more bytes, if necessary by evicting other deliveries.
func (b *cacheBudget) mayCache(f *deliverySubqueue, n int) bool {
	free := b.maxBytes - b.usedBytes
	if f.cachedBytes > 0 {
		free -= b.maxBytes / 8 // or small deliveries could keep a large one out forever
	}
	return fairshare.IsWithinShare(f.usage().cachedBytes, n, free) || b.usedBytes == 0 ||
		b.subqueueToEvict(f, n) != nil
}

// subqueueToEvict returns the subqueue that must yield if f needs n bytes, or nil if none must. The
// factor of two keeps two subqueues from evicting each other in turns.
func (b *cacheBudget) subqueueToEvict(f *deliverySubqueue, n int) *deliverySubqueue {
	a := f.usage()
	if largest, ok := b.largestFirst.Peek(); ok && largest.cachedBytes > 2*(a.cachedBytes+n) {
		victim, _ := largest.evictionOrder.Peek()
		return victim
	}
	victim, ok := a.evictionOrder.Peek()
	if ok && victim.cacheCost(victim.cachedBytes) > 2*f.cacheCost(f.cachedBytes+n) {
		return victim
	}
	return nil
}

// makeRoom reports whether f may cache a delivery of the given size, and evicts other deliveries if
// that is necessary.
func (b *cacheBudget) makeRoom(f *deliverySubqueue, size int) bool {
	f.nextEntryBytes = size
	if !b.mayCache(f, size) {
		return false
	}
	for b.usedBytes > 0 && b.usedBytes+size > b.maxBytes {
		victim := b.subqueueToEvict(f, size)
		if victim == nil {
			return false
		}
		victim.cache().reloadSubqueue(victim)
	}
	return true
}

// observeEntrySize records the size of one of the account's deliveries, for planning reads.
func (a *accountUsage) observeEntrySize(size int) {
	a.largestEntryBytes = max(size, a.largestEntryBytes-a.largestEntryBytes/64)
}

func (b *cacheBudget) freeSubqueues() int { return b.maxSubqueues - b.subqueueCount }

// mayAddSubqueues reports whether an account may add n subqueues to the cache c. Critical messages
// may take the account to twice its share.
func (c *deliveryCache) mayAddSubqueues(account string, n int, isCritical bool) bool {
	budget, a := &c.resources.cacheBudget, c.accounts[account]
	if budget.freeSubqueues() < n {
		return false
	}
	if a == nil || a.subqueueCount+n <= minSubqueuesPerChannel {
		return n <= minSubqueuesPerChannel
	}
	total := a.usage.subqueueCount + n
	if isCritical {
		total /= 2
	}
	return float64(budget.freeSubqueues()-n) >= freeNeededToHold(total, budget.maxSubqueues)
}

// makeRoomForSubqueues is like mayAddSubqueues, but first evicts blocked subqueues if necessary.
// Those of other accounts are evicted only if the caches are full.
func (c *deliveryCache) makeRoomForSubqueues(account string, n int, isCritical bool) bool {
	r := c.resources
	hasRoom := func() bool { return c.mayAddSubqueues(account, n, isCritical) }
	if a := r.accounts[account]; a != nil {
		r.evictSubqueuesUntil(a.evictableSubqueues, hasRoom)
	}
	r.makeSubqueuesFree(n)
	return hasRoom()
}

// makeSubqueuesFree evicts blocked subqueues until the caches have room for n more, if possible.
func (r *resources) makeSubqueuesFree(n int) {
	r.evictSubqueuesUntil(r.cacheBudget.evictableSubqueues, func() bool {
		return r.cacheBudget.freeSubqueues() >= n
	})
}

// evictSubqueuesUntil evicts random candidates until hasRoom is true. A later scan of the store
// finds them again.
func (r *resources) evictSubqueuesUntil(candidates subqueueSet, hasRoom func() bool) {
	for f := range candidates {
		if hasRoom() {
			return
		}
		f.cache().evictSubqueue(f)
		r.scan.recordEviction()
	}
}

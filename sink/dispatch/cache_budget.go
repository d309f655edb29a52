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
//
// Each provider has a share too. If a provider is down or slow, the messages of thousands of
// accounts wait for it, and would fill the cache although no account holds much.
//
// Retries that wait for an exhausted budget may wait for hours. Together they get at most a quarter
// of the bytes, and evict nothing. Those that find no room are read once their budget has refilled
// a little.
type cacheBudget struct {
	maxBytes, usedBytes         int
	overBudgetBytes             int // the part of usedBytes in subqueues with isOverBudget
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
	// of its share, while a quarter of the room is free. A newsletter to 100,000 domains thus does
	// not block the account's webhooks.
	minSubqueuesPerChannel = 8
	// A provider may always hold 1/minProviderShareDivisor of the bytes and of the subqueues.
	minProviderShareDivisor = 32
)

// cacheCost weights a number of cached bytes by how unimportant q's deliveries are to q's account.
// Each step down in priority counts four times as much, and so does an endpoint that is not known
// to be fast. One of many subqueues on a channel counts 16 times as much, because together they
// could keep the account's other channels out of the cache, and a URL in a host's backlog another
// four times. Retries without budget come last.
func (q *deliverySubqueue) cacheCost(bytes int) float64 {
	exponent := 2 * int(q.Priority)
	if q.destination.latencyClass != latencyFast {
		exponent += 2
	}
	if q.destination.account.subqueueCount > minSubqueuesPerChannel {
		exponent += 4
	}
	if h := q.destination.host; h != nil && h.hasBacklog() {
		exponent += 2
	}
	if q.isOverBudget {
		exponent += 32
	}
	return math.Ldexp(float64(bytes), exponent)
}

// addBytes adds n, which may be negative, to the size of q's waiting deliveries.
func (b *cacheBudget) addBytes(q *deliverySubqueue, n int) {
	q.cachedBytes += n
	b.addToTotals(q, n)
	a := q.usage()
	place(&b.largestFirst, &a.position, a, a.cachedBytes > 0, -float64(a.cachedBytes))
	q.updateEvictionOrder()
}

// addToTotals adds n bytes to everything that q is a part of.
func (b *cacheBudget) addToTotals(q *deliverySubqueue, n int) {
	q.usage().cachedBytes += n
	q.cache().cachedBytes += n
	b.usedBytes += n
	if q.isOverBudget {
		q.usage().overBudgetBytes += n
		b.overBudgetBytes += n
	}
}

// setOverBudget sets q.isOverBudget. The caller must call refreshSubqueueState.
func (b *cacheBudget) setOverBudget(q *deliverySubqueue, isOverBudget bool) {
	b.addToTotals(q, -q.cachedBytes)
	q.isOverBudget = isOverBudget
	b.addToTotals(q, q.cachedBytes)
}

func (q *deliverySubqueue) updateEvictionOrder() {
	hasEntries, rank := q.cachedBytes > 0, -q.cacheCost(q.cachedBytes)
	place(&q.usage().evictionOrder, &q.evictionPositionInAccount, q, hasEntries, rank)
	place(&q.cache().evictionOrder, &q.evictionPositionInChannel, q, hasEntries, rank)
}

// refreshSubqueue is the part of deliveryCache.refreshSubqueueState that concerns the budget.
func (b *cacheBudget) refreshSubqueue(q *deliverySubqueue) {
	a := q.usage()
	q.updateEvictionOrder()
	b.setNeedsRead(q, q.needsStoreRead())
	b.subqueuesToTopUp.setMembership(q, q.canTopUp())
	isEvictable := (q.state == subqueueBreakerOpen || q.isOverBudget) && q.inFlightCount == 0
	if isEvictable && a.evictableSubqueues == nil {
		a.evictableSubqueues = subqueueSet{}
	}
	a.evictableSubqueues.setMembership(q, isEvictable)
	b.evictableSubqueues.setMembership(q, isEvictable)
}

func (b *cacheBudget) setNeedsRead(q *deliverySubqueue, needsRead bool) {
	a := q.usage()
	place(&a.readOrder, &q.readPosition, q, needsRead, q.cacheCost(q.cachedBytes+q.nextEntryBytes))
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

// exceedsProviderShare reports whether c is a provider's cache, and may not hold the given amount
// of a resource.
func (c *deliveryCache) exceedsProviderShare(amount, free, size int) bool {
	return c.scheduler.providerLimit != nil && amount > size/minProviderShareDivisor &&
		float64(free) < freeNeededToHold(amount, size)
}

// mayCache reports whether q may cache n more bytes, if necessary by evicting other deliveries.
func (b *cacheBudget) mayCache(q *deliverySubqueue, n int) bool {
	_, _, ok := b.planEviction(q, n)
	return ok
}

// planEviction decides whether q may cache n more bytes. If so, bytesToEvict must be evicted first,
// from the subqueues in victims. The factors of two keep subqueues from evicting each other in
// turns.
func (b *cacheBudget) planEviction(
	q *deliverySubqueue, n int,
) (victims *fairshare.Queue[*deliverySubqueue], bytesToEvict int, ok bool) {
	startsWithCostlier := func(order *fairshare.Queue[*deliverySubqueue]) bool {
		first, ok := order.Peek()
		return ok && first.cacheCost(first.cachedBytes) > 2*q.cacheCost(q.cachedBytes+n)
	}

	a, c, free := q.usage(), q.cache(), b.maxBytes-b.usedBytes
	if q.isOverBudget {
		free = min(free, b.maxBytes/4-b.overBudgetBytes)
		return nil, 0, fairshare.IsWithinShare(a.overBudgetBytes, n, free)
	}

	if c.exceedsProviderShare(c.cachedBytes, free, b.maxBytes) {
		isEnough := c.cachedBytes-q.cachedBytes >= n
		return &c.evictionOrder, n, isEnough && startsWithCostlier(&c.evictionOrder)
	}

	reserve := 0
	if q.cachedBytes > 0 {
		reserve = b.maxBytes / 8 // or small deliveries could keep a large one out forever
	}
	if fairshare.IsWithinShare(a.cachedBytes, n, free-reserve) || b.usedBytes == 0 {
		return nil, 0, true
	}

	bytesToEvict = min(n-free, n) // free is negative after memory.limit was lowered
	if largest, ok := b.largestFirst.Peek(); ok && largest.cachedBytes > 2*(a.cachedBytes+n) {
		return &largest.evictionOrder, bytesToEvict, true
	}
	isEnough := a.cachedBytes-q.cachedBytes >= bytesToEvict
	return &a.evictionOrder, bytesToEvict, isEnough && startsWithCostlier(&a.evictionOrder)
}

// makeRoom reports whether q may cache a delivery of the given size, and evicts other deliveries if
// that is necessary.
func (b *cacheBudget) makeRoom(q *deliverySubqueue, size int) bool {
	q.nextEntryBytes = size
	victims, bytesToEvict, ok := b.planEviction(q, size)
	for ok && bytesToEvict > 0 {
		victim, _ := victims.Peek()
		if victim == q {
			return false
		}
		bytesToEvict -= victim.cachedBytes
		victim.cache().reloadSubqueue(victim)
	}
	return ok
}

// observeEntrySize records the size of one of the account's deliveries, for planning reads.
func (a *accountUsage) observeEntrySize(size int) {
	a.largestEntryBytes = max(size, a.largestEntryBytes-a.largestEntryBytes/64)
}

func (b *cacheBudget) freeSubqueues() int { return b.maxSubqueues - b.subqueueCount }

// channelMayAddSubqueues reports whether the cache c has room for n more of an account's subqueues,
// disregarding the account's share. With mayExceedShare, and for a new account, a provider may
// reach twice its share.
func (c *deliveryCache) channelMayAddSubqueues(account string, n int, mayExceedShare bool) bool {
	budget, total := &c.resources.cacheBudget, len(c.subqueues)+n
	if mayExceedShare || c.accounts[account] == nil {
		total /= 2
	}
	free := budget.freeSubqueues() - n
	return free >= 0 && !c.exceedsProviderShare(total, free, budget.maxSubqueues)
}

// accountMayAddSubqueues reports whether n more subqueues in the cache c are within an account's
// share. With mayExceedShare, the account may reach twice its share.
func (c *deliveryCache) accountMayAddSubqueues(account string, n int, mayExceedShare bool) bool {
	budget, total, onChannel := &c.resources.cacheBudget, n, n
	if a := c.resources.accounts[account]; a != nil {
		total += a.subqueueCount
	}
	if a := c.accounts[account]; a != nil {
		onChannel += a.subqueueCount
	}
	free := budget.freeSubqueues() - n
	if total <= minSubqueuesPerChannel ||
		(onChannel <= minSubqueuesPerChannel && free > budget.maxSubqueues/4) {
		return true
	}
	if mayExceedShare {
		total /= 2
	}
	return float64(free) >= freeNeededToHold(total, budget.maxSubqueues)
}

// makeRoomForSubqueues reports whether an account may add n subqueues to the cache c. It evicts
// blocked subqueues if necessary, but those of other accounts only if the channel has no room.
func (c *deliveryCache) makeRoomForSubqueues(account string, n int, mayExceedShare bool) bool {
	r := c.resources
	accountHasRoom := func() bool { return c.accountMayAddSubqueues(account, n, mayExceedShare) }
	channelHasRoom := func() bool { return c.channelMayAddSubqueues(account, n, mayExceedShare) }
	if a := r.accounts[account]; a != nil {
		r.evictSubqueuesUntil(a.evictableSubqueues, accountHasRoom)
	}
	if !accountHasRoom() {
		return false
	}
	r.evictSubqueuesUntil(r.cacheBudget.evictableSubqueues, channelHasRoom)
	return channelHasRoom()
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
	for q := range candidates {
		if hasRoom() {
			return
		}
		q.cache().evictSubqueue(q)
		r.scan.recordEviction()
	}
}

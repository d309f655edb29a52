package dispatch

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"forebay/raftstate/breaker"
	"forebay/raftstate/fairshare"
	"forebay/sink"
	"forebay/wal/message"
)

// deliveryCache holds in memory some of one channel's deliveries that are due to be sent. The
// channel's other deliveries are read from the store when they are needed. The cache is guarded by
// Dispatcher.mu.
type deliveryCache struct {
	entries       map[message.ID]*cacheEntry // the caches of all channels share this map
	accounts      map[string]*accountSchedulingState
	destinations  map[destinationKey]*destination
	subqueues     map[sink.Subqueue]*deliverySubqueue
	accountWeight func(account string) int
	scan          subqueueScan
	ordering      orderingState

	// The next five fields group the delivery subqueues (see sink.Subqueue) by what each subqueue
	// needs next. refreshSubqueueState keeps these fields up to date.
	//
	//   - scheduler holds the subqueues that are ready to send.
	//   - subqueuesToRead holds the subqueues whose deliveries must be read from the store.
	//   - subqueuesToTopUp holds the subqueues that may join such a read.
	//   - subqueuesOverRetryBudget holds the subqueues that are waiting for retry budget.
	//   - pausedSubqueues holds the subqueues that are waiting for a pause to end.
	scheduler                scheduler
	subqueuesToRead          subqueueSet
	subqueuesToTopUp         subqueueSet
	subqueuesOverRetryBudget subqueueSet
	pausedSubqueues          pausedSubqueueHeap
	// subqueuePauseCount is the total number of pauses of all subqueues in this cache. Each pause
	// records the count in deliverySubqueue.pauseSeq, which orders pauses that end at the same
	// time.
	subqueuePauseCount uint64

	// maxBytes is the cache's memory limit. Half of it is for the cached deliveries, and half is
	// for the subqueue structs that group those deliveries.
	maxBytes          int
	usedBytes         int // estimated size of the cached deliveries
	largestEntryBytes int // size of the largest recently cached delivery; decays gradually
}

type subqueueSet map[*deliverySubqueue]struct{}

func (s subqueueSet) setMembership(f *deliverySubqueue, isMember bool) {
	if isMember {
		s[f] = struct{}{}
	} else {
		delete(s, f)
	}
}

const (
	entryOverheadBytes    = 600 // estimated size of a cache entry without its message
	subqueueOverheadBytes = 1000
	// maxDeliveriesPerRead is the maximum number of deliveries in one read from the store. Reads
	// are limited by count rather than by bytes, because the sizes of the deliveries are unknown
	// beforehand.
	maxDeliveriesPerRead = 1024
)

func newDeliveryCache(
	entries map[message.ID]*cacheEntry, accountWeight func(string) int,
) *deliveryCache {
	return &deliveryCache{
		entries:                  entries,
		accounts:                 map[string]*accountSchedulingState{},
		destinations:             map[destinationKey]*destination{},
		subqueues:                map[sink.Subqueue]*deliverySubqueue{},
		accountWeight:            accountWeight,
		subqueuesToRead:          subqueueSet{},
		subqueuesToTopUp:         subqueueSet{},
		subqueuesOverRetryBudget: subqueueSet{},
		ordering: orderingState{
			watermark:     sink.MaxDrainWatermark(),
			awaitingDrain: subqueueSet{},
			idleCursors:   map[sink.Subqueue]message.ID{},
		},
	}
}

// refreshSubqueueState maintains the invariant that some component is responsible for every
// subqueue that has a delivery, in the cache or in the store. It must be called after every change
// to a subqueue, and is the only place that assigns that responsibility.
//
//	the subqueue                    responsible component
//	can send now                    the scheduler
//	is running low in the cache     the storeReader
//	is paused                       resumeDueSubqueues, when the pause ends
//	has exhausted its retry budget  channel.recheckOverBudgetSubqueues
//	waits for the drain             Dispatcher.SetDrainWatermark
//	is being read or being sent     the reader or worker, which calls
//	                                refreshSubqueueState when done
//	none of these                   none: the subqueue is empty, and is removed
func (c *deliveryCache) refreshSubqueueState(f *deliverySubqueue) {
	if f.isDeliveryBlocked() {
		c.evictEntries(f)
	}
	if f.isEmpty() && f.inFlightCount == 0 && c.subqueues[f.Subqueue] == f {
		f.pausedUntil = time.Time{}
		c.removeSubqueue(f)
	}
	c.scheduler.enqueueSubqueue(f)
	c.subqueuesToRead.setMembership(f, f.needsStoreRead())
	c.subqueuesToTopUp.setMembership(f, f.canTopUp())
	c.subqueuesOverRetryBudget.setMembership(f, f.isOverRetryBudget())
	c.ordering.awaitingDrain.setMembership(f, f.state == subqueueAwaitingDrain)
	c.pausedSubqueues.updatePosition(f)
}

// getOrCreateSubqueue returns the cache's subqueue for the given key. A subqueue is a group of one
// account's deliveries to one destination (see sink.Subqueue). If the subqueue is not cached yet,
// the method creates it, along with any missing cache records for its destination and account.
func (c *deliveryCache) getOrCreateSubqueue(key sink.Subqueue) *deliverySubqueue {
	if f := c.subqueues[key]; f != nil {
		return f
	}
	// Clone the strings. They may point into a message's buffer, and would then keep that buffer
	// from being garbage collected.
	key.Account = strings.Clone(key.Account)
	key.Destination = strings.Clone(key.Destination)
	a := c.accounts[key.Account]
	if a == nil {
		a = &accountSchedulingState{
			name:   key.Account,
			weight: float64(c.accountWeight(key.Account)),
		}
		c.accounts[a.name] = a
	}
	destKey := destinationKey{key.Account, key.Destination}
	d := c.destinations[destKey]
	if d == nil {
		d = newDestination(a, key.Destination)
		c.destinations[destKey] = d
	}
	f := &deliverySubqueue{Subqueue: key, destination: d, targetCachedCount: initialPrefetchSize}
	c.ordering.initSubqueue(f)
	a.subqueueCount++
	d.subqueues = append(d.subqueues, f)
	c.subqueues[key] = f
	return f
}

// removeSubqueue deletes the delivery subqueue f from the cache. It also deletes f's destination if
// that destination has no subqueues left, and f's account if that account has no subqueues left.
// Only refreshSubqueueState calls removeSubqueue.
func (c *deliveryCache) removeSubqueue(f *deliverySubqueue) {
	delete(c.subqueues, f.Subqueue)
	if f.isOrdered {
		c.ordering.saveIdleCursor(f)
	}
	d := f.destination
	d.subqueues = slices.DeleteFunc(d.subqueues, func(other *deliverySubqueue) bool {
		return other == f
	})
	if len(d.subqueues) == 0 {
		delete(c.destinations, destinationKey{f.Account, f.Destination})
	}
	d.account.subqueueCount--
	if d.account.subqueueCount == 0 {
		delete(c.accounts, f.Account)
	}
}

// remainingSubqueueCapacity returns how many more subqueues (groups of deliveries; see
// sink.Subqueue) fit into c.subqueues. The subqueue structs may use up to half of c.maxBytes.
func (c *deliveryCache) remainingSubqueueCapacity() int {
	return max(c.maxBytes/2/subqueueOverheadBytes, 1) - len(c.subqueues)
}

// evictSubqueues tries to make room in the cache for targetEvictionCount more delivery subqueues.
// It evicts only subqueues that are blocked by a circuit breaker or by the retry budget. Such
// subqueues have no cached deliveries, so no delivery is evicted with them. The next scan of the
// store finds the evicted subqueues again.
func (c *deliveryCache) evictSubqueues(targetEvictionCount int) {
	scanBudget := 16 * targetEvictionCount
	// Examine at most scanBudget subqueues. Map iteration order is random, so the loop sees a
	// random sample of the subqueues. If evictable subqueues are common, the sample is likely to
	// contain as many as are needed.
	for _, f := range c.subqueues {
		noBlockedSubqueues := len(c.subqueuesOverRetryBudget)+len(c.pausedSubqueues) == 0
		if c.remainingSubqueueCapacity() >= targetEvictionCount || scanBudget == 0 ||
			noBlockedSubqueues {
			return
		}
		scanBudget--
		if f.isDeliveryBlocked() && f.inFlightCount == 0 {
			c.evictSubqueue(f)
			c.scan.tolerateUncachedSubqueues()
		}
	}
}

// getOrCreateSubqueueIfRoom returns the delivery subqueue for key (see sink.Subqueue), creating the
// subqueue if needed. It returns nil if the subqueue would have to be created but the cache has no
// capacity for another subqueue.
func (c *deliveryCache) getOrCreateSubqueueIfRoom(key sink.Subqueue) *deliverySubqueue {
	if f := c.subqueues[key]; f != nil {
		return f
	}
	c.evictSubqueues(1)
	if c.remainingSubqueueCapacity() <= 0 {
		c.scan.expediteNextRound()
		return nil
	}
	return c.getOrCreateSubqueue(key)
}

// markSubqueuePartiallyCached records that the subqueue identified by key (see sink.Subqueue) has
// ready deliveries that are in the store but not in the cache. The storeReader then fetches the
// missing deliveries.
func (c *deliveryCache) markSubqueuePartiallyCached(key sink.Subqueue) {
	f := c.getOrCreateSubqueueIfRoom(key)
	if f == nil || f.isDeliveryBlocked() || f.state == subqueueLoadingTrialRetry {
		// There is nothing to record. If f is nil, the cache has no room to track this queue of
		// deliveries. If f is blocked or is loading a delivery for a retry budget probe, its
		// deliveries will be read from the store anyway.
		return
	}
	f.rewindReadCursor()
	c.refreshSubqueueState(f)
}

func (c *deliveryCache) bytesUntilHalfFull() int { return c.maxBytes/2 - c.usedBytes }

// isBelowFairShare reports whether the delivery subqueue f uses less than its fair share of the
// cache. Only the bytes that f has already cached count, not the size of its next delivery.
// Otherwise a delivery larger than the fair share could never be cached. As a result, caching the
// next delivery may take f above its share.
func (c *deliveryCache) isBelowFairShare(f *deliverySubqueue) bool {
	return fairshare.IsWithinShare(f.cachedBytes, 1, c.bytesUntilHalfFull())
}

// addDelivery caches a ready delivery if there is capacity. wasReadFromStore is true if the
// dispatcher fetched the delivery with Queue.ReadSubqueues. It is false if the store passed
// the delivery to the dispatcher without being asked, for example after an insert.
func (c *deliveryCache) addDelivery(d *sink.Delivery, wasReadFromStore bool) {
	id := d.Record.ID
	if c.entries[id] != nil {
		return
	}
	f := c.getOrCreateSubqueueIfRoom(d.Subqueue())
	if f == nil {
		return
	}
	switch {
	case f.isDeliveryBlocked():
	case f.isOrdered:
		c.scheduleOrderedRead(f, id)
	// The delivery's ID is beyond f.readCursor, so a later read from the store will fetch the
	// delivery. Do not cache it now.
	case !wasReadFromStore && f.state == subqueuePartiallyCached && id.Compare(f.readCursor) > 0:
	case !c.isBelowFairShare(f):
		c.markSubqueuePartiallyCached(f.Subqueue)
	default:
		c.addEntry(f, d)
		c.refreshSubqueueState(f)
	}
}

// addEntry caches d as a waiting delivery of f. The caller must call refreshSubqueueState.
func (c *deliveryCache) addEntry(f *deliverySubqueue, d *sink.Delivery) {
	size := estimateEntrySize(&d.Record)
	entry := &cacheEntry{Delivery: d, subqueue: f, sizeBytes: size, cachedAt: time.Now()}
	c.entries[d.Record.ID] = entry
	c.usedBytes += entry.sizeBytes
	c.largestEntryBytes = max(entry.sizeBytes, c.largestEntryBytes-c.largestEntryBytes/64)
	f.cachedBytes += entry.sizeBytes
	f.addEntry(entry)
}

// estimateEntrySize returns the approximate size of r's cache entry in bytes.
func estimateEntrySize(r *message.Record) int {
	size := entryOverheadBytes + r.EncodedSizeHint()
	for _, a := range r.Attempts {
		size += len(a.Response)
	}
	return size
}

// removeEntry removes entry from the cache and subtracts its size from the cache's byte counts.
// The caller must remove the entry from subqueue.entries.
func (c *deliveryCache) removeEntry(entry *cacheEntry) {
	c.usedBytes -= entry.sizeBytes
	entry.subqueue.cachedBytes -= entry.sizeBytes
	delete(c.entries, entry.Record.ID)
}

// removeFromSubqueue removes a waiting entry from its subqueue, so that the scheduler cannot pick
// it.
func (c *deliveryCache) removeFromSubqueue(entry *cacheEntry) {
	f := entry.subqueue
	f.entries = slices.DeleteFunc(f.entries, func(other *cacheEntry) bool { return other == entry })
	if f.isOrdered {
		c.reloadSubqueue(f) // the cancellation or update may fail
	}
	c.refreshSubqueueState(f)
}

func (c *deliveryCache) evictEntries(f *deliverySubqueue) {
	for _, entry := range f.entries {
		c.removeEntry(entry)
	}
	f.entries = nil
}

// evictSubqueue removes the waiting deliveries of the delivery subqueue f from the cache. The
// subqueue itself is removed once its in-flight requests have finished.
func (c *deliveryCache) evictSubqueue(f *deliverySubqueue) {
	c.evictEntries(f)
	f.state = subqueueFullyCached
	f.readCursor = message.ID{}
	c.refreshSubqueueState(f)
}

// pickNextDelivery returns the next delivery to send, or nil if none can be sent now. See
// scheduler.pickNextDelivery for how the delivery is chosen.
func (c *deliveryCache) pickNextDelivery(
	now time.Time, spareSlots int, mayPickSubqueue func(*deliverySubqueue) bool,
) *cacheEntry {
	return c.updateSubqueueAfterScheduling(
		c.scheduler.pickNextDelivery(now, spareSlots, mayPickSubqueue),
	)
}

// pickDeliveryForProbe is used instead of pickNextDelivery while requests to the provider or
// receiver are failing. It picks a delivery that belongs to the account whose last failed request
// is the oldest; see lastFailureTimeByAccount.
func (c *deliveryCache) pickDeliveryForProbe(
	now time.Time, spareSlots int, mayPickSubqueue func(*deliverySubqueue) bool,
	failures lastFailureTimeByAccount,
) *cacheEntry {
	for c.scheduler.hasFastPoolCapacity(spareSlots) {
		f := failures.chooseSubqueueForProbe(c.subqueues)
		if f == nil {
			break
		}
		if mayPickSubqueue(f) {
			return c.updateSubqueueAfterScheduling(c.scheduler.acquireSlot(f, now))
		}
	}
	return nil
}

// updateSubqueueAfterScheduling is called after the scheduler has chosen entry to be sent. It
// updates the state of entry's delivery subqueue (see sink.Subqueue). It returns entry unchanged,
// and does nothing if entry is nil.
func (c *deliveryCache) updateSubqueueAfterScheduling(entry *cacheEntry) *cacheEntry {
	if entry == nil {
		return nil
	}
	f := entry.subqueue
	if f.state == subqueueLoadingTrialRetry {
		f.state = subqueueOverRetryBudget
		f.readCursor = entry.Record.ID // the subqueue's next probe sends the message after this one
	}
	c.refreshSubqueueState(f)
	return entry
}

// finishRequest releases the slot of entry's request. It also updates the destination's concurrency
// limit, and the destination's classification as fast or slow.
func (c *deliveryCache) finishRequest(
	entry *cacheEntry, breakerOutcome breaker.Outcome, now time.Time,
) {
	c.scheduler.finishRequest(entry, breakerOutcome, now)
	c.refreshSubqueueState(entry.subqueue)
}

// pauseSubqueue pauses f, so that it starts no requests until the given time.
func (c *deliveryCache) pauseSubqueue(f *deliverySubqueue, until time.Time) {
	c.subqueuePauseCount++
	f.pauseSeq = c.subqueuePauseCount
	f.pausedUntil = until
	c.refreshSubqueueState(f)
}

// pauseSubqueueForBreaker pauses the delivery subqueue f until the given time, and evicts the
// subqueue's cached deliveries. It is called when the subqueue's circuit breaker is open.
func (c *deliveryCache) pauseSubqueueForBreaker(f *deliverySubqueue, until time.Time) {
	f.state = subqueueBreakerOpen
	c.pauseSubqueue(f, until)
}

// markOverRetryBudget marks the delivery subqueue f as blocked by an exhausted retry budget. It
// also evicts f's cached deliveries.
func (c *deliveryCache) markOverRetryBudget(f *deliverySubqueue) {
	if !f.isOverRetryBudget() {
		f.readCursor = message.ID{}
	}
	f.state = subqueueOverRetryBudget
	f.pausedUntil = time.Time{}
	c.refreshSubqueueState(f)
}

// unblockSubqueue lets the group of deliveries f be sent again. It ends f's pause, and also ends
// f's wait for a circuit breaker or for the retry budget.
func (c *deliveryCache) unblockSubqueue(f *deliverySubqueue) {
	if f.state == subqueueBreakerOpen || f.isOverRetryBudget() {
		f.rewindReadCursor()
	}
	f.pausedUntil = time.Time{}
	c.refreshSubqueueState(f)
}

// resumeDueSubqueues resumes each subqueue (a group of deliveries; see sink.Subqueue) whose pause
// has ended.
func (c *deliveryCache) resumeDueSubqueues(now time.Time) {
	for len(c.pausedSubqueues) > 0 && !c.pausedSubqueues[0].pausedUntil.After(now) {
		f := c.pausedSubqueues[0]
		if f.state == subqueueBreakerOpen {
			f.rewindReadCursor()
		}
		f.pausedUntil = time.Time{}
		c.refreshSubqueueState(f)
	}
}

// planStoreReads decides which deliveries to fetch from the store next. It returns one cursor for
// each delivery subqueue (see sink.Subqueue) that is running low on cached deliveries. If there is
// such a subqueue, those that will soon run low are read too. planStoreReads stops adding cursors
// when the reads would exceed the cache's free capacity. The caller must call
// channel.finishSubqueueRead or Dispatcher.finishOrderedReadLocked for each cursor.
func (c *deliveryCache) planStoreReads(now time.Time) (cursors []sink.SubqueueCursor) {
	c.ordering.readWatermark = c.ordering.watermark
	// The +1 ensures that at least one delivery is read, even if the cache's free space is smaller
	// than the largest recent delivery.
	remainingDeliveries := min(maxDeliveriesPerRead,
		c.bytesUntilHalfFull()/max(c.largestEntryBytes, entryOverheadBytes)+1)
	addCursors := func(subqueues subqueueSet) {
		for f := range subqueues {
			if remainingDeliveries <= 0 || c.bytesUntilHalfFull() <= 0 {
				return
			}
			if c.isBelowFairShare(f) {
				cursor := c.startSubqueueRead(f, remainingDeliveries, now)
				remainingDeliveries -= cursor.Limit
				cursors = append(cursors, cursor)
			}
		}
	}
	addCursors(c.subqueuesToRead)
	if len(cursors) > 0 {
		addCursors(c.subqueuesToTopUp)
	}
	// Sort the cursors by account and destination. The store keeps delivery subqueues in that
	// order, and reads neighboring subqueues faster than scattered ones.
	slices.SortFunc(cursors, func(a, b sink.SubqueueCursor) int {
		accountOrder := strings.Compare(a.Account, b.Account)
		return cmp.Or(accountOrder, strings.Compare(a.Destination, b.Destination))
	})
	return cursors
}

// startSubqueueRead returns the cursor for a read of at most maxDeliveries of f's deliveries. It
// also adapts f.targetCachedCount to the time since the previous read.
func (c *deliveryCache) startSubqueueRead(
	f *deliverySubqueue, maxDeliveries int, now time.Time,
) sink.SubqueueCursor {
	if now.Sub(f.lastReadAt) < time.Second/2 {
		f.targetCachedCount = min(2*f.targetCachedCount, maxDeliveriesPerRead)
	} else {
		f.targetCachedCount = max(f.targetCachedCount/2, initialPrefetchSize)
	}
	f.lastReadAt = now
	if f.state == subqueuePartiallyCached || f.state == subqueueAwaitingPredecessor {
		f.state = subqueueReadingFromStore
		c.refreshSubqueueState(f)
	}
	return sink.SubqueueCursor{
		Subqueue: f.Subqueue, After: f.readCursor, Ordered: f.isOrdered,
		Limit: min(max(f.targetCachedCount-len(f.entries), 1), maxDeliveries),
	}
}

// nextScanStep plans the next query of the scan that searches the store for delivery subqueues that
// are missing from the cache. nextSpan is the range to query. maxSubqueues is the maximum number of
// subqueues that the query may return, and never exceeds the cache's free capacity. ok is false if
// no scan is due, or if the cache has too little free capacity to justify a query.
func (c *deliveryCache) nextScanStep(
	now time.Time, queues []sink.QueueID,
) (nextSpan subqueueScanRange, maxSubqueues int, ok bool) {
	c.scan.startIfDue(now, queues)
	if len(c.scan.remainingRanges) == 0 {
		return nextSpan, 0, false
	}
	c.evictSubqueues(subqueueScanBatchSize)
	maxSubqueues = min(c.remainingSubqueueCapacity(), subqueueScanBatchSize)
	minSubqueues := max(min(subqueueScanBatchSize, c.maxBytes/subqueueOverheadBytes)/16, 1)
	if maxSubqueues < minSubqueues {
		return nextSpan, 0, false
	}
	return c.scan.popSubqueueRange(), maxSubqueues, true
}

// waitingCount returns the number of cached deliveries that are waiting for the scheduler to pick
// them.
func (c *deliveryCache) waitingCount() (n int) {
	for _, f := range c.subqueues {
		n += len(f.entries)
	}
	return n
}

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

// deliveryCache has some of the store's deliveries for a channel. It is a cache: what isn't in it is read
// from the store when its turn comes. It has no lock of its own.
type deliveryCache struct {
	entries       map[message.ID]*cacheEntry // shared by all channels
	accounts      map[string]*account
	destinations  map[destinationKey]*destination
	flows         map[sink.Flow]*flow
	accountWeight func(account string) int
	scan          flowScan

	// Whoever acts on a flow next finds it in one of these: see update.
	scheduler      scheduler
	needsRead      flowSet
	awaitingBudget flowSet
	pausedFlows    pauseHeap
	pauseCount     uint64 // how many pauses have begun

	maxBytes          int // bytes; one half is for deliveries and one for flows
	usedBytes         int // that the deliveries have
	largestEntryBytes int // the size of the largest delivery lately
}

type flowSet map[*flow]struct{}

func (s flowSet) setMembership(f *flow, member bool) {
	if member {
		s[f] = struct{}{}
	} else {
		delete(s, f)
	}
}

const (
	entryOverheadBytes = 600 // bytes of a delivery, beside its message
	flowOverheadBytes  = 1000
	maxReadBatch       = 1024 // deliveries read at a time, as their sizes are only known afterwards
)

func newDeliveryCache(entries map[message.ID]*cacheEntry, weight func(string) int) *deliveryCache {
	return &deliveryCache{
		entries:        entries,
		accounts:       map[string]*account{},
		destinations:   map[destinationKey]*destination{},
		flows:          map[sink.Flow]*flow{},
		accountWeight:  weight,
		needsRead:      flowSet{},
		awaitingBudget: flowSet{},
	}
}

// updateFlow keeps the rule of flows: as long as a flow has a delivery, here or in the store, somebody
// will act on it. It is called after each change of a flow, and nothing else decides who that is.
//
//	it can send now                   the picker, in its turn
//	memory is running out of it       the reader
//	it pauses, or is away             resume, when the pause ends
//	its retry budget is spent         channel.probe
//	it is being read, or has calls    whoever does that, by calling update at the end
//	none of these                     nobody: it has nothing left, and is removed
func (c *deliveryCache) updateFlow(f *flow) {
	if f.isUncached() {
		c.evictEntries(f)
	}
	if f.isEmpty() && f.inFlight == 0 && c.flows[f.Flow] == f {
		f.pausedUntil = time.Time{}
		c.removeFlow(f)
	}
	c.scheduler.enqueueFlow(f)
	c.needsRead.setMembership(f, f.needsRead())
	c.awaitingBudget.setMembership(f, f.awaitsBudget())
	c.pausedFlows.update(f)
}

// getOrCreateFlow returns a flow, and makes it if there is none.
func (c *deliveryCache) getOrCreateFlow(key sink.Flow) *flow {
	if f := c.flows[key]; f != nil {
		return f
	}
	// The names may share the memory of a message.
	key.Account = strings.Clone(key.Account)
	key.Destination = strings.Clone(key.Destination)
	a := c.accounts[key.Account]
	if a == nil {
		a = &account{name: key.Account, weight: float64(c.accountWeight(key.Account))}
		c.accounts[a.name] = a
	}
	destKey := destinationKey{key.Account, key.Destination}
	d := c.destinations[destKey]
	if d == nil {
		d = newDestination(a, key.Destination)
		c.destinations[destKey] = d
	}
	f := &flow{Flow: key, destination: d, prefetchSize: initialPrefetchSize}
	a.flowCount++
	d.flows = append(d.flows, f)
	c.flows[key] = f
	return f
}

// removeFlow is for update. With their last flow go the destination and the account.
func (c *deliveryCache) removeFlow(f *flow) {
	delete(c.flows, f.Flow)
	d := f.destination
	d.flows = slices.DeleteFunc(d.flows, func(other *flow) bool { return other == f })
	if len(d.flows) == 0 {
		delete(c.destinations, destinationKey{f.Account, f.Destination})
	}
	d.account.flowCount--
	if d.account.flowCount == 0 {
		delete(c.accounts, f.Account)
	}
}

// freeFlowCapacity returns how many more flows there may be.
func (c *deliveryCache) freeFlowCapacity() int {
	return max(c.maxBytes/2/flowOverheadBytes, 1) - len(c.flows)
}

// evictFlows drops some flows whose messages are left to the store, if there is less room than
// wanted. The next scan will find them again.
func (c *deliveryCache) evictFlows(wanted int) {
	scanBudget := 16 * wanted
	for _, f := range c.flows { // in random order, so that some are found quickly if there are many
		if c.freeFlowCapacity() >= wanted || scanBudget == 0 || len(c.awaitingBudget)+len(c.pausedFlows) == 0 {
			return
		}
		scanBudget--
		if f.isUncached() && f.inFlight == 0 {
			c.evictFlow(f)
			c.scan.expectMissingFlows()
		}
	}
}

// admitFlow returns a flow, or nil if it is new and there is no room for it.
func (c *deliveryCache) admitFlow(key sink.Flow) *flow {
	if f := c.flows[key]; f != nil {
		return f
	}
	c.evictFlows(1)
	if c.freeFlowCapacity() <= 0 {
		c.scan.expedite()
		return nil
	}
	return c.getOrCreateFlow(key)
}

// markBehind notes that the store has ready deliveries of a flow that are not in memory.
func (c *deliveryCache) markBehind(key sink.Flow) {
	f := c.admitFlow(key)
	if f == nil || f.isUncached() || f.state == flowProbing {
		return // its state says so already
	}
	f.rewind()
	c.updateFlow(f)
}

func (c *deliveryCache) freeBytes() int { return c.maxBytes/2 - c.usedBytes }

// isBelowFairShare reports whether a flow has less than its share of the memory. Its next delivery may take
// it beyond that: otherwise a large one would never get in.
func (c *deliveryCache) isBelowFairShare(f *flow) bool {
	return fairshare.Allows(f.cachedBytes, 1, c.freeBytes())
}

// add takes a ready delivery into memory, if there is room. read says that it was found by reading
// its flow on; otherwise it was announced.
func (c *deliveryCache) add(d *sink.Delivery, fromRead bool) {
	id := d.Record.ID
	if c.entries[id] != nil {
		return
	}
	f := c.admitFlow(d.Flow())
	if f == nil {
		return
	}
	switch {
	case f.isUncached():
	case !fromRead && f.state == flowBehind && id.Compare(f.readAfter) > 0: // it will be read in its turn
	case !c.isBelowFairShare(f):
		c.markBehind(f.Flow)
	default:
		entry := &cacheEntry{Delivery: d, flow: f, size: estimateEntrySize(&d.Record), cachedAt: time.Now()}
		c.entries[id] = entry
		c.usedBytes += entry.size
		c.largestEntryBytes = max(entry.size, c.largestEntryBytes-c.largestEntryBytes/64)
		f.cachedBytes += entry.size
		f.entries = append(f.entries, entry)
		c.updateFlow(f)
	}
}

// estimateEntrySize returns about how many bytes the delivery of a message takes.
func estimateEntrySize(r *message.Record) int {
	size := entryOverheadBytes + r.SizeHint()
	for _, a := range r.Attempts {
		size += len(a.Response)
	}
	return size
}

// releaseEntry frees the memory of a delivery, which is no longer among the items of its flow.
func (c *deliveryCache) releaseEntry(entry *cacheEntry) {
	c.usedBytes -= entry.size
	entry.flow.cachedBytes -= entry.size
	delete(c.entries, entry.Record.ID)
}

// removeFromFlow takes a waiting delivery out of its flow.
func (c *deliveryCache) removeFromFlow(entry *cacheEntry) {
	f := entry.flow
	f.entries = slices.DeleteFunc(f.entries, func(other *cacheEntry) bool { return other == entry })
	c.updateFlow(f)
}

func (c *deliveryCache) evictEntries(f *flow) {
	for _, entry := range f.entries {
		c.releaseEntry(entry)
	}
	f.entries = nil
}

// evictFlow has memory know nothing of a flow any more, as soon as its calls have ended.
func (c *deliveryCache) evictFlow(f *flow) {
	c.evictEntries(f)
	f.state = flowComplete
	c.updateFlow(f)
}

// pickNext returns the next delivery to be sent, or nil: see picker.pick.
func (c *deliveryCache) pickNext(now time.Time, spareSlots int, admit func(*flow) bool) *cacheEntry {
	return c.markPicked(c.scheduler.pickNext(now, spareSlots, admit))
}

// pickLeastRecentlyFailed is pick for a service that fails: see suspects.
func (c *deliveryCache) pickLeastRecentlyFailed(
	now time.Time, spareSlots int, admit func(*flow) bool, failures lastFailureByAccount,
) *cacheEntry {
	for c.scheduler.hasFreeFastSlot(spareSlots) {
		f := failures.nextProbeFlow(c.flows)
		if f == nil {
			break
		}
		if admit(f) {
			return c.markPicked(c.scheduler.acquireSlot(f, now))
		}
	}
	return nil
}

// markPicked notes that a delivery has left its flow, unless it is nil.
func (c *deliveryCache) markPicked(entry *cacheEntry) *cacheEntry {
	if entry == nil {
		return nil
	}
	f := entry.flow
	if f.state == flowProbing {
		f.state = flowOverBudget
		f.readAfter = entry.Record.ID // the next probe is the message after it
	}
	c.updateFlow(f)
	return entry
}

// finishRequest ends a call and learns from it.
func (c *deliveryCache) finishRequest(entry *cacheEntry, health breaker.Outcome, now time.Time) {
	c.scheduler.finishRequest(entry, health, now)
	c.updateFlow(entry.flow)
}

// pauseFlow has no call of a flow begin before the given time.
func (c *deliveryCache) pauseFlow(f *flow, until time.Time) {
	c.pauseCount++
	f.pauseNumber = c.pauseCount
	f.pausedUntil = until
	c.updateFlow(f)
}

// pauseForBreaker leaves the deliveries of a flow to the store until the given time.
func (c *deliveryCache) pauseForBreaker(f *flow, until time.Time) {
	f.state = flowBreakerOpen
	c.pauseFlow(f, until)
}

// awaitBudget leaves the deliveries of a flow to the store while their retry budget is spent.
func (c *deliveryCache) awaitBudget(f *flow) {
	if !f.awaitsBudget() {
		f.readAfter = message.ID{}
	}
	f.state = flowOverBudget
	f.pausedUntil = time.Time{}
	c.updateFlow(f)
}

// unblockFlow ends whatever keeps a flow from being sent.
func (c *deliveryCache) unblockFlow(f *flow) {
	if f.state == flowBreakerOpen || f.awaitsBudget() {
		f.rewind()
	}
	f.pausedUntil = time.Time{}
	c.updateFlow(f)
}

// resumeDueFlows ends the pauses that are over.
func (c *deliveryCache) resumeDueFlows(now time.Time) {
	for len(c.pausedFlows) > 0 && !c.pausedFlows[0].pausedUntil.After(now) {
		f := c.pausedFlows[0]
		if f.state == flowBreakerOpen {
			f.rewind()
		}
		f.pausedUntil = time.Time{}
		c.updateFlow(f)
	}
}

// planReads returns where to read on, as far as there is room. Each of these reads must be ended: see
// channel.finishRead.
func (c *deliveryCache) planReads(now time.Time) (cursors []sink.Cursor) {
	// It is at least one, even if that may be larger than what is free.
	remaining := min(maxReadBatch, c.freeBytes()/max(c.largestEntryBytes, entryOverheadBytes)+1)
	for f := range c.needsRead {
		if remaining <= 0 || c.freeBytes() <= 0 {
			break
		}
		if !c.isBelowFairShare(f) {
			continue
		}
		if now.Sub(f.lastReadAt) < time.Second/2 {
			f.prefetchSize = min(2*f.prefetchSize, maxReadBatch)
		} else {
			f.prefetchSize = max(f.prefetchSize/2, initialPrefetchSize)
		}
		f.lastReadAt = now
		limit := min(max(f.prefetchSize-len(f.entries), 1), remaining)
		remaining -= limit
		cursors = append(cursors, sink.Cursor{Flow: f.Flow, After: f.readAfter, Limit: limit})
		if f.state == flowBehind {
			f.state = flowReading
			c.updateFlow(f)
		}
	}
	slices.SortFunc(cursors, func(a, b sink.Cursor) int { // the store reads neighbours faster
		byAccount := strings.Compare(a.Account, b.Account)
		return cmp.Or(byAccount, strings.Compare(a.Destination, b.Destination))
	})
	return cursors
}

// nextScanStep returns what to scan next, and for how many flows there is room. ok is false if there is
// nothing to scan now, or too little room to make it worthwhile.
func (c *deliveryCache) nextScanStep(now time.Time, queues []sink.QueueID) (next scanSpan, maxFlows int, ok bool) {
	c.scan.startIfDue(now, queues)
	if len(c.scan.spans) == 0 {
		return next, 0, false
	}
	c.evictFlows(scanBatchSize)
	maxFlows = min(c.freeFlowCapacity(), scanBatchSize)
	minFlows := max(min(scanBatchSize, c.maxBytes/flowOverheadBytes)/16, 1)
	if maxFlows < minFlows {
		return next, 0, false
	}
	return c.scan.popSpan(), maxFlows, true
}

// waitingCount returns how many deliveries wait in memory.
func (c *deliveryCache) waitingCount() (n int) {
	for _, f := range c.flows {
		n += len(f.entries)
	}
	return n
}

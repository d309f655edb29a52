package dispatch

import (
	"strings"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// subqueueScan searches the store for subqueues (groups of ready deliveries) that are missing from
// the caches. After startup, or after this process has taken over a delivery queue, all
// subqueues are missing. Later, only the subqueues that did not fit into the cache are missing.
//
// The scan runs in rounds. Each round covers every priority of every queue that this process owns.
// Some rounds run even though the cache is believed to have every subqueue. Such a round is called
// a reconciliation scan: see reconciler.
type subqueueScan struct {
	remainingRanges []subqueueScanRange // what this round still has to scan
	// totalQueryDuration is the total duration of this round's successful store queries. It
	// excludes the time between the queries.
	totalQueryDuration time.Duration
	// isReconciliation means that the current round of the scan expects to find nothing that the
	// cache lacks. If the round does find such a delivery in the store, that is a possible anomaly.
	isReconciliation bool
	nextRoundAt      time.Time // the latest time at which the scan's next round starts
	// expectsUncachedSubqueues is set when the store is expected to have delivery subqueues that
	// the cache does not know about. Finding such a subqueue is normally an anomaly (a sign of a
	// bug), but the next round of the scan must not report it as one.
	expectsUncachedSubqueues  bool
	startNextRoundImmediately bool // if set, the next round starts without waiting for nextRoundAt
	// hasEvictedSubqueues means that blocked subqueues were evicted since the last round began.
	hasEvictedSubqueues bool
	overflows           map[overflowKey]*overflowScan
}

// overflowScan finds the subqueues that an account had no room for, and proceeds whenever the
// account has room again. It is not part of a round, because the round would have to wait for that
// account, and all other accounts with it.
type overflowScan struct {
	after sink.Subqueue
	// mustRepeat means that a subqueue was left out during this scan, possibly one before after.
	mustRepeat bool
}

// overflowKey identifies the subqueues that an overflowScan covers.
type overflowKey struct {
	cache    *deliveryCache
	account  string
	queue    sink.QueueID
	priority message.Priority
}

// start returns the position just before the first subqueue. A destination starts with its
// channel's name, and may be only that name.
func (k overflowKey) start() sink.Subqueue {
	before := []byte(k.cache.channelName)
	before[len(before)-1]--
	return sink.Subqueue{Queue: k.queue, Priority: k.priority, Account: k.account,
		Destination: string(before) + destinationUpperBound}
}

func (k overflowKey) contains(q sink.Subqueue) bool {
	return q.Account == k.account && strings.HasPrefix(q.Destination, k.cache.channelName)
}

// recordOverflow records that q was left out of the cache c, because its account or its
// provider has its share.
func (s *subqueueScan) recordOverflow(c *deliveryCache, q sink.Subqueue) {
	s.tolerateUncachedSubqueues()
	key := overflowKey{c, q.Account, q.Queue, q.Priority}
	if overflow := s.overflows[key]; overflow != nil {
		overflow.mustRepeat = true
		return
	}
	key.account = strings.Clone(key.account)
	s.overflows[key] = &overflowScan{after: key.start()}
}

func (s *subqueueScan) hasOverflow(account string) bool {
	for key := range s.overflows {
		if key.account == account {
			return true
		}
	}
	return false
}

// nextOverflowStep returns an overflowScan whose account has room for up to limit subqueues.
func (s *subqueueScan) nextOverflowStep() (_ overflowKey, limit int, ok bool) {
	examined := 0
	for key := range s.overflows { // in random order
		examined++
		if examined > maxOverflowsToExamine {
			break
		}
		for limit := subqueueScanBatchSize; limit > 0; limit /= 4 {
			if key.cache.makeRoomForSubqueues(key.account, limit, false) {
				return key, limit, true
			}
		}
	}
	return overflowKey{}, 0, false
}

// advanceOverflow updates an overflowScan after a query that has returned the given subqueues.
func (s *subqueueScan) advanceOverflow(key overflowKey, found []sink.Subqueue, hasMore bool) {
	switch overflow := s.overflows[key]; {
	case hasMore && key.contains(found[len(found)-1]):
		overflow.after = found[len(found)-1]
	case overflow.mustRepeat:
		*overflow = overflowScan{after: key.start()}
	default:
		delete(s.overflows, key)
	}
}

// subqueueScanRange is a range of delivery subqueues (see sink.Subqueue) that has not been scanned
// yet. The range starts just after startAfterSubqueue. It covers only subqueues that have the same
// queue and priority as startAfterSubqueue.
type subqueueScanRange struct {
	startAfterSubqueue sink.Subqueue
	sameAccountOnly    bool // limits the range to the subqueues of startAfterSubqueue.Account
}

const (
	// subqueueScanBatchSize is the maximum number of delivery subqueues (see sink.Subqueue) that
	// one scan query returns.
	subqueueScanBatchSize = 256
	// maxOverflowsToExamine bounds the work in each of the storeReader's rounds. While a provider
	// is down, thousands of accounts may have an overflowScan that cannot proceed.
	maxOverflowsToExamine = 32
	subqueueScanInterval  = 30 * time.Second
	// pauseToScanTimeRatio makes the pause after a scan round at least 30 times as long as the
	// round's queries took. subqueueScan.expediteNextRound skips the pause.
	pauseToScanTimeRatio  = 30
	destinationUpperBound = "\U0010FFFF" // sorts after every destination
)

// tolerateUncachedSubqueues records that the store may have subqueues (groups of ready deliveries)
// that are missing from the cache. A scan of the store normally reports such subqueues as an
// anomaly. After this call, the current scan round and the next one do not.
func (s *subqueueScan) tolerateUncachedSubqueues() {
	s.expectsUncachedSubqueues = true
	s.isReconciliation = false
}

// expediteNextRound calls tolerateUncachedSubqueues, and makes the next scan round start as soon as
// the current round ends.
func (s *subqueueScan) expediteNextRound() {
	s.tolerateUncachedSubqueues()
	s.startNextRoundImmediately = true
}

// recordEviction records that a blocked subqueue was evicted from the cache.
func (s *subqueueScan) recordEviction() {
	s.tolerateUncachedSubqueues()
	s.hasEvictedSubqueues = true
}

// findEvictedSubqueues expedites the next round if blocked subqueues may be missing from the cache.
// Call it when such subqueues may be able to send again.
func (s *subqueueScan) findEvictedSubqueues() {
	if s.hasEvictedSubqueues {
		s.expediteNextRound()
	}
}

// isActive reports whether a scan of the store is in progress or about to start.
func (s *subqueueScan) isActive() bool {
	return len(s.remainingRanges) > 0 || s.startNextRoundImmediately
}

// startIfDue starts a scan of the given queues if one is due and none is in progress.
func (s *subqueueScan) startIfDue(now time.Time, queues []sink.QueueID) {
	isDue := s.startNextRoundImmediately || !now.Before(s.nextRoundAt)
	if len(s.remainingRanges) > 0 || !isDue {
		return
	}
	*s = subqueueScan{
		nextRoundAt:      now.Add(subqueueScanInterval),
		isReconciliation: !s.expectsUncachedSubqueues && len(s.overflows) == 0,
		overflows:        s.overflows,
	}
	for _, q := range queues {
		for priority := range message.Priority(message.NumPriorities) {
			s.remainingRanges = append(s.remainingRanges,
				subqueueScanRange{startAfterSubqueue: sink.Subqueue{Queue: q, Priority: priority}})
		}
	}
}

// nextScanStep plans the next query of the scan's current round. nextSpan is the range to query.
// maxSubqueues is the maximum number of subqueues that the query may return, and never exceeds the
// caches' free capacity. ok is false if no scan is due, or if the caches have too little free
// capacity to justify a query.
func (r *resources) nextScanStep(
	now time.Time, queues []sink.QueueID,
) (nextSpan subqueueScanRange, maxSubqueues int, ok bool) {
	r.scan.startIfDue(now, queues)
	if len(r.scan.remainingRanges) == 0 {
		return nextSpan, 0, false
	}
	batchSize := min(subqueueScanBatchSize, r.cacheBudget.maxSubqueues)
	r.makeSubqueuesFree(batchSize)
	maxSubqueues = min(r.cacheBudget.freeSubqueues(), batchSize)
	if maxSubqueues < max(batchSize/8, 1) {
		return nextSpan, 0, false
	}
	return r.scan.popSubqueueRange(), maxSubqueues, true
}

// popSubqueueRange removes and returns the next range of delivery subqueues to query. The slice
// s.remainingRanges must not be empty.
func (s *subqueueScan) popSubqueueRange() subqueueScanRange {
	firstSpan := s.remainingRanges[0]
	s.remainingRanges = s.remainingRanges[1:]
	return firstSpan
}

// updateRemainingRanges updates the list of ranges that are still to be scanned, after one query
// has listed the subqueues in scannedSpan. A subqueue is a group of deliveries with the same queue,
// priority, account and destination (see sink.Subqueue).
//
// If hasMore is true, the query did not reach the end of scannedSpan. The unread part is then split
// into up to two ranges:
//
//   - The remaining subqueues of the last account that the query returned.
//   - The subqueues of all later accounts.
//
// Because of the split, an account with very many destinations does not delay the scan of later
// accounts.
func (s *subqueueScan) updateRemainingRanges(
	now time.Time, scannedSpan subqueueScanRange, subqueues []sink.Subqueue, hasMore bool,
) {
	if hasMore {
		lastSubqueue := subqueues[len(subqueues)-1]
		if scannedSpan.contains(lastSubqueue) {
			s.remainingRanges = append(s.remainingRanges,
				subqueueScanRange{startAfterSubqueue: lastSubqueue, sameAccountOnly: true})
		}
		if !scannedSpan.sameAccountOnly {
			lastSubqueue.Destination = destinationUpperBound
			s.remainingRanges = append(s.remainingRanges,
				subqueueScanRange{startAfterSubqueue: lastSubqueue})
		}
	}
	if len(s.remainingRanges) == 0 {
		s.nextRoundAt = now.Add(
			max(subqueueScanInterval, pauseToScanTimeRatio*s.totalQueryDuration))
	}
}

// contains reports whether the delivery subqueue q lies within the range s. The caller must ensure
// that q sorts after s.startAfterSubqueue.
func (s subqueueScanRange) contains(q sink.Subqueue) bool {
	return !s.sameAccountOnly || q.Account == s.startAfterSubqueue.Account
}

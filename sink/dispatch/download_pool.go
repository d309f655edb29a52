package dispatch

import (
	"context"
	"errors"
	"slices"
	"time"

	"forebay/raftstate/fairshare"
	"forebay/sink"
	"forebay/sink/dispatch/pace"
	"forebay/wal/message"
)

// downloadPool shares a part of Settings.DownloadSlots among the accounts, across all channels, by
// the rule of a slotPool.
type downloadPool struct {
	slots slotPool
	// waitingShares holds the shares that have a download to start and are below their concurrency
	// limit. It is ordered by the number of free slots that each of them needs.
	waitingShares fairshare.Queue[*downloadShare]
}

// Each of these classes has a downloadPool of its own, so that neither a newsletter nor the retries
// of failed downloads hold up the other classes.
const (
	downloadClassOrdinary = iota
	downloadClassCritical
	downloadClassRetry
	numDownloadClasses
)

// initialDownloadLimits is how many concurrent requests an account's file servers are assumed to
// handle. Only timeouts lower a limit further. Retries start low, because their downloads may have
// failed by being too many, and a limit does not outlast the account's last cached delivery.
var initialDownloadLimits = [numDownloadClasses]int{
	downloadClassOrdinary: 16,
	downloadClassCritical: 16,
	downloadClassRetry:    2,
}

// nextShare returns the share that may start a download now, or nil if there is none.
func (p *downloadPool) nextShare() *downloadShare {
	s, ok := p.waitingShares.Peek()
	if !ok || float64(p.slots.free()) < s.freeNeeded(s.nextEntry()) {
		return nil
	}
	return s
}

// downloadShare holds the downloads of one account on one channel, in one class.
type downloadShare struct {
	pool     *downloadPool
	position fairshare.Entry[*downloadShare] // in pool.waitingShares
	slots    slotShare

	// lines holds the subqueues that wait to start a download, by priority, in round-robin order.
	lines        [message.NumPriorities]fairshare.Queue[*deliverySubqueue]
	startedCount int // see priorityOrder

	// limit applies to the downloads in flight. Without it, those from a server with few workers or
	// little bandwidth would slow each other down until all of them time out.
	limit    pace.ConcurrencyLimit
	inFlight int
}

// downloadShare returns the share that q's downloads belong to.
func (q *deliverySubqueue) downloadShare() *downloadShare {
	class := downloadClassOrdinary
	if q.IsRetry {
		class = downloadClassRetry
	} else if q.Priority == message.Critical {
		class = downloadClassCritical
	}

	shares := &q.destination.account.downloadShares
	if shares[class] == nil {
		pool := &q.cache().resources.downloadPools[class]
		shares[class] = &downloadShare{
			pool:  pool,
			slots: slotShare{pool: &pool.slots},
			limit: pace.NewConcurrencyLimit(initialDownloadLimits[class]),
		}
	}
	return shares[class]
}

// nextToDownload returns the first of q's entries that needs a download, or nil.
func (q *deliverySubqueue) nextToDownload() *cacheEntry {
	if i := slices.IndexFunc(q.entries, q.cache().needsDownload); i >= 0 {
		return q.entries[i]
	}
	return nil
}

// join puts q at the end of its line, unless it is in it. The caller must call
// refreshSubqueueState.
func (s *downloadShare) join(q *deliverySubqueue) {
	if !q.downloadPosition.IsQueued() {
		s.lines[q.Priority].Push(&q.downloadPosition, q, 0)
	}
}

// refreshSubqueue is the part of deliveryCache.refreshSubqueueState for a subqueue that is in line.
func (s *downloadShare) refreshSubqueue(q *deliverySubqueue) {
	if q.hasMaxDownloads() || q.nextToDownload() == nil {
		q.downloadPosition.Remove()
	}
	s.updatePosition()
}

// leaveDownloadLine starts no more downloads for q until it joins again.
func (q *deliverySubqueue) leaveDownloadLine() {
	if q.downloadPosition.IsQueued() {
		q.downloadPosition.Remove()
		q.downloadShare().updatePosition()
	}
}

// nextEntry returns the entry whose download starts next, or nil if no subqueue is in line.
func (s *downloadShare) nextEntry() *cacheEntry {
	for _, priority := range priorityOrder(s.startedCount) {
		if q, ok := s.lines[priority].Peek(); ok {
			return q.nextToDownload()
		}
	}
	return nil
}

// freeNeeded returns how many slots must be free for the download of entry. A large message need
// only leave as many as it takes. The rule for requests would demand most of so small a pool.
func (s *downloadShare) freeNeeded(entry *cacheEntry) float64 {
	n := slotsFor(entry)
	if s.slots.inUse == 0 {
		return float64(max(min(2*n-1, s.pool.slots.size), 1))
	}
	return s.slots.freeNeeded(n)
}

func (s *downloadShare) updatePosition() {
	next := s.nextEntry()
	if next == nil || s.inFlight >= s.limit.Value() {
		s.position.Remove()
		return
	}
	place(&s.pool.waitingShares, &s.position, s, true, s.freeNeeded(next))
}

// start counts a download of q's, and moves q to the end of its line. The caller must call
// refreshSubqueueState.
func (s *downloadShare) start(q *deliverySubqueue, slots int) {
	s.slots.add(slots)
	s.inFlight++
	s.startedCount++

	q.downloadPosition.Remove()
	s.join(q)
	s.position.Remove() // it goes behind the other shares that need as much
}

// adaptLimit learns from a download that has ended, and still counts as in flight.
func (s *downloadShare) adaptLimit(dl *download, timeout time.Duration) {
	endedAt := dl.startedAt.Add(dl.duration)
	switch {
	case dl.err == nil:
		s.limit.RecordSuccess(dl.duration, s.inFlight, timeout)
	case errors.Is(dl.err, context.DeadlineExceeded):
		s.limit.RecordTimeout(dl.startedAt, endedAt)
	case dl.err.Outcome == sink.OutcomeTemporaryFailure:
		s.limit.RecordFailure(dl.startedAt, endedAt)
	}
}

// finish counts the end of a download's requests. The download keeps its slots until release.
func (s *downloadShare) finish() {
	s.inFlight--
	s.updatePosition()
}

func (s *downloadShare) release(slots int) {
	s.slots.add(-slots)
	s.updatePosition()
}

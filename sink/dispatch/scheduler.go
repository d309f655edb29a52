package dispatch

import (
	"time"

	"forebay/raftstate/breaker"
	"forebay/raftstate/fairshare"
	"forebay/wal/message"
)

// scheduler decides which of a channel's deliveries is next. It has no lock, no clock and no store.
// Whose turn it is, and who has had its share, is for package share to say.
//
// There are two sets of places for calls, because a call to a dead destination costs hardly
// anything but its place.
//
//   - The quick places are for destinations whose last call was a quick success. The highest
//     priority comes first, then the account that has used the least call time for its weight. Its
//     destinations take turns.
//   - The slow places are for all others. The account with the fewest calls comes first, as far as
//     fairshare.Allows. Its destinations take turns, and every other turn is for one that was never
//     called: most of these answer at once, and then need no slow place any more.
type scheduler struct {
	fastPool, slowPool slotPool
	queues             [numQueues]fairshare.Queue[*account] // of the accounts that have something to send
	// virtualTime is the call time of the last account with a quick call. One that was idle begins there.
	virtualTime float64
}

// slotPool is a set of places for calls.
type slotPool struct {
	size  int
	inUse int
	round int // how many calls have begun
}

func (p *slotPool) free() int { return p.size - p.inUse }

// For quick calls there is a line for each lane. The two lines for slow places have all lanes:
// otherwise an account's important messages to dead destinations would keep its messages to new
// ones waiting, however healthy these are.
const (
	slowQueue    = message.NumPriorities
	untriedQueue = message.NumPriorities + 1
	numQueues    = message.NumPriorities + 2
)

// queueIndexOf returns in which of its account's lines a flow belongs.
func queueIndexOf(f *flow) int {
	switch f.destination.latencyClass {
	case latencyFast:
		return int(f.Priority)
	case latencyUnknown:
		return untriedQueue
	}
	return slowQueue
}

func usesSlowPool(queue int) bool { return queue >= slowQueue }

type account struct {
	name            string
	weight          float64
	flowCount       int
	weightedSeconds float64                              // seconds of quick calls, divided by the weight
	slowInFlight    int                                  // under way
	queuedFlows     [numQueues][]*flow                   // these take turns; some may have nothing to send now
	waiters         [numQueues]fairshare.Entry[*account] // in picker.lines, as far as flows are waiting
}

// usageIn returns how much the account has of what a line waits for.
func (a *account) usageIn(queue int) float64 {
	if usesSlowPool(queue) {
		return float64(a.slowInFlight)
	}
	return a.weightedSeconds
}

// charge adds to the call time that the account has used, and tells its lines what it has now.
func (a *account) charge(seconds float64) {
	a.weightedSeconds += seconds / a.weight
	for queue := range a.waiters {
		a.waiters[queue].SetUsage(a.usageIn(queue))
	}
}

// inFlight returns how many calls are under way.
func (s *scheduler) inFlight() int { return s.fastPool.inUse + s.slowPool.inUse }

// hasFreeFastSlot reports whether a quick call may begin. spare is how many more of them all channels
// together may have.
func (s *scheduler) hasFreeFastSlot(spareSlots int) bool {
	return s.fastPool.inUse < min(s.fastPool.size, spareSlots)
}

func (s *scheduler) poolOf(entry *cacheEntry) *slotPool {
	if entry.inSlowPool {
		return &s.slowPool
	}
	return &s.fastPool
}

// enqueueFlow puts a flow into one of its account's lines, if it can send and is in none.
func (s *scheduler) enqueueFlow(f *flow) {
	if f.isQueued || !f.canSend() {
		return
	}
	f.isQueued = true
	a := f.destination.account
	queue := queueIndexOf(f)
	a.queuedFlows[queue] = append(a.queuedFlows[queue], f)
	if !a.waiters[queue].IsQueued() {
		a.weightedSeconds = max(a.weightedSeconds, s.virtualTime)
		a.charge(0)
		s.queues[queue].Push(&a.waiters[queue], a, a.usageIn(queue))
	}
}

// pickNext returns the next delivery to be sent, with its place acquired, or nil. may decides last
// whether a flow may go. If not, it must see to it that the flow can't send.
func (s *scheduler) pickNext(now time.Time, spareSlots int, admit func(*flow) bool) *cacheEntry {
	if s.hasFreeFastSlot(spareSlots) {
		for _, priority := range priorityOrder(s.fastPool.round) {
			if f := s.pickFromQueue(priority, s.fastPool.round, admit); f != nil {
				return s.acquireSlot(f, now)
			}
		}
	}
	if s.slowPool.free() > 0 {
		order := [...]int{slowQueue, untriedQueue}
		if s.slowPool.round%2 == 1 {
			order = [...]int{untriedQueue, slowQueue}
		}
		for _, queue := range order {
			if f := s.pickFromQueue(queue, s.slowPool.round, admit); f != nil {
				return s.acquireSlot(f, now)
			}
		}
	}
	return nil
}

// pickFromQueue returns the best flow of the destination whose turn it is in a line, or nil.
func (s *scheduler) pickFromQueue(queue, round int, admit func(*flow) bool) *flow {
	for {
		f := s.dequeueFlow(queue)
		if f == nil {
			return nil
		}
		best := f.destination.nextFlow(round)
		if admit(best) {
			return best
		}
		s.enqueueFlow(f)
	}
}

// dequeueFlow removes the next flow that can send from a line. It returns nil if there is none.
func (s *scheduler) dequeueFlow(queue int) *flow {
	for {
		a, ok := s.queues[queue].Peek()
		if !ok {
			return nil
		}
		if usesSlowPool(queue) && !fairshare.Allows(a.slowInFlight, 1, s.slowPool.free()) {
			return nil // those behind it have at least as many
		}
		for len(a.queuedFlows[queue]) > 0 {
			f := a.queuedFlows[queue][0]
			a.queuedFlows[queue][0] = nil
			a.queuedFlows[queue] = a.queuedFlows[queue][1:]
			f.isQueued = false
			if f.canSend() && queueIndexOf(f) == queue {
				return f
			}
			s.enqueueFlow(f)
		}
		a.queuedFlows[queue] = nil
		a.waiters[queue].Remove()
	}
}

// acquireSlot removes the next delivery from f.items, gives it a place for its call, and charges its
// account for that.
func (s *scheduler) acquireSlot(f *flow, now time.Time) *cacheEntry {
	entry := f.entries[0]
	f.entries[0] = nil
	f.entries = f.entries[1:]

	d := f.destination
	a := d.account
	entry.startedAt = now
	entry.inSlowPool = d.latencyClass != latencyFast
	s.poolOf(entry).round++
	s.poolOf(entry).inUse++
	d.inFlight++
	f.inFlight++
	if entry.inSlowPool {
		a.slowInFlight++
	} else {
		s.virtualTime = max(s.virtualTime, a.weightedSeconds)
		entry.chargedSeconds = d.lastCostSeconds
	}
	a.charge(entry.chargedSeconds)
	s.enqueueDestination(d)
	return entry
}

func (s *scheduler) enqueueDestination(d *destination) {
	for _, f := range d.flows {
		s.enqueueFlow(f)
	}
}

// moveToSlowPool moves a call to a slow place, so that it keeps no quick place from others.
func (s *scheduler) moveToSlowPool(entry *cacheEntry, now time.Time) {
	if entry.inSlowPool {
		return
	}
	a := entry.flow.destination.account
	s.fastPool.inUse--
	s.slowPool.inUse++
	a.slowInFlight++
	a.charge(now.Sub(entry.startedAt).Seconds() - entry.chargedSeconds)
	entry.inSlowPool = true
	entry.chargedSeconds = 0
}

// releaseSlot frees the place of a call. took says how many seconds it counts.
func (s *scheduler) releaseSlot(entry *cacheEntry, costSeconds float64) {
	d := entry.flow.destination
	a := d.account
	s.poolOf(entry).inUse--
	d.inFlight--
	entry.flow.inFlight--
	if entry.inSlowPool {
		a.slowInFlight--
		costSeconds = 0
	}
	a.charge(costSeconds - entry.chargedSeconds)
}

// finishRequest ends a call and learns from it.
func (s *scheduler) finishRequest(entry *cacheEntry, health breaker.Outcome, now time.Time) {
	s.releaseSlot(entry, max(now.Sub(entry.startedAt).Seconds(), minCostSeconds))
	d := entry.flow.destination
	d.observeResult(health, entry.startedAt, now, max(s.fastPool.size, 1))
	s.enqueueDestination(d)
}

package dispatch

import (
	"math"

	"forebay/raftstate/fairshare"
)

// slotPool shares Settings.Slots among the accounts, across all channels.
//
// A request cannot be preempted, and any request may turn out to hang. The pool therefore never
// fills up with the requests of a few accounts: see freeNeededToHold.
type slotPool struct {
	size, inUse int
	// blockedShares is ordered by the number of free slots that each share waits for.
	blockedShares fairshare.Queue[*slotShare]
}

// slotClass divides an account's requests into groups that each have a share of their own. The
// endpoints that are known to be dead thus delay neither the account's fast endpoints nor its
// messages to providers.
type slotClass uint8

const (
	slotClassFastEndpoints slotClass = iota
	slotClassSlowEndpoints           // includes the endpoints that have not been tried
	slotClassProviders
	// slotClassCritical takes the critical messages for which their ordinary class has no room. It
	// has a small pool of its own. A larger share of the common pool would let accounts take slots
	// from everybody else, by sending critical messages to receivers that hang.
	slotClassCritical
	numSlotClasses
)

// The pool of slotClassCritical has 1/criticalSlotsDivisor of the slots.
const criticalSlotsDivisor = 16

// slotShare counts the slots that one account holds in one slotClass.
type slotShare struct {
	pool  *slotPool
	inUse int
	// blockedAccounts holds the account's state in each scheduler that has set the account aside
	// until the share can grow by blockedSlots.
	blockedAccounts map[*accountSchedulingState]struct{}
	blockedSlots    int
	position        fairshare.Entry[*slotShare]
}

// slotsFor returns the number of slots that the request for a cache entry takes.
func slotsFor(entry *cacheEntry) int { return 1 + entry.sizeBytes/BytesPerSlot }

// freeNeededToHold returns how much of a resource of the given size must be free for one account to
// hold the given amount. An account may hold free·(free/size)². A single account thus gets about a
// third, and 200 busy accounts together get more than four fifths.
//
// fairshare.IsWithinShare is too generous for a resource that is held for long. If accounts arrive
// one after another, it gives each half of what is left, and twelve accounts exhaust 4,096 slots.
// With this rule, they leave over a fifth.
func freeNeededToHold(amount, size int) float64 {
	return math.Cbrt(float64(amount) * float64(size) * float64(size))
}

func (p *slotPool) free() int { return p.size - p.inUse }

// freeNeeded returns how many slots must be free for the share to take n more. A share that holds
// nothing may take even the last slot, but a large request must leave most of them to others.
func (s *slotShare) freeNeeded(n int) float64 {
	if s.inUse == 0 {
		return float64(max(min(1+8*(n-1), s.pool.size), 1))
	}
	return freeNeededToHold(s.inUse+n, s.pool.size)
}

func (s *slotShare) canAcquire(n int) bool { return float64(s.pool.free()) >= s.freeNeeded(n) }

// add adds n slots, which may be negative, to the share.
func (s *slotShare) add(n int) {
	s.pool.inUse += n
	s.inUse += n
	if s.position.IsQueued() {
		s.position.SetUsage(s.freeNeeded(s.blockedSlots))
	}
}

// block makes unblockNext requeue the account a once the share can take n more slots.
func (s *slotShare) block(n int, a *accountSchedulingState) {
	if !s.position.IsQueued() {
		s.blockedAccounts, s.blockedSlots = map[*accountSchedulingState]struct{}{}, n
		s.pool.blockedShares.Push(&s.position, s, 0)
	}
	s.blockedAccounts[a] = struct{}{}
	s.blockedSlots = min(s.blockedSlots, n)
	s.position.SetUsage(s.freeNeeded(s.blockedSlots))
}

// unblockNext unblocks the share that needs the fewest free slots, and reports whether that many
// are free. It unblocks only one, because a freed slot is often enough for hundreds of shares, and
// all but one would be blocked again.
func (p *slotPool) unblockNext() bool {
	share, ok := p.blockedShares.Peek()
	if !ok || !share.canAcquire(share.blockedSlots) {
		return false
	}
	share.position.Remove()
	for a := range share.blockedAccounts {
		a.cache.scheduler.requeueAccount(a)
		a.cache.onChange()
	}
	share.blockedAccounts = nil
	return true
}

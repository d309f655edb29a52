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
	numSlotClasses
)

// slotShare counts the slots that one account holds in one slotClass.
type slotShare struct {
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

// freeNeeded returns how many slots must be free for share to take n more. A share that holds
// nothing may take even the last slot, but a large request must leave most of them to others.
func (p *slotPool) freeNeeded(share *slotShare, n int) float64 {
	if share.inUse == 0 {
		return float64(min(1+8*(n-1), p.size))
	}
	return freeNeededToHold(share.inUse+n, p.size)
}

func (p *slotPool) canAcquire(share *slotShare, n int) bool {
	return float64(p.free()) >= p.freeNeeded(share, n)
}

// add adds n slots, which may be negative, to share.
func (p *slotPool) add(share *slotShare, n int) {
	p.inUse += n
	share.inUse += n
	if share.position.IsQueued() {
		share.position.SetUsage(p.freeNeeded(share, share.blockedSlots))
	}
}

// block makes unblockNext requeue the account a once share can take n more slots.
func (p *slotPool) block(share *slotShare, n int, a *accountSchedulingState) {
	if !share.position.IsQueued() {
		share.blockedAccounts, share.blockedSlots = map[*accountSchedulingState]struct{}{}, n
		p.blockedShares.Push(&share.position, share, 0)
	}
	share.blockedAccounts[a] = struct{}{}
	share.blockedSlots = min(share.blockedSlots, n)
	share.position.SetUsage(p.freeNeeded(share, share.blockedSlots))
}

// unblockNext unblocks the share that needs the fewest free slots, and reports whether that many
// are free. It unblocks only one, because a freed slot is often enough for hundreds of shares, and
// all but one would be blocked again.
func (p *slotPool) unblockNext() bool {
	share, ok := p.blockedShares.Peek()
	if !ok || !p.canAcquire(share, share.blockedSlots) {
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

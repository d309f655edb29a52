package limiter

import (
	"sync"
	"time"
)

// idleTimeout is how long an account has no requests before this node gives back what it holds of it.
const idleTimeout = time.Minute

// accountState is what a node knows of one account that it serves.
type accountState struct {
	mu      sync.Mutex // guards all below
	account string
	limits  Limits
	periods []Period // replaced as a whole, never changed: see Client.Periods

	lease     localLease      // what the group has lent this node
	demand    demandEstimator // how much of it is used here
	waiters   waiters         // the calls that the next answer wakes
	pending   pendingRequest  // what the group is being asked
	rejection rejection       // what the group has refused in its last answer
	balance   balance         // what was left of the plan, according to that answer

	queued       bool // in the queue for the next request
	returnUnused bool // the next request gives back everything that is not in use
	evictable    bool // idle, and about to be dropped unless somebody looks it up
}

// pendingRequest is an entry's part in the request under way.
type pendingRequest struct {
	active         bool
	epoch          uint32 // that of the lease; if it has changed since, the answer is out of date
	requestedSlots int64  // how many were asked for
	// inFlight is how many were reported as in use. The group counts these, even if it grants
	// fewer.
	inFlight int64
}

// setLimitsLocked sets the limits of the account's plan, and reports whether they are new. If so, the
// lease goes back to the group, which will lend again within the new limits.
func (a *accountState) setLimitsLocked(l Limits) (changed bool) {
	if l == a.limits {
		return false
	}
	a.lease.revoke()
	a.limits = l
	a.rejection = rejection{}
	a.periods = nil
	return true
}

func (a *accountState) hasFreeSlotLocked() bool {
	return a.lease.slots.inFlight < min(a.lease.slots.limit, a.limits.Concurrent)
}

func (a *accountState) takeSlotLocked(now time.Duration) {
	s := &a.lease.slots
	s.inFlight++
	s.peak = max(s.peak, s.inFlight)
	a.demand.lastUsed = now
}

// rejectNoSlotLocked refuses a request for which there is no slot. Slots come back within a second, but
// tokens may take longer.
func (a *accountState) rejectNoSlotLocked(now time.Duration) Decision {
	decision := Decision{Reason: ReasonConcurrency, RetryAfter: time.Second}
	if a.rejection.reason != Allowed && a.lease.tokens.free == 0 {
		decision.RetryAfter = max(decision.RetryAfter, a.rejection.retryAt-now)
	}
	return decision
}

// needsExchangeLocked reports whether it is time to ask for tokens or to report those that were spent.
func (a *accountState) needsExchangeLocked() bool {
	t := &a.lease.tokens
	reportThreshold := max(1, a.limits.Rate/minReportDivisor, a.balance.grant.Remaining/reportRemainingDivisor)
	return t.free <= t.lowWatermark || t.spent >= reportThreshold
}

// buildReportLocked makes the entry's part of a request. What it gives back is not used any more.
func (a *accountState) buildReportLocked(now time.Duration) Report {
	a.lease.expireIfDue(now)
	a.demand.update(now)
	t, s := &a.lease.tokens, &a.lease.slots
	report := Report{Account: a.account, Spent: t.spent, Reserved: t.reserved, InFlight: s.inFlight}
	// A request that waits for a slot will want a token, too.
	report.Needed = a.waiters.tokens + a.waiters.slots
	t.spent = 0
	if a.returnUnused && report.Needed == 0 {
		t.dropFree()
		report.WantedSlots = min(s.limit, s.inFlight)
	} else {
		horizon := quorumLossHorizon
		if a.balance.grant.Remaining < a.limits.Rate/2 {
			horizon = electionHorizon
		}
		report.Prefetch = a.demand.prefetchTarget(horizon, a.limits)
		report.WantedSlots = s.desired(a.waiters.slots, a.limits.Concurrent)
	}
	s.limit = min(s.limit, report.WantedSlots)
	report.Held = t.free + t.reserved
	a.queued, a.returnUnused = false, false
	a.pending = pendingRequest{
		active:         true,
		epoch:          a.lease.epoch,
		requestedSlots: report.WantedSlots,
		inFlight:       report.InFlight,
	}
	return report
}

// applyGrantLocked processes the answer to what prepareLocked has made. The request was first sent at
// sent.
func (a *accountState) applyGrantLocked(g *Grant, sentAt, now time.Duration) {
	pending := a.pending
	a.pending = pendingRequest{}
	a.lease.renew(g, pending, sentAt+localLeaseDuration)
	// In another epoch the limits have changed, and the calls that wait ask again.
	if pending.epoch == a.lease.epoch {
		a.rejection.record(g, pending.requestedSlots, now)
	}
	a.balance = balance{grant: *g, receivedAt: now}
	a.waiters.wakeAll()
	a.lease.expireIfDue(now)
}

// resetSessionLocked ends the session in which the lease was given.
func (a *accountState) resetSessionLocked() {
	a.lease.reset()
	a.pending, a.rejection = pendingRequest{}, rejection{}
	a.waiters.wakeAll() // the calls ask again
}

// maintainLocked does what has to be done also without requests. It says whether to send a request to
// the group about this account, and whether to forget the account.
func (a *accountState) maintainLocked(now time.Duration) (enqueue, evict bool) {
	a.lease.expireIfDue(now)
	s := &a.lease.slots
	s.peak = max(s.inFlight, s.peak-max(1, s.peak/2)) // old peaks fade
	holdsLease := a.lease.holdsAnything()
	unused := a.lease.tokens.reserved == 0 && s.inFlight == 0 && a.waiters.isEmpty()
	if unused && now-a.demand.lastUsed >= idleTimeout {
		a.returnUnused = holdsLease
		return holdsLease, !holdsLease && !a.queued && !a.pending.active
	}
	renewalDue := a.lease.expiresAt-now < localLeaseDuration/2
	return renewalDue && (holdsLease || s.inFlight > 0), false
}

// How long a refusal is repeated without asking the group again.
const (
	rejectionCacheTime     = time.Second
	slotRejectionCacheTime = 100 * time.Millisecond
)

// rejection is what the group has refused in its last answer. The zero value means nothing.
type rejection struct {
	reason       Reason        // why there were too few tokens; Allowed if there were enough
	cachedUntil  time.Duration // when the group may be asked for tokens again
	retryAt      time.Duration // when there will be a token
	noSlotsUntil time.Duration // when the group may be asked for slots again; 0 if there were enough
}

// record notes what the group has refused in its answer to a request for so many slots.
func (r *rejection) record(g *Grant, requestedSlots int64, now time.Duration) {
	r.reason = g.Reason
	if g.Reason != Allowed {
		wait := time.Duration(g.RetryAfterMillis) * time.Millisecond
		wait += wait/500 + 5*time.Millisecond // the clocks of nodes differ
		r.retryAt = now + wait
		r.cachedUntil = now + min(wait, rejectionCacheTime)
	}
	r.noSlotsUntil = 0
	if g.Slots < requestedSlots { // the group has no more
		r.noSlotsUntil = now + slotRejectionCacheTime
	}
}

// isCached reports whether a message is still refused without asking the group again.
func (r *rejection) isCached(now time.Duration) bool {
	return r.reason != Allowed && now < r.cachedUntil
}

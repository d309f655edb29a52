package limiter

import (
	"sync"
	"time"
)

// idleAfter is how long an account has no requests before this node gives back what it holds of it.
const idleAfter = time.Minute

// entry is what a node knows of one account that it serves.
type entry struct {
	mu      sync.Mutex // guards all below
	account string
	limits  Limits
	periods []Period // replaced as a whole, never changed: see Client.Periods

	lease   lease          // what the group has lent this node
	demand  demand         // how much of it is used here
	waiting waiting        // the calls that the next answer wakes
	pending pendingRequest // what the group is being asked
	refusal refusal        // what the group has refused in its last answer
	balance balance        // what was left of the plan, according to that answer

	queued bool // in the queue for the next request
	give   bool // the next request gives back everything that is not in use
	gone   bool // idle, and about to be dropped unless somebody looks it up
}

// pendingRequest is an entry's part in the request under way.
type pendingRequest struct {
	active bool
	epoch  uint32 // that of the lease; if it has changed since, the answer is out of date
	slots  int64  // how many were asked for
	// inFlight is how many were reported as in use. The group counts these, even if it grants
	// fewer.
	inFlight int64
}

// changeLocked sets the limits of the account's plan, and reports whether they are new. If so, the
// lease goes back to the group, which will lend again within the new limits.
func (e *entry) changeLocked(l Limits) (changed bool) {
	if l == e.limits {
		return false
	}
	e.lease.revoke()
	e.limits = l
	e.refusal = refusal{}
	e.periods = nil
	return true
}

func (e *entry) roomLocked() bool {
	return e.lease.slots.inFlight < min(e.lease.slots.limit, e.limits.Concurrent)
}

func (e *entry) enterLocked(now time.Duration) {
	s := &e.lease.slots
	s.inFlight++
	s.peak = max(s.peak, s.inFlight)
	e.demand.used = now
}

// fullLocked refuses a request for which there is no slot. Slots come back within a second, but
// tokens may take longer.
func (e *entry) fullLocked(now time.Duration) Verdict {
	v := Verdict{Reason: Concurrent, Retry: time.Second}
	if e.refusal.reason != Allowed && e.lease.tokens.free == 0 {
		v.Retry = max(v.Retry, e.refusal.retryAt-now)
	}
	return v
}

// lowLocked reports whether it is time to ask for tokens or to report those that were spent.
func (e *entry) lowLocked() bool {
	t := &e.lease.tokens
	worthReporting := max(1, e.limits.Rate/leastReport, e.balance.grant.Remaining/reportParts)
	return t.free <= t.low || t.spent >= worthReporting
}

// prepareLocked makes the entry's part of a request. What it gives back is not used any more.
func (e *entry) prepareLocked(now time.Duration) Entry {
	e.lease.expire(now)
	e.demand.measure(now)
	t, s := &e.lease.tokens, &e.lease.slots
	out := Entry{Account: e.account, Spent: t.spent, Busy: t.busy, InFlight: s.inFlight}
	// A request that waits for a slot will want a token, too.
	out.Want = e.waiting.tokens + e.waiting.slots
	t.spent = 0
	if e.give && out.Want == 0 {
		t.drop()
		out.Slots = min(s.limit, s.inFlight)
	} else {
		cover := aloneCover
		if e.balance.grant.Remaining < e.limits.Rate/2 {
			cover = electCover
		}
		out.Ahead = e.demand.stock(cover, e.limits)
		out.Slots = s.need(e.waiting.slots, e.limits.Concurrent)
	}
	s.limit = min(s.limit, out.Slots)
	out.Held = t.free + t.busy
	e.queued, e.give = false, false
	e.pending = pendingRequest{
		active:   true,
		epoch:    e.lease.epoch,
		slots:    out.Slots,
		inFlight: out.InFlight,
	}
	return out
}

// acceptLocked processes the answer to what prepareLocked has made. The request was first sent at
// sent.
func (e *entry) acceptLocked(g *Grant, sent, now time.Duration) {
	asked := e.pending
	e.pending = pendingRequest{}
	e.lease.renew(g, asked, sent+nodeLease)
	// In another epoch the limits have changed, and the calls that wait ask again.
	if asked.epoch == e.lease.epoch {
		e.refusal.refuse(g, asked.slots, now)
	}
	e.balance = balance{grant: *g, at: now}
	e.waiting.wake()
	e.lease.expire(now)
}

// loseLocked ends the session in which the lease was given.
func (e *entry) loseLocked() {
	e.lease.lose()
	e.pending, e.refusal = pendingRequest{}, refusal{}
	e.waiting.wake() // the calls ask again
}

// lookLocked does what has to be done also without requests. It says whether to send a request to
// the group about this account, and whether to forget the account.
func (e *entry) lookLocked(now time.Duration) (exchange, forget bool) {
	e.lease.expire(now)
	s := &e.lease.slots
	s.peak = max(s.inFlight, s.peak-max(1, s.peak/2)) // old peaks fade
	holds := e.lease.holds()
	unused := e.lease.tokens.busy == 0 && s.inFlight == 0 && e.waiting.none()
	if unused && now-e.demand.used >= idleAfter {
		e.give = holds
		return holds, !holds && !e.queued && !e.pending.active
	}
	halfOver := e.lease.until-now < nodeLease/2
	return halfOver && (holds || s.inFlight > 0), false
}

// How long a refusal is repeated without asking the group again.
const (
	refusalTime = time.Second
	slotRefusal = 100 * time.Millisecond
)

// refusal is what the group has refused in its last answer. The zero value means nothing.
type refusal struct {
	reason  Reason        // why there were too few tokens; Allowed if there were enough
	until   time.Duration // when the group may be asked for tokens again
	retryAt time.Duration // when there will be a token
	noSlots time.Duration // when the group may be asked for slots again; 0 if there were enough
}

// refuse notes what the group has refused in its answer to a request for so many slots.
func (r *refusal) refuse(g *Grant, slots int64, now time.Duration) {
	r.reason = g.Reason
	if g.Reason != Allowed {
		wait := time.Duration(g.Wait) * time.Millisecond
		wait += wait/500 + 5*time.Millisecond // the clocks of nodes differ
		r.retryAt = now + wait
		r.until = now + min(wait, refusalTime)
	}
	r.noSlots = 0
	if g.Slots < slots { // the group has no more
		r.noSlots = now + slotRefusal
	}
}

// stands reports whether a message is still refused without asking the group again.
func (r *refusal) stands(now time.Duration) bool { return r.reason != Allowed && now < r.until }

package dispatch

import (
	"time"

	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/wal/message"
)

// cacheEntry is a delivery in memory.
type cacheEntry struct {
	*sink.Delivery
	flow     *flow // nil if the item only keeps the delivery from being read: see reserveEntryLocked
	size     int
	phase    entryPhase
	cachedAt time.Time // when it came into memory
	// skippedOffer is how the store has announced the delivery while it could not be taken into
	// memory anew, because this item was in the way. Its flow is read when the item has gone.
	skippedOffer *sink.Delivery

	// These are about its call.
	startedAt      time.Time
	inSlowPool     bool             // it has a slow place, and not a quick one
	chargedSeconds float64          // seconds that it has been charged so far
	breakerPermit  *breaker.Request // to its service, which its gate has let through
	deferral       time.Duration    // if not 0, its recipient is rate limited: it waits this long instead
	fallback       string           // the channel that takes over for its own; empty means that none does

	// These say what has happened meanwhile. They count when the outcome is recorded.
	pendingRevisions []revisionFunc // that were made of the messages that waited
	deletedFromStore bool           // the store has deleted the delivery
}

// A revision returns the change of a waiting delivery, or false if that stays as it is.
type revisionFunc func(*sink.Delivery) (sink.Change, bool)

// isInFlight reports whether an attempt has begun whose outcome is not recorded yet.
func (e *cacheEntry) isInFlight() bool { return e.phase == phaseSending || e.phase == phaseRecording }

// applyNextRevision returns what the next revision makes of a delivery that waits again after its outcome, or
// false if there is nothing left to do.
func (e *cacheEntry) applyNextRevision(outcome sink.Change) (sink.Change, bool) {
	for len(e.pendingRevisions) > 0 && outcome.State.Status == message.Queued {
		revise := e.pendingRevisions[0]
		e.pendingRevisions = e.pendingRevisions[1:]
		if c, applies := revise(applyChange(outcome)); applies {
			return c, true
		}
	}
	return sink.Change{}, false
}

// entryPhase says how far a delivery in memory has got.
type entryPhase uint8

const (
	phaseWaiting   entryPhase = iota
	phaseSending              // it was picked: too late to cancel
	phaseRecording            // its attempt is over, and the outcome is not recorded yet
	phaseReserved             // it is being canceled or changed, and no attempt begins
)

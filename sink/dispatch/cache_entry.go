package dispatch

import (
	"time"

	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/wal/message"
)

// cacheEntry is a cached delivery and the state of its current attempt.
type cacheEntry struct {
	*sink.Delivery
	flow     *flow // nil for a placeholder that only blocks caching: see reserveEntryLocked
	size     int   // estimated, in bytes
	phase    entryPhase
	cachedAt time.Time
	// skippedOffer is a newer copy of the delivery that arrived from the store while this entry was
	// being sent or changed, and so could not be cached. If it is set, the delivery is fetched from
	// the store again when this entry is released.
	skippedOffer *sink.Delivery

	// These fields describe the current request.
	startedAt      time.Time
	inSlowPool     bool             // the request holds one of the slots for slow destinations
	chargedSeconds float64          // request time charged to the account so far
	breakerPermit  *breaker.Request // from the service's circuit breaker
	deferral       time.Duration    // if not 0, the recipient is rate limited: defer by this long
	fallback       string           // the channel to hand the message over to; empty for none

	// These fields record events during the attempt, and take effect when its outcome is recorded.
	pendingRevisions []revisionFunc // changes, such as CancelAll, to apply after the attempt
	deletedFromStore bool           // the store has deleted the delivery
}

// revisionFunc returns the change to apply to a pending delivery, or false to leave it unchanged.
type revisionFunc func(*sink.Delivery) (sink.Change, bool)

// isInFlight reports whether an attempt has started and its outcome is not recorded yet.
func (e *cacheEntry) isInFlight() bool {
	return e.phase == phaseSending || e.phase == phaseRecording
}

// applyNextRevision returns the next postponed change, such as a cancellation, for a delivery whose
// attempt ended with outcome. It discards the pending revisions that do not apply. It returns false
// if none applies or the message is no longer queued.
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

// entryPhase is the lifecycle stage of a cacheEntry.
type entryPhase uint8

const (
	phaseWaiting   entryPhase = iota
	phaseSending              // picked by the scheduler; too late to cancel
	phaseRecording            // the attempt has finished, but its outcome is not recorded yet
	phaseReserved             // being canceled or changed; no attempt may start
)

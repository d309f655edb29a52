package dispatch

import (
	"time"

	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/wal/message"
)

// item is a delivery in memory.
type item struct {
	*sink.Delivery
	flow  *flow // nil if the item only keeps the delivery from being read: see reserveLocked
	size  int
	phase phase
	since time.Time // when it came into memory
	// passedOver is how the store has announced the delivery while it could not be taken into
	// memory anew, because this item was in the way. Its flow is read when the item has gone.
	passedOver *sink.Delivery

	// These are about its call.
	began    time.Time
	slow     bool             // it has a slow place, and not a quick one
	charged  float64          // seconds that it has been charged so far
	call     *breaker.Request // to its service, which its gate has let through
	deferral time.Duration    // if not 0, its recipient is rate limited: it waits this long instead
	fallback string           // the channel that takes over for its own; empty means that none does

	// These say what has happened meanwhile. They count when the outcome is recorded.
	revisions []revision // that were made of the messages that waited
	forgotten bool       // the store has deleted the delivery
}

// A revision returns the change of a waiting delivery, or false if that stays as it is.
type revision func(*sink.Delivery) (sink.Change, bool)

// underWay reports whether an attempt has begun whose outcome is not recorded yet.
func (i *item) underWay() bool { return i.phase == sending || i.phase == ending }

// revised returns what the next revision makes of a delivery that waits again after its outcome, or
// false if there is nothing left to do.
func (i *item) revised(outcome sink.Change) (sink.Change, bool) {
	for len(i.revisions) > 0 && outcome.State.Status == message.Queued {
		next := i.revisions[0]
		i.revisions = i.revisions[1:]
		if c, changes := next(changed(outcome)); changes {
			return c, true
		}
	}
	return sink.Change{}, false
}

// phase says how far a delivery in memory has got.
type phase uint8

const (
	waiting  phase = iota
	sending        // it was picked: too late to cancel
	ending         // its attempt is over, and the outcome is not recorded yet
	reserved       // it is being canceled or changed, and no attempt begins
)

package sink

import (
	"time"

	"forebay/wal/message"
)

// Effects is what follows from a transaction on messages. The store writes Deliveries, Listed and
// Usage in the same transaction, and announces the rest when that is durable.
type Effects struct {
	Hooks              *Hooks
	Deliveries         []*Delivery           // new ones
	HasReplayedInserts bool                  // some were inserted earlier, by a transaction whose answer was lost: these were not offered
	Suppressions       []message.Suppression // changes of suppression lists
	UsageDeltas        map[UsageKey]int64    // how many more of each kind; negative for a status left
	statusChanged      []message.Record
	finalized          []message.Record
}

// UsageKey is a kind of messages that are counted together. Only what clients have submitted counts,
// without test messages.
type UsageKey struct {
	Account string
	Day     time.Time // of acceptance, in UTC
	Channel message.Channel
	Status  message.Status
}

func UsageKeyOf(r *message.Record, s message.Status) UsageKey {
	return UsageKey{r.Account, r.ID.Time().Truncate(24 * time.Hour), r.Channel, s}
}

// RecordChange notes that r has a new state, and returns the messages that follow (Hooks.Derived). before
// is the state that it had.
func (e *Effects) RecordChange(r *message.Record, before *message.State, node uint16) []message.Record {
	if StatusChanged(before, &r.State) {
		e.statusChanged = append(e.statusChanged, *r)
		if suppression := r.ImpliedSuppression(); suppression.Reason != "" {
			e.Suppressions = append(e.Suppressions, suppression)
		}
	}
	if r.Status != before.Status && !r.Test && !r.IsDerived() {
		if e.UsageDeltas == nil {
			e.UsageDeltas = map[UsageKey]int64{}
		}
		e.UsageDeltas[UsageKeyOf(r, r.Status)]++
		if before.Status != message.Accepted { // which is not counted
			e.UsageDeltas[UsageKeyOf(r, before.Status)]--
		}
	}
	old := message.Record{Message: message.Message{Channel: r.Channel, Test: r.Test}, State: *before}
	if !old.IsFinal() && r.IsFinal() {
		e.finalized = append(e.finalized, *r)
	}
	return e.Hooks.DerivedRecords(r, before, node)
}

// AddDelivery adds a delivery of r to a queue.
func (e *Effects) AddDelivery(r *message.Record, queue QueueID) {
	d := &Delivery{Record: *r, Queue: queue}
	if remaining, expires := r.RemainingTTL(); expires {
		d.ExpiresAt = time.Now().Add(remaining)
	}
	e.Deliveries = append(e.Deliveries, d)
}

// Publish calls the hooks when everything is durable. offer is what Hooks.Offer has returned, or
// nil.
func (e *Effects) Publish(offer func([]*Delivery)) {
	h := e.Hooks
	if h.OnStatusChange != nil && len(e.statusChanged) > 0 {
		h.OnStatusChange(e.statusChanged)
	}
	for i := range e.finalized {
		if h.OnFinal != nil {
			h.OnFinal(&e.finalized[i])
		}
	}
	var ready []*Delivery
	nextDue := time.Duration(-1)
	for _, d := range e.Deliveries {
		if delay := d.Record.RemainingDelay(); delay == 0 {
			ready = append(ready, d)
		} else if nextDue < 0 || delay < nextDue {
			nextDue = delay
		}
	}
	if offer != nil {
		offer(ready)
	}
	if e.HasReplayedInserts {
		nextDue = 0
	}
	if h.OnDue != nil && nextDue >= 0 {
		h.OnDue(nextDue)
	}
}

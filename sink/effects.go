package sink

import (
	"time"

	"forebay/wal/message"
)

// Effects collects the side effects of a transaction that changes messages. The store writes
// Deliveries, Suppressions and UsageDeltas in that same transaction, and calls Publish once the
// transaction is durable.
type Effects struct {
	Hooks      *Hooks
	Deliveries []*Delivery // newly created deliveries
	// HasReplayedInserts means that some records had already been inserted by a transaction whose
	// commit response was lost. Their deliveries were never offered to the dispatcher.
	HasReplayedInserts bool
	Suppressions       []message.Suppression // changes to suppression lists
	// Change of each usage counter; negative for a message's previous status.
	UsageDeltas   map[UsageKey]int64
	statusChanged []message.Record
	finalized     []message.Record
}

// UsageKey identifies a usage counter. Only messages submitted by clients are counted, excluding
// test messages.
type UsageKey struct {
	Account string
	Day     time.Time // the day on which the message was accepted, in UTC
	Channel message.Channel
	Status  message.Status
}

// UsageKeyOf returns the key of the usage counter that counts r while r has status s.
func UsageKeyOf(r *message.Record, s message.Status) UsageKey {
	return UsageKey{r.Account, r.ID.Time().Truncate(24 * time.Hour), r.Channel, s}
}

// RecordChange collects the effects of r's change from the state before to its current state. It
// returns the messages derived from the change (see Hooks.DerivedRecords).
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
		if before.Status != message.Accepted { // the status accepted has no usage counter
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

// Publish calls the hooks. The store calls it once the transaction is durable. offer is the
// function returned by Hooks.BeginOffer, or nil.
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

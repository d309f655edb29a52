package sink

import (
	"cmp"
	"fmt"
	"time"

	"forebay/wal/compat"
	"forebay/wal/message"
)

// SideEffects collects the side effects of a transaction that changes messages. The store writes
// Deliveries, Suppressions and UsageDeltas in that same transaction, calls
// AddWaitsForFirstMessages before it commits, and calls CallHooks once the transaction is durable.
type SideEffects struct {
	Format *compat.Tracker
	// Err is set if a change uses a field that may not be written yet. The store must not commit.
	Err error

	Hooks      *StoreHooks
	Deliveries []*Delivery // newly created deliveries
	// HasAlreadyInsertedRecords means that an earlier transaction had already inserted some of the
	// records, but the response to its commit was lost. The dispatcher was therefore never notified
	// of those records' deliveries, and must search the store for the deliveries.
	HasAlreadyInsertedRecords bool
	Suppressions              []message.Suppression // changes to suppression lists
	// The store must apply FallbackChanges. If that advances a delivery, the store adds the node
	// that owns the delivery to OwnersToWake.
	FallbackChanges []FallbackChange
	OwnersToWake    []uint16
	// UsageDeltas holds the amount to add to each usage counter. A status change adds 1 to the
	// counter of the new status and subtracts 1 from the counter of the old one.
	UsageDeltas          map[UsageKey]int64
	statusChangedRecords []*message.Record
	finalizedRecords     []*message.Record
	outcomeChanges       []OutcomeChange
	criticalFallbacks    []int // indexes of outcomeChanges; see AddWaitsForFirstMessages
	arrivalChanges       []ArrivalChange
}

// OutcomeChange describes a message that has got an outcome, or whose outcome has been revised. For
// example, a bounce turns a success into a failure. Test messages, archive messages, events (as
// opposed to their deliveries), duplicates and canceled messages have no outcome.
type OutcomeChange struct {
	Record        *message.Record
	Before, After DeliveryOutcome
}

// DeliveryOutcome says that a message's provider or receiver has accepted it, or that the message
// has failed. The zero value means that neither is the case.
type DeliveryOutcome struct {
	Status message.Status
	At     time.Time
	// Duration is the time from the message's acceptance, or from its send_at, until it was sent.
	// For a critical fallback message, see SideEffects.AddWaitsForFirstMessages.
	Duration time.Duration
}

// deliveryOutcomeOf returns the outcome that r has in the state s.
func deliveryOutcomeOf(r *message.Record, s *message.State) DeliveryOutcome {
	switch s.Status {
	case message.Sent, message.Delivered, message.Read:
		sentAt := cmp.Or(s.SentAt, time.Now())
		return DeliveryOutcome{Status: s.Status, At: sentAt, Duration: timeSinceDue(r, sentAt)}
	}
	if s.Status.IsFailure() {
		return DeliveryOutcome{Status: s.Status, At: cmp.Or(s.FailedAt, time.Now())}
	}
	return DeliveryOutcome{}
}

func timeSinceDue(r *message.Record, t time.Time) time.Duration {
	return min(t.Sub(r.AcceptedAt()), t.Sub(r.DueAt()))
}

func (e *SideEffects) collectOutcomeChange(r *message.Record, previous *message.State) {
	if r.Test || r.Channel == message.ChannelArchive {
		return
	}
	before, after := deliveryOutcomeOf(r, previous), deliveryOutcomeOf(r, &r.State)
	if before.Status == after.Status || (before.Status.IsSuccessful() && after.Status.IsSuccessful()) {
		return
	}
	if !r.Status.IsSuccessful() {
		after.At = time.Now() // FailedAt may come from a report, and so from another clock
	}
	if r.IsFallback && r.Priority == message.Critical {
		e.criticalFallbacks = append(e.criticalFallbacks, len(e.outcomeChanges))
	}
	e.outcomeChanges = append(e.outcomeChanges, OutcomeChange{r, before, after})
}

// UsageKey identifies a usage counter. The counters cover only the messages that clients submit.
// Test messages are not counted.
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

// CollectFromChange collects the side effects of a change to r. The parameter previousState is the
// state that r had before the change. CollectFromChange returns the new messages that the change
// creates, such as callbacks (see StoreHooks.BuildCallbacksAndDeliveries).
//
// The hooks receive r itself, so the caller must not modify r before it has called CallHooks.
func (e *SideEffects) CollectFromChange(r *message.Record, previousState *message.State, node uint16) []message.Record {
	e.collectUsage(r, previousState)
	if staysUnusedFallback(r, previousState) {
		return nil
	}

	if StatusChanged(previousState, &r.State) {
		e.statusChangedRecords = append(e.statusChangedRecords, r)
		if suppression := r.SuppressionForFailure(); suppression.Reason != "" {
			e.Suppressions = append(e.Suppressions, suppression)
		}
		e.collectProviderOptOut(r)
	}
	e.Suppressions = append(e.Suppressions, r.SuppressionsForRejectedRecipients(previousState)...)

	oldRecord := message.Record{Message: message.Message{Channel: r.Channel, Test: r.Test}, State: *previousState}
	if !oldRecord.IsFinal() && r.IsFinal() {
		e.finalizedRecords = append(e.finalizedRecords, r)
	}
	e.collectOutcomeChange(r, previousState)
	e.collectArrivalChange(r, previousState)

	derived := e.Hooks.BuildCallbacksAndDeliveries(r, previousState, node)
	if r.HasFallback {
		derived = append(derived, e.collectFallback(r, previousState)...)
	}

	e.checkFields(r, r, previousState)
	for i := range derived {
		e.checkFields(&derived[i], r, previousState)
	}
	return derived
}

func (e *SideEffects) collectProviderOptOut(r *message.Record) {
	hasFailed := r.Status == message.Failed || r.Status == message.Undelivered
	if !hasFailed || !r.Error.IsOptOut() || e.Hooks.Router == nil {
		return
	}
	entry := e.Hooks.Router.ProviderOptOut(r)
	if entry.Reason != "" && (entry.Scope != message.ScopeAll || e.Format.Current() >= compat.V5) {
		e.Suppressions = append(e.Suppressions, entry)
	}
}

func (e *SideEffects) collectUsage(r *message.Record, previousState *message.State) {
	mayChangeUsage := r.Status != previousState.Status || len(r.RecipientStates) > 0
	if mayChangeUsage && !r.Test && !r.IsAutoGenerated() {
		e.addUsage(r, &r.State, 1)
		// Decrement the usage count for the message's previous status. Messages with the status
		// "accepted" are not counted, so there is nothing to decrement for them.
		if previousState.Status != message.Accepted {
			e.addUsage(r, previousState, -1)
		}
	}
}

// addUsage adds delta to the counter of each of r's recipients, given that r has the state s.
func (e *SideEffects) addUsage(r *message.Record, s *message.State, delta int64) {
	if e.UsageDeltas == nil {
		e.UsageDeltas = map[UsageKey]int64{}
	}
	if len(s.RecipientStates) == 0 {
		e.UsageDeltas[UsageKeyOf(r, s.Status)] += delta
	}
	for i := range s.RecipientStates {
		e.UsageDeltas[UsageKeyOf(r, s.RecipientStatus(i))] += delta
	}
}

// checkFields checks a record that is written because of a change to r. If r's message or previous
// state already needs that record's format version, the upgrade has been finalized, although this
// node may not have learned of that yet.
func (e *SideEffects) checkFields(written, r *message.Record, previous *message.State) {
	err := e.Format.CheckFields(written)
	if err == nil {
		return
	}
	if compat.VersionOf(written) > max(compat.VersionOf(&r.Message), compat.VersionOf(*previous)) {
		e.Err = fmt.Errorf("write message %s: %w", r.ID, err)
	}
}

// AddDelivery adds a delivery of r to a queue.
func (e *SideEffects) AddDelivery(r *message.Record, queue QueueID) {
	d := &Delivery{Record: *r, Queue: queue}
	if remaining, expires := r.RemainingTTL(); expires {
		d.ExpiresAt = time.Now().Add(remaining)
	}
	e.Deliveries = append(e.Deliveries, d)
}

// CallHooks calls e.Hooks to report the changes that a transaction made. The store calls CallHooks
// once the transaction is durable.
//
// finishHandoff is the func that DeliveryListener.BeginDeliveryHandoff returned, and may be nil.
// CallHooks uses it to give the dispatcher the new deliveries that can be sent immediately.
func (e *SideEffects) CallHooks(finishHandoff func([]*Delivery)) {
	h := e.Hooks.Listener
	if h == nil {
		return
	}

	if len(e.statusChangedRecords) > 0 {
		h.OnStatusChange(e.statusChangedRecords)
	}
	for _, r := range e.finalizedRecords {
		h.OnMessageFinal(r)
	}
	if len(e.outcomeChanges) > 0 {
		h.OnDeliveryOutcomes(e.outcomeChanges)
	}
	if len(e.arrivalChanges) > 0 {
		h.OnArrivalChanges(e.arrivalChanges)
	}
	for _, node := range e.OwnersToWake {
		h.WakeQueueOwner(node)
	}

	ready := make([]*Delivery, 0, len(e.Deliveries))
	nextDue := time.Duration(-1)
	for _, d := range e.Deliveries {
		if delay := d.Record.RemainingDelay(); delay == 0 {
			ready = append(ready, d)
		} else if nextDue < 0 || delay < nextDue {
			nextDue = delay
		}
	}
	if finishHandoff != nil {
		finishHandoff(ready)
	}

	if e.HasAlreadyInsertedRecords {
		h.RequestRescan()
	} else if nextDue >= 0 {
		h.OnDeliveriesDue(nextDue)
	}
}

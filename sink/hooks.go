package sink

import (
	"time"

	"forebay/wal/message"
)

// Hooks are the functions that a store calls when it changes messages. Any hook may be nil. Hooks
// must return quickly.
type Hooks struct {
	// NewCallback returns the callback message (account, destination and payload) that reports r's
	// status, or nil if no callback is requested. It runs inside the transaction that changes the
	// status, possibly more than once, and must not call the store. The On… hooks run only after
	// the change is durable.
	NewCallback func(r *message.Record) *message.Record
	// Destination computes a message's Record.Destination. The store needs this hook because it
	// keeps the destination only until the message is sent.
	Destination func(*message.Message) string
	// BeginOffer lets the store hand new deliveries directly to the dispatcher ("offer" them),
	// which saves a read. The store calls it before the deliveries become visible in a queue that
	// this process owns. It must then call the returned function exactly once: with the ready
	// deliveries once they are durable, or with none.
	//
	// Between the two calls the dispatcher may already find, send and record those deliveries,
	// because the database's commit response can be delayed.
	BeginOffer func() func([]*Delivery)
	// OnDue notifies the dispatcher that a newly inserted delivery becomes due after delay; the
	// last Queue.PromoteDue call could not have reported that. A delay of 0 asks the dispatcher to
	// check the store again, either because Queue.Ownership has changed or because a lost commit
	// response may have kept deliveries from reaching it through BeginOffer.
	OnDue func(delay time.Duration)
	// OnStatusChange receives the records whose status has changed. It must not retain the slice.
	OnStatusChange func([]message.Record)
	// OnFinal is called once for each message when it becomes final: it has a final status, or no
	// further delivery report is expected.
	OnFinal func(*message.Record)
}

// DerivedRecords returns the new messages that a change to r creates. before is r's previous state.
// For a newly stored event, the result is one delivery per endpoint. For any other message, it is
// the status callbacks, whose IDs carry the given node ID. The caller stores them in the
// transaction that makes the change.
//
// If a message skips the status "sent", it gets a callback for that status too. No callbacks are
// created for derived messages, for the start of an attempt, or for an attempt that will be
// retried.
func (h *Hooks) DerivedRecords(
	r *message.Record, before *message.State, node uint16,
) (derived []message.Record) {
	if r.IsEvent() && r.Status == message.Stored {
		return h.eventDeliveries(r)
	}
	isAttemptTransition := r.Status == message.Sending || before.Status == message.Sending && r.Status.IsPending()
	if h.NewCallback == nil || r.IsDerived() || isAttemptTransition || !StatusChanged(before, &r.State) {
		return nil
	}
	addCallback := func(r *message.Record) {
		callback := h.NewCallback(r)
		if callback == nil {
			return
		}
		now := time.Now().UTC().Truncate(time.Millisecond)
		callback.ID, callback.Seq, callback.IsCallback = message.RandomID(now, node, callback.Priority), 0, true
		callback.State = message.State{Status: message.Queued, StoredAt: now}
		derived = append(derived, *callback)
	}
	if sent, ok := snapshotAsSent(r); ok && before.Status.IsPending() {
		addCallback(&sent)
	}
	addCallback(r)
	return derived
}

// eventDeliveries fans an event out into one message per endpoint, each in its initial state.
func (h *Hooks) eventDeliveries(event *message.Record) []message.Record {
	deliveries := event.Fanout()
	for i := range deliveries {
		d := &deliveries[i]
		d.Destination = h.Destination(&d.Message)
		d.State = InitialState(d, event.StoredAt)
	}
	return deliveries
}

// minRedeliveryDelay is the minimum wait before a message is sent again after its provider accepted
// it and later reported a retryable failure.
const minRedeliveryDelay = 10 * time.Millisecond

// PrepareRedelivery prepares a message for another attempt after its provider accepted it and later
// reported a retryable failure. It sets Destination, SendAt and TTL so that the new delivery is due
// at NextAttemptAt and keeps the original expiry time.
func (h *Hooks) PrepareRedelivery(r message.Record) message.Record {
	r.Destination, r.Age = h.Destination(&r.Message), time.Since(r.AcceptedAt())
	remaining, expires := r.RemainingTTL()
	if r.SendAt = r.NextAttemptAt; time.Until(r.SendAt) < minRedeliveryDelay {
		r.SendAt = time.Now().Add(minRedeliveryDelay)
	}
	if expires {
		r.TTL = max(remaining-r.RemainingDelay(), time.Millisecond)
	}
	return r
}

// StatusChanged reports whether the status differs between before and after, or whether the message
// became final with an unchanged status because no delivery report is expected any more.
func StatusChanged(before, after *message.State) bool {
	return before.Status != after.Status || !before.IsFinal() && after.IsFinal()
}

// snapshotAsSent returns a copy of r as it was while its status was message.Sent. ok is false
// unless r has progressed beyond that status.
func snapshotAsSent(r *message.Record) (sent message.Record, ok bool) {
	if !message.Sent.CanReach(r.Status) {
		return sent, false
	}
	sent = *r
	sent.Status, sent.Error = message.Sent, nil
	sent.DeliveredAt, sent.ReadAt, sent.FailedAt = time.Time{}, time.Time{}, time.Time{}
	return sent, true
}

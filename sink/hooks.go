package sink

import (
	"time"

	"forebay/wal/message"
)

// Hooks are the functions that a store calls when it changes messages. Each may be nil, and must be
// quick.
type Hooks struct {
	// NewCallback returns the callback that tells the record's status, with its account, destination
	// and payload, or nil if nobody wants one. It is called within the transaction that changes the
	// status, possibly more than once, and must not call the store. All other hooks are called when
	// the change is durable.
	NewCallback func(r *message.Record) *message.Record
	// Destination returns the destination of a message (message.Record). The store has it only
	// until the message is sent.
	Destination func(*message.Message) string
	// BeginOffer is called before new deliveries can be found in a queue of this process. The function
	// that it returns must be called once: with those that are ready, when they are durable, or
	// with none. In between, the deliveries may already be found, sent and recorded, because the
	// answer of a database may be late.
	BeginOffer func() func([]*Delivery)
	// OnDue has the dispatcher look again after the given time, when an inserted delivery will be
	// due. The last Wake could not know that. With 0, Owned has changed, or there may be deliveries
	// that were not offered because an answer was lost.
	OnDue func(delay time.Duration)
	// OnStatusChange gets the records whose status has changed. It must not keep the slice.
	OnStatusChange func([]message.Record)
	// OnFinal gets each message once when it is at its end: its status is final, or no report is
	// waited for any more.
	OnFinal func(*message.Record)
}

// DerivedRecords returns the messages that follow from a change of r, whose state was before: the
// deliveries of an event that is stored, or else callbacks, which have ids of the given node. They
// are ready to be stored in the transaction that makes the change.
//
// A message that has skipped the status sent has a callback for that, too. Callbacks and deliveries
// have no callbacks, and neither has an attempt that begins, or that will be repeated.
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

func (h *Hooks) eventDeliveries(event *message.Record) []message.Record {
	deliveries := event.Fanout()
	for i := range deliveries {
		d := &deliveries[i]
		d.Destination = h.Destination(&d.Message)
		d.State = InitialState(d, event.StoredAt)
	}
	return deliveries
}

const minRedeliveryDelay = 10 * time.Millisecond // the shortest wait of a message that was given back

// PrepareRedelivery returns a message that its provider has given back, with a new delivery that is due at
// NextAttemptAt.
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

// StatusChanged reports whether a message has another status, or has come to its end with the same one,
// because no report will follow.
func StatusChanged(before, after *message.State) bool {
	return before.Status != after.Status || !before.IsFinal() && after.IsFinal()
}

// snapshotAsSent returns a message as it was when it was sent. It returns false if the message has got
// no further than that.
func snapshotAsSent(r *message.Record) (sent message.Record, ok bool) {
	if !message.Sent.CanReach(r.Status) {
		return sent, false
	}
	sent = *r
	sent.Status, sent.Error = message.Sent, nil
	sent.DeliveredAt, sent.ReadAt, sent.FailedAt = time.Time{}, time.Time{}, time.Time{}
	return sent, true
}

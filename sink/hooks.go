package sink

import (
	"time"

	"forebay/wal/message"
)

// Hooks are the functions that a store calls when it changes messages. Each may be nil, and must be
// quick.
type Hooks struct {
	// Callback returns the callback that tells the record's status, with its account, destination
	// and payload, or nil if nobody wants one. It is called within the transaction that changes the
	// status, possibly more than once, and must not call the store. All other hooks are called when
	// the change is durable.
	Callback func(r *message.Record) *message.Record
	// Destination returns the destination of a message (message.Record). The store has it only
	// until the message is sent.
	Destination func(*message.Message) string
	// Offer is called before new deliveries can be found in a queue of this process. The function
	// that it returns must be called once: with those that are ready, when they are durable, or
	// with none. In between, the deliveries may already be found, sent and recorded, because the
	// answer of a database may be late.
	Offer func() func([]*Delivery)
	// Due has the dispatcher look again after the given time, when an inserted delivery will be
	// due. The last Wake could not know that. With 0, Owned has changed, or there may be deliveries
	// that were not offered because an answer was lost.
	Due func(in time.Duration)
	// Changed gets the records whose status has changed. It must not keep the slice.
	Changed func([]message.Record)
	// Ended gets each message once when it is at its end: its status is final, or no report is
	// waited for any more.
	Ended func(*message.Record)
}

// Derived returns the messages that follow from a change of r, whose state was before: the
// deliveries of an event that is stored, or else callbacks, which have ids of the given node. They
// are ready to be stored in the transaction that makes the change.
//
// A message that has skipped the status sent has a callback for that, too. Callbacks and deliveries
// have no callbacks, and neither has an attempt that begins, or that will be repeated.
func (h *Hooks) Derived(
	r *message.Record, before *message.State, node uint16,
) (all []message.Record) {
	if r.IsEvent() && r.Status == message.Stored {
		return h.deliveries(r)
	}
	attempt := r.Status == message.Sending || before.Status == message.Sending && r.Status.IsPending()
	if h.Callback == nil || r.IsDerived() || attempt || !Changed(before, &r.State) {
		return nil
	}
	add := func(r *message.Record) {
		c := h.Callback(r)
		if c == nil {
			return
		}
		now := time.Now().UTC().Truncate(time.Millisecond)
		c.ID, c.Seq, c.IsCallback = message.RandomID(now, node, c.Priority), 0, true
		c.State = message.State{Status: message.Queued, StoredAt: now}
		all = append(all, *c)
	}
	if sent, ok := sentBefore(r); ok && before.Status.IsPending() {
		add(&sent)
	}
	add(r)
	return all
}

func (h *Hooks) deliveries(event *message.Record) []message.Record {
	all := event.Fanout()
	for i := range all {
		d := &all[i]
		d.Destination = h.Destination(&d.Message)
		d.State = Inserted(d, event.StoredAt)
	}
	return all
}

const backAtOnce = 10 * time.Millisecond // the shortest wait of a message that was given back

// Again returns a message that its provider has given back, with a new delivery that is due at
// NextAttemptAt.
func (h *Hooks) Again(r message.Record) message.Record {
	r.Destination, r.Age = h.Destination(&r.Message), time.Since(r.AcceptedAt())
	left, ends := r.RemainingTTL()
	if r.SendAt = r.NextAttemptAt; time.Until(r.SendAt) < backAtOnce {
		r.SendAt = time.Now().Add(backAtOnce)
	}
	if ends {
		r.TTL = max(left-r.RemainingDelay(), time.Millisecond)
	}
	return r
}

// Changed reports whether a message has another status, or has come to its end with the same one,
// because no report will follow.
func Changed(before, now *message.State) bool {
	return before.Status != now.Status || !before.IsFinal() && now.IsFinal()
}

// sentBefore returns a message as it was when it was sent. It returns false if the message has got
// no further than that.
func sentBefore(r *message.Record) (sent message.Record, ok bool) {
	if !message.Sent.CanReach(r.Status) {
		return sent, false
	}
	sent = *r
	sent.Status, sent.Error = message.Sent, nil
	sent.DeliveredAt, sent.ReadAt, sent.FailedAt = time.Time{}, time.Time{}, time.Time{}
	return sent, true
}

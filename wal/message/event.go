package message

import (
	"cmp"
	"encoding/binary"
	"time"
)

// An event is a webhook with a type and without a recipient: it goes to all endpoints of its
// account that want its type. Which ones these are is decided when it is accepted. The store that
// takes the event makes a delivery for each, in the same transaction, and the event itself is
// stored: that is its end.
//
// A delivery is a message of its own, with a status of its own. Its text is that of the event: in
// memory it carries it along, and the stores keep it once. So the text stays until nothing waits
// for it any more.

// IsEvent reports whether the message is an event: nothing is sent of it but its deliveries.
func (m *Message) IsEvent() bool { return m.Type != "" && m.To == "" && !m.IsDerived() }

// IsDerived reports whether the appliance has made the message for another one: it tells of that
// one's status, or delivers it. Nobody is told of its own status, and it doesn't count as usage.
func (m *Message) IsDerived() bool { return m.IsCallback || !m.EventID.IsZero() }

// WebhookID returns the id by which receivers know a webhook, and recognize repeats: all endpoints
// get an event with the same one, also when it is sent again.
func (r *Record) WebhookID() ID { return cmp.Or(r.ResendOf, r.EventID, r.ID) }

// NewResend returns a new message with the same text for the same recipient, which is sent at once. It
// is accepted, stored and sent as any other. Of an event it is a new event, for which the caller
// sets the Endpoints. Of a delivery it is a webhook of its own.
func (r *Record) NewResend(now time.Time) Message {
	m := r.Message
	m.ResendOf = r.WebhookID()
	m.EventID, m.EndpointIDs = ID{}, nil
	m.SendAt = time.Time{}
	m.IdempotencyKey, m.Fingerprint = "", Fingerprint{}
	if !m.ContentExpiresAt.IsZero() {
		m.ContentExpiresAt = now.Add(m.ContentExpiresAt.Sub(r.AcceptedAt()))
	}
	return m
}

// Fanout makes the deliveries of an event, one for each of its endpoints. It always makes the same
// ones: who inserts them twice, inserts them once.
func (r *Record) Fanout() []Record {
	deliveries := make([]Record, len(r.EndpointIDs))
	for i, endpoint := range r.EndpointIDs {
		d := &deliveries[i]
		d.ID = r.ID.deliveryID(i + 1)
		d.Accepted, d.Age = r.Accepted, r.Age
		d.Status = Accepted
		d.Message = Message{
			Account:  r.Account,
			Channel:  r.Channel,
			Priority: r.Priority,
			Test:     r.Test,
			EventID:  r.ID,
			To:       endpoint,
			Type:     r.Type,
			SendAt:   r.SendAt,
			TTL:      r.TTL,
		}
		d.CopyEventContent(&r.Message)
	}
	return deliveries
}

// SetResendIdempotencyKey has the log accept a copy of the message with this id a single time, as long as it knows
// idempotency keys, however often somebody sends many messages again. Keys of clients are
// printable.
func (m *Message) SetResendIdempotencyKey(id ID) {
	m.IdempotencyKey, m.Fingerprint = "\x01again "+id.String(), Fingerprint(id)
}

// CopyEventContent gives a delivery what it has from its event.
func (m *Message) CopyEventContent(event *Message) {
	m.Body, m.Parts, m.ResendOf = event.Body, event.Parts, event.ResendOf
	m.TraceParent, m.RequestID = event.TraceParent, event.RequestID
}

// WithoutEventContent returns the message as stores keep it: a delivery without what it has from its event.
func (m Message) WithoutEventContent() Message {
	if !m.EventID.IsZero() {
		m.CopyEventContent(&Message{})
	}
	return m
}

// deliveryID returns the ID of an event's nth delivery, from 1 to 65,535. Only its last two bytes
// differ from the event's. So the deliveries lie beside their event, wherever messages are sorted
// by ID, and are kept for as long.
func (id ID) deliveryID(n int) ID {
	binary.BigEndian.PutUint16(id[14:], binary.BigEndian.Uint16(id[14:])+uint16(n))
	return id
}

// eventIDRange returns the range in which the IDs of an event and of its deliveries are: first ≤ id <
// below.
func (id ID) eventIDRange() (first, end ID) {
	first, end = id, id
	binary.BigEndian.PutUint16(first[14:], 0)
	binary.BigEndian.PutUint16(end[14:], 1<<16-1)
	return first, end.next()
}

package httpapi

import (
	"time"

	"forebay/wal/message"
)

// MessageView is a message as its sender sees it: the Message of openapi.yaml. Times that have not come
// yet are left out.
type MessageView struct {
	ID            message.ID        `json:"id"`
	Channel       string            `json:"channel"`
	Type          string            `json:"type,omitzero"`
	Event         message.ID        `json:"event,omitzero"` // that it delivers to an endpoint
	To            string            `json:"to,omitzero"`
	Status        string            `json:"status"`
	Final         bool              `json:"final"`
	Priority      string            `json:"priority"`
	ClientRef     string            `json:"client_ref,omitzero"`
	Metadata      map[string]string `json:"metadata,omitzero"`
	AcceptedAt    message.Timestamp `json:"accepted_at"`
	StoredAt      message.Timestamp `json:"stored_at,omitzero"`
	ScheduledAt   message.Timestamp `json:"scheduled_at,omitzero"`
	SentAt        message.Timestamp `json:"sent_at,omitzero"`
	DeliveredAt   message.Timestamp `json:"delivered_at,omitzero"`
	ReadAt        message.Timestamp `json:"read_at,omitzero"`
	FailedAt      message.Timestamp `json:"failed_at,omitzero"`
	ExpiresAt     message.Timestamp `json:"expires_at,omitzero"`
	NextAttemptAt message.Timestamp `json:"next_attempt_at,omitzero"`
	HoldReason    string            `json:"hold_reason,omitzero"`
	Hold          *message.Hold     `json:"hold,omitzero"`
	ProviderID    string            `json:"provider_id,omitzero"`
	DuplicateOf   message.ID        `json:"duplicate_of,omitzero"`
	ResendOf      message.ID        `json:"resend_of,omitzero"` // what it sends again
	Error         *message.Failure  `json:"error,omitzero"`
	Attempts      []AttemptView     `json:"attempts,omitzero"`
	Deliveries    []DeliveryView    `json:"deliveries,omitzero"` // of an event that is shown alone

	// For operators:
	Account   string `json:"account,omitzero"`
	Node      uint16 `json:"node,omitzero"`
	Seq       uint64 `json:"seq,omitzero"`
	Test      bool   `json:"test,omitzero"`
	Callback  bool   `json:"callback,omitzero"`   // it reports on the message that client_ref names
	HoldCause string `json:"hold_cause,omitzero"` // what it waits for, in words
	// WaitingSince is when something was last done for it.
	WaitingSince message.Timestamp `json:"waiting_since,omitzero"`
}

// AttemptView is an attempt to send a message, or to post an example event to an endpoint.
type AttemptView struct {
	Number      int               `json:"n,omitzero"` // from 1; an example has no number, no time
	At          message.Timestamp `json:"at,omitzero"`
	Outcome     string            `json:"outcome"`
	ChannelCode string            `json:"channel_code,omitzero"`
	DurationMS  int64             `json:"duration_ms"`
	Response    string            `json:"response,omitzero"`
	Cause       string            `json:"cause,omitzero"` // for operators, as the service says it
	Error       *message.Failure  `json:"error,omitzero"` // of an example; a message has its own
}

// DeliveryView says what became of an event at one endpoint.
type DeliveryView struct {
	ID            message.ID        `json:"id"` // of a message like any other
	Endpoint      string            `json:"endpoint"`
	Status        string            `json:"status"`
	Final         bool              `json:"final"`
	NextAttemptAt message.Timestamp `json:"next_attempt_at,omitzero"`
	HoldReason    string            `json:"hold_reason,omitzero"`
	Error         *message.Failure  `json:"error,omitzero"`
	Attempts      []AttemptView     `json:"attempts,omitzero"`
}

func newDeliveryViews(event *message.Record) (views []DeliveryView) {
	for i := range event.Deliveries {
		v := NewMessageView(&event.Deliveries[i])
		views = append(views, DeliveryView{
			ID:            v.ID,
			Endpoint:      v.To,
			Status:        v.Status,
			Final:         v.Final,
			NextAttemptAt: v.NextAttemptAt,
			HoldReason:    v.HoldReason,
			Error:         v.Error,
			Attempts:      v.Attempts,
		})
	}
	return views
}

// NewMessageView renders a message for its sender, without its text.
func NewMessageView(r *message.Record) MessageView {
	v := MessageView{
		ID:        r.ID,
		Channel:   r.Channel.String(),
		Type:      r.Type,
		Event:     r.EventID,
		To:        r.To,
		Status:    r.Status.String(),
		Final:     r.IsImmutable(time.Now()),
		Priority:  r.Priority.String(),
		ClientRef: r.ClientRef,

		AcceptedAt:    message.Timestamp{Time: r.AcceptedAt()},
		StoredAt:      message.Timestamp{Time: r.StoredAt},
		ScheduledAt:   message.Timestamp{Time: r.ScheduledAt},
		SentAt:        message.Timestamp{Time: r.SentAt},
		DeliveredAt:   message.Timestamp{Time: r.DeliveredAt},
		ReadAt:        message.Timestamp{Time: r.ReadAt},
		FailedAt:      message.Timestamp{Time: r.FailedAt},
		ExpiresAt:     message.Timestamp{Time: r.ExpiresAt()},
		NextAttemptAt: message.Timestamp{Time: r.NextAttemptAt},

		HoldReason:  r.HoldReason,
		Hold:        r.Hold,
		ProviderID:  message.BareProviderID(r.ProviderID),
		DuplicateOf: r.DuplicateOf,
		ResendOf:    r.ResendOf,
		Error:       r.State.Error,
		Attempts:    newAttemptViews(r.Attempts),
		Deliveries:  newDeliveryViews(r),
	}
	if r.Status == message.Delivered || r.Status == message.Read {
		// A provider may report a failure too late, or for another device.
		v.FailedAt = message.Timestamp{}
	}
	v.orderTimestamps()
	if len(r.Metadata) > 0 {
		v.Metadata = make(map[string]string, len(r.Metadata))
		for _, p := range r.Metadata {
			v.Metadata[p.Key] = p.Value
		}
	}
	return v
}

// orderTimestamps moves times so that the steps follow each other: providers report whole seconds, by
// clocks of their own.
func (v *MessageView) orderTimestamps() {
	steps := []*message.Timestamp{&v.SentAt, &v.DeliveredAt, &v.ReadAt}
	if v.DeliveredAt.IsZero() && v.ReadAt.IsZero() { // otherwise it failed before it arrived
		steps = append(steps, &v.FailedAt)
	}
	latest := v.AcceptedAt
	for _, at := range steps {
		if at.IsZero() {
			continue
		}
		if at.Before(latest.Time) {
			*at = latest
		}
		latest = *at
	}
}

// newAttemptViews renders and numbers attempts. Those that the service throttled do not count for the
// schedule, and are stored with the number of the one before. Only the last attempts are stored, so
// the first number may be more than 1.
func newAttemptViews(attempts []message.Attempt) (views []AttemptView) {
	for i, a := range attempts {
		views = append(views, AttemptView{
			Number:      max(1, attempts[0].Number) + i,
			At:          message.Timestamp{Time: a.At},
			Outcome:     a.Outcome,
			ChannelCode: a.ChannelCode,
			DurationMS:  a.Duration.Milliseconds(),
			Response:    a.Response,
		})
	}
	return views
}

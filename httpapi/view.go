package httpapi

import (
	"slices"
	"time"

	"forebay/wal/message"
)

// MessageView is the JSON representation of a message in the API: the Message schema of
// openapi.yaml. Timestamps of steps that have not happened yet are omitted.
type MessageView struct {
	ID      message.ID `json:"id"`
	Channel string     `json:"channel"`
	Type    string     `json:"type,omitzero"`
	// IsTestEvent is true if POST /v1/endpoints/{id}/test created the message.
	IsTestEvent bool `json:"test_event,omitzero"`
	// Event is the ID of the event that this message delivers to an endpoint. It is zero for all
	// other messages.
	Event         message.ID                    `json:"event,omitzero"`
	To            string                        `json:"to,omitzero"`
	Status        string                        `json:"status"`
	IsFinal       bool                          `json:"final"`
	MaybeSent     bool                          `json:"maybe_sent,omitzero"`
	Priority      string                        `json:"priority"`
	ClientRef     string                        `json:"client_ref,omitzero"`
	Metadata      map[string]string             `json:"metadata,omitzero"`
	AcceptedAt    message.Timestamp             `json:"accepted_at"`
	StoredAt      message.Timestamp             `json:"stored_at,omitzero"`
	ScheduledAt   message.Timestamp             `json:"scheduled_at,omitzero"`
	SentAt        message.Timestamp             `json:"sent_at,omitzero"`
	DeliveredAt   message.Timestamp             `json:"delivered_at,omitzero"`
	ReadAt        message.Timestamp             `json:"read_at,omitzero"`
	FailedAt      message.Timestamp             `json:"failed_at,omitzero"`
	ExpiresAt     message.Timestamp             `json:"expires_at,omitzero"`
	NextAttemptAt message.Timestamp             `json:"next_attempt_at,omitzero"`
	HoldReason    string                        `json:"hold_reason,omitzero"`
	RateLimitHold *message.RateLimitHoldDetails `json:"hold,omitzero"`
	ProviderID    string                        `json:"provider_id,omitzero"`
	DuplicateOf   message.ID                    `json:"duplicate_of,omitzero"`
	// For a resend, the ID of the original message.
	ResendOf message.ID  `json:"resend_of,omitzero"`
	Resend   *ResendView `json:"resend,omitzero"`
	// OriginalArrived marks a resend that has not arrived, although its original had.
	OriginalArrived bool             `json:"original_arrived,omitzero"`
	Error           *message.Failure `json:"error,omitzero"`
	Attempts        []AttemptView    `json:"attempts,omitzero"`
	Pricing         *message.Pricing `json:"pricing,omitzero"`
	// Fallback is the ID of the message's fallback, which can be looked up once it is stored.
	Fallback   message.ID `json:"fallback,omitzero"`
	FallbackOf message.ID `json:"fallback_of,omitzero"`
	// LeftOut lists those of an email's several recipients who do not have it, and why.
	LeftOut []LeftOutRecipientView `json:"left_out,omitzero"`
	// Deliveries lists an event's deliveries to its endpoints. It is set only when the event is
	// looked up individually.
	Deliveries []DeliveryView `json:"deliveries,omitzero"`
	// Test is true if the message was submitted with a test key, or is the callback of such a
	// message.
	Test bool `json:"test,omitzero"`

	// The following fields are set only in the admin API.
	Account string `json:"account,omitzero"`
	Node    uint16 `json:"node,omitzero"`
	Seq     uint64 `json:"seq,omitzero"`
	TraceID string `json:"trace_id,omitzero"`
	// Title is a template's name or, only for admins, an email's subject.
	Title string `json:"title,omitzero"`
	// ResendRefusal is account_deleted, endpoint_deleted or endpoint_disabled if a resend would be
	// refused for that reason.
	ResendRefusal string `json:"resend_refusal,omitzero"`
	// Text is what the recipient would read; see simulated.Text. It is set only for admins, in
	// development mode, and not for webhooks.
	Text string `json:"text,omitzero"`
	// IsCallback is true if this message is a status callback. ClientRef then holds the ID of the
	// message whose status the callback reports.
	IsCallback bool `json:"callback,omitzero"`
	// HoldExplanation explains, in human-readable form, why the message is waiting.
	HoldExplanation string `json:"hold_cause,omitzero"`
	// WaitingSince is the time of the message's last progress, such as its acceptance or the end of
	// its last attempt.
	WaitingSince message.Timestamp `json:"waiting_since,omitzero"`
	// EndpointURL is the current URL of the endpoint in To. Its path and query may be masked.
	EndpointURL string `json:"endpoint_url,omitzero"`
	// Provider sends or has sent the message. It is not set in lists.
	Provider string `json:"provider,omitzero"`
	// IsProviderAssumed means that the message records no provider. Provider is then the account's
	// current default, which may have changed since the message was accepted.
	IsProviderAssumed bool `json:"provider_assumed,omitzero"`
	// NoEndpointMatched is true for an event to whose type no endpoint was subscribed.
	NoEndpointMatched bool `json:"no_endpoint_matched,omitzero"`
	// DeliverySummary is omitted if the message has no deliveries, or if they could not be read.
	DeliverySummary *DeliverySummary `json:"delivery_summary,omitzero"`
	// FallbackMessage is the message that Fallback names, unless it could not be read.
	FallbackMessage *MessageView `json:"fallback_message,omitzero"`
}

// DeliverySummary is the outcome of an event's deliveries.
type DeliverySummary struct {
	// Counts has those of failed, retrying, pending, canceled, erased and delivered that occur.
	Counts map[string]int `json:"counts"`
	// IsPartial means that the event may have more deliveries than were counted.
	IsPartial bool `json:"partial,omitzero"`
	// Worst is a delivery with the first of those outcomes.
	Worst MessageView `json:"worst"`
}

// AttemptView is the JSON representation of a delivery attempt, or of an attempt to post a test
// event to an endpoint. For a test event, the fields Number and At are omitted.
type AttemptView struct {
	Number      int               `json:"n,omitzero"` // starts at 1
	At          message.Timestamp `json:"at,omitzero"`
	Outcome     string            `json:"outcome"`
	ChannelCode string            `json:"channel_code,omitzero"`
	NoResponse  string            `json:"no_response,omitzero"` // see noResponseReason
	DurationMS  int64             `json:"duration_ms"`
	Response    string            `json:"response,omitzero"`
	Cause       string            `json:"cause,omitzero"` // provider's error text; admin API only
	Error       *message.Failure  `json:"error,omitzero"` // set only for a test event

	// IsResponsePrivate is a copy of message.Attempt.IsResponsePrivate.
	IsResponsePrivate bool `json:"-"`
}

// LeftOutRecipientView is a recipient that an email has not reached, or not yet.
type LeftOutRecipientView struct {
	Address string           `json:"address,omitzero"` // deleted with the message's content
	Status  string           `json:"status"`
	Error   *message.Failure `json:"error"`
	Resend  *ResendView      `json:"resend,omitzero"`
}

func newLeftOutRecipientViews(s *message.State) (views []LeftOutRecipientView) {
	for i, r := range s.RecipientStates {
		if r.Error != nil {
			views = append(views, LeftOutRecipientView{
				Address: r.Address, Status: s.RecipientStatus(i).String(), Error: r.Error})
		}
	}
	return views
}

// DeliveryView is the status of an event's delivery to one endpoint.
type DeliveryView struct {
	ID            message.ID        `json:"id"` // each delivery has a message ID of its own
	Endpoint      string            `json:"endpoint"`
	EndpointURL   string            `json:"endpoint_url,omitzero"` // admin API only
	Status        string            `json:"status"`
	Final         bool              `json:"final"`
	MaybeSent     bool              `json:"maybe_sent,omitzero"`
	NextAttemptAt message.Timestamp `json:"next_attempt_at,omitzero"`
	HoldReason    string            `json:"hold_reason,omitzero"`
	Error         *message.Failure  `json:"error,omitzero"`
	Attempts      []AttemptView     `json:"attempts,omitzero"`
	Resend        *ResendView       `json:"resend,omitzero"`
}

func newDeliveryViews(event *message.Record) (views []DeliveryView) {
	for i := range event.Deliveries {
		v := NewMessageView(&event.Deliveries[i])
		views = append(views, DeliveryView{
			ID:            v.ID,
			Endpoint:      v.To,
			Status:        v.Status,
			Final:         v.IsFinal,
			MaybeSent:     v.MaybeSent,
			NextAttemptAt: v.NextAttemptAt,
			HoldReason:    v.HoldReason,
			Error:         v.Error,
			Attempts:      v.Attempts,
		})
	}
	return views
}

// NewMessageView returns the view of a message for the account that submitted it. The view does not
// include the message's content.
func NewMessageView(r *message.Record) MessageView {
	v := MessageView{
		ID:        r.ID,
		Channel:   r.Channel.String(),
		Type:      r.Type,
		Event:     r.EventID,
		To:        r.To,
		Status:    r.Status.String(),
		IsFinal:   r.IsImmutable(time.Now()),
		MaybeSent: r.EndedMaybeSent() || slices.ContainsFunc(r.Deliveries, endedMaybeSent),
		Priority:  r.Priority.String(),
		ClientRef: r.ClientRef,
		Test:      r.Test,

		IsTestEvent: r.IsTestEvent,

		AcceptedAt:    message.Timestamp{Time: r.AcceptedAt()},
		StoredAt:      message.Timestamp{Time: r.StoredAt},
		ScheduledAt:   message.Timestamp{Time: r.ScheduledAt},
		SentAt:        message.Timestamp{Time: r.SentAt},
		DeliveredAt:   message.Timestamp{Time: r.DeliveredAt},
		ReadAt:        message.Timestamp{Time: r.ReadAt},
		FailedAt:      message.Timestamp{Time: r.FailedAt},
		ExpiresAt:     message.Timestamp{Time: r.ExpiresAt()},
		NextAttemptAt: message.Timestamp{Time: r.NextAttemptAt},

		HoldReason:    r.HoldReason,
		RateLimitHold: r.Hold,
		ProviderID:    message.UnprefixedProviderID(r.ProviderID),
		DuplicateOf:   r.DuplicateOf,
		ResendOf:      r.ResendOf,
		Error:         r.State.Error,
		Attempts:      newAttemptViews(r),
		Pricing:       r.Pricing,
		LeftOut:       newLeftOutRecipientViews(&r.State),
		Deliveries:    newDeliveryViews(r),
	}

	if r.Status == message.Delivered || r.Status == message.Read {
		// Hide the failure time of a delivered message. Such a message can have a failure time if
		// the provider reported a failure late, or if delivery to another of the recipient's
		// devices failed.
		v.FailedAt = message.Timestamp{}
	}
	if r.Status == message.Sent && r.ReportExpectation == message.ReportNotExpected {
		v.Error = nil // the message was final when it was sent; see message.Record.AwaitsReport
	}
	if !r.StoredAt.IsZero() {
		v.Fallback, v.FallbackOf = r.PairedIDs()
	}
	v.makeTimestampsMonotonic()

	if len(r.Metadata) > 0 {
		v.Metadata = make(map[string]string, len(r.Metadata))
		for _, p := range r.Metadata {
			v.Metadata[p.Key] = p.Value
		}
	}
	return v
}

// WithRequestedID returns the view for a client that has asked for the message by id. If that is a
// second ID, the client gets its own ID back, and finds the original's in DuplicateOf.
func (v MessageView) WithRequestedID(id message.ID) MessageView {
	if v.ID != id {
		v.ID, v.DuplicateOf = id, v.ID
	}
	return v
}

func endedMaybeSent(r message.Record) bool { return r.EndedMaybeSent() }

// makeTimestampsMonotonic makes the message's timestamps chronological. If a stage (such as
// delivered) has an earlier time than the preceding stage (such as sent), it gets the preceding
// stage's time. Timestamps can be out of order because providers report them in whole seconds and
// use their own clocks.
func (v *MessageView) makeTimestampsMonotonic() {
	timestamps := []*message.Timestamp{&v.SentAt, &v.DeliveredAt, &v.ReadAt}
	// FailedAt counts as the message's last stage only if the message was never delivered or read.
	if v.DeliveredAt.IsZero() && v.ReadAt.IsZero() {
		timestamps = append(timestamps, &v.FailedAt)
	}
	latestTime := v.AcceptedAt
	for _, at := range timestamps {
		if at.IsZero() {
			continue
		}
		if at.Before(latestTime.Time) {
			*at = latestTime
		}
		latestTime = *at
	}
}

// newAttemptViews converts delivery attempts to their JSON form and renumbers them consecutively.
// The stored numbers can repeat: an attempt that the provider throttled is not counted, so the next
// attempt gets the same number.
//
// The numbering starts at the number of the first stored attempt. That number may be above 1,
// because only the most recent attempts are stored.
func newAttemptViews(r *message.Record) (views []AttemptView) {
	for i, a := range r.Attempts {
		views = append(views, AttemptView{
			Number:      max(1, r.Attempts[0].Number) + i,
			At:          message.Timestamp{Time: a.At},
			Outcome:     a.Outcome,
			ChannelCode: a.ChannelCode,
			DurationMS:  a.Duration.Milliseconds(),
			Response:    a.Response,

			IsResponsePrivate: a.IsResponsePrivate,
		})
		if r.Channel == message.ChannelWebhook && a.ChannelCode == "" {
			views[i].NoResponse = noResponseReason(a.Cause)
		}
	}
	return views
}

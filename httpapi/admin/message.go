package admin

import (
	"slices"
	"time"

	"forebay/httpapi"
	"forebay/httpapi/access"
	"forebay/wal/message"
)

// MessageListParameters declares the query parameters of the operations that list messages.
var MessageListParameters = access.Inputs{
	"account status channel to endpoint client_ref contains callbacks": access.AnyRole,
	"type webhook_id host accepted_after accepted_before limit cursor": access.AnyRole,
	"outcome failed_after": access.AnyRole,
}

// MessageView returns the JSON representation of a message for the caller. It includes internal
// error details that are hidden from the account that owns the message. Only RoleAdmin gets the
// responses to attempts, because a response may echo the message's content.
func (req *Request) MessageView(r *message.Record) httpapi.MessageView {
	v := httpapi.NewMessageView(r)
	if req.Role() != RoleAdmin {
		dropResponses(v.Attempts)
		for _, delivery := range v.Deliveries {
			dropResponses(delivery.Attempts)
		}
	}
	v.Account = message.AccountID(r.Account).Name().String()
	v.Node, v.Seq = r.ID.Node(), r.Seq
	v.TraceID = r.TraceID()
	v.IsCallback = r.IsCallback
	for i := range v.Attempts {
		v.Attempts[i].Cause = r.Attempts[i].Cause
	}
	v.HoldExplanation = r.HoldCause
	if v.HoldExplanation == "" && r.Status == message.Sent && !v.IsFinal {
		v.HoldExplanation = "The provider has accepted the message, and may still report its " +
			"delivery status."
	}
	if !v.IsFinal {
		v.WaitingSince = message.Timestamp{Time: lastProgressAt(r)}
	}
	return v
}

func dropResponses(attempts []httpapi.AttemptView) {
	for i := range attempts {
		attempts[i].Response = ""
	}
}

// lastProgressAt returns when a message last made progress. Being accepted, attempted, sent or
// delivered counts as progress.
func lastProgressAt(r *message.Record) time.Time {
	since := r.AcceptedAt()
	if n := len(r.Attempts); n > 0 {
		since = r.Attempts[n-1].At.Add(r.Attempts[n-1].Duration)
	}
	return slices.MaxFunc([]time.Time{since, r.SentAt, r.DeliveredAt}, time.Time.Compare)
}

// MessageContent is the content of a message, which only RoleAdmin may read.
type MessageContent struct {
	Subject string `json:"subject,omitzero"`
	Body    string `json:"body,omitzero"`
	HTML    string `json:"html,omitzero"`
	*message.ChannelFields
}

// NewMessageContent returns the content of r.
func NewMessageContent(r *message.Record) MessageContent {
	return MessageContent{Subject: r.Subject, Body: r.Body, HTML: r.HTML, ChannelFields: r.Parts}
}

package httpapi

import (
	"time"

	"github.com/go-json-experiment/json/jsontext"

	"forebay/wal/message"
)

// StatusUpdate is the JSON payload of a notification that is sent to an account's callback URL. It
// reports one of these events:
//
//   - A message's status has changed.
//   - An endpoint is failing or has been disabled.
//   - A quota is running out.
//   - A person has replied.
//   - An email has bounced, or its recipient has complained or unsubscribed.
type StatusUpdate struct {
	Type      string            `json:"type"`
	Timestamp message.Timestamp `json:"timestamp"`
	// Account is the account that the update belongs to. The receiver needs this field if several
	// accounts use the same callback URL.
	Account string `json:"account"`
	Data    any    `json:"data"` // for example a MessageView or an EndpointView
}

// NewStatusUpdate returns a status update of the given type. The account argument is an account ID,
// which NewStatusUpdate converts to the account's name.
func NewStatusUpdate(updateType, account string, at time.Time, data any) StatusUpdate {
	name := message.AccountID(account).Name().String()
	return StatusUpdate{
		Type:      updateType,
		Timestamp: message.Timestamp{Time: at},
		Account:   name,
		Data:      data,
	}
}

// Types of status updates that are not about a message.
const (
	// The endpoint will be disabled if it keeps failing.
	UpdateTypeEndpointFailing = "endpoint.failing"
	// Messages to the endpoint now fail immediately.
	UpdateTypeEndpointDisabled = "endpoint.disabled"
	// The messages from the account's own number do not arrive, or do again. The data is a
	// ProviderView.
	UpdateTypeProviderFailing   = "provider.failing"
	UpdateTypeProviderRecovered = "provider.recovered"
	// The account has used 80 % or 100 % of a quota.
	UpdateTypeQuotaReached = "quota.reached"
	// A person has sent something to a provider's number. The data is a ReplyView.
	UpdateTypeReplyReceived = "reply.received"
)

// Types of status updates whose data is a RecipientReportView.
const (
	UpdateTypeRecipientBounced      = "recipient.bounced"
	UpdateTypeRecipientComplained   = "recipient.complained"
	UpdateTypeRecipientUnsubscribed = "recipient.unsubscribed"
)

// RecipientReportView is what Forebay has learned about a recipient of an email; see
// RecipientReport in openapi.yaml.
type RecipientReportView struct {
	Address     string             `json:"address,omitzero"`
	IsForgeable bool               `json:"forgeable"`
	Error       *message.Failure   `json:"error,omitzero"`
	Message     *QuotedMessageView `json:"message"`
}

// ReplyView is the JSON representation of a reply; see Reply in openapi.yaml.
type ReplyView struct {
	Channel    string             `json:"channel"`
	Provider   string             `json:"provider"`
	ProviderID string             `json:"provider_id,omitzero"`
	From       string             `json:"from"`
	Type       string             `json:"type"`
	Text       string             `json:"text,omitzero"`
	InReplyTo  *QuotedMessageView `json:"in_reply_to,omitzero"`
	Original   jsontext.Value     `json:"original"`
}

// QuotedMessageView identifies the message that a reply or a report is about.
type QuotedMessageView struct {
	ID        message.ID        `json:"id"`
	To        string            `json:"to"`
	ClientRef string            `json:"client_ref,omitzero"`
	Metadata  map[string]string `json:"metadata,omitzero"`
}

// NewQuotedMessageView returns the view of r.
func NewQuotedMessageView(r *message.Record) *QuotedMessageView {
	m := NewMessageView(r)
	return &QuotedMessageView{ID: m.ID, To: m.To, ClientRef: m.ClientRef, Metadata: m.Metadata}
}

// NewMessageStatusUpdate returns the status update that announces a message's current status. The
// update lists the message's delivery attempts, but omits each attempt's Response.
func NewMessageStatusUpdate(r *message.Record, at time.Time) StatusUpdate {
	v := NewMessageView(r)
	for i := range v.Attempts {
		v.Attempts[i].Response = ""
	}
	return NewStatusUpdate("message."+r.Status.String(), r.Account, at, v)
}

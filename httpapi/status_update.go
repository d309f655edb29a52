package httpapi

import (
	"time"

	"forebay/wal/message"
)

// StatusUpdate is what feeds and callbacks send: that the status of a message has changed, or one of the
// events below.
type StatusUpdate struct {
	Type      string            `json:"type"`
	Timestamp message.Timestamp `json:"timestamp"`
	Account   string            `json:"account"` // accounts may share the address of callbacks
	Data      any               `json:"data"`    // a View or an Endpoint
}

func NewStatusUpdate(updateType, account string, at time.Time, data any) StatusUpdate {
	name := message.AccountID(account).Name().String()
	return StatusUpdate{Type: updateType, Timestamp: message.Timestamp{Time: at}, Account: name, Data: data}
}

// The types of events that are not about a message.
const (
	UpdateEndpointFailing  = "endpoint.failing"  // if this goes on, the webhook endpoint is switched off
	UpdateEndpointDisabled = "endpoint.disabled" // it was switched off: messages to it fail at once
	UpdateQuotaReached     = "quota.reached"     // the account has used 80 or 100 % of a quota
)

// MessageStatusUpdate returns the event that a message has changed to its present status. It leaves out what
// services answered.
func MessageStatusUpdate(r *message.Record, at time.Time) StatusUpdate {
	v := NewMessageView(r)
	for i := range v.Attempts {
		v.Attempts[i].Response = ""
	}
	return NewStatusUpdate("message."+r.Status.String(), r.Account, at, v)
}

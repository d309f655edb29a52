package httpapi

import (
	"time"

	"forebay/wal/message"
)

// Event is what feeds and callbacks send: that the status of a message has changed, or one of the
// events below.
type Event struct {
	Type      string            `json:"type"`
	Timestamp message.Timestamp `json:"timestamp"`
	Account   string            `json:"account"` // accounts may share the address of callbacks
	Data      any               `json:"data"`    // a View or an Endpoint
}

func NewEvent(kind, account string, at time.Time, data any) Event {
	name := message.AccountID(account).Name().String()
	return Event{Type: kind, Timestamp: message.Timestamp{Time: at}, Account: name, Data: data}
}

// The types of events that are not about a message.
const (
	EndpointFailing  = "endpoint.failing"  // if this goes on, the webhook endpoint is switched off
	EndpointDisabled = "endpoint.disabled" // it was switched off: messages to it fail at once
	QuotaReached     = "quota.reached"     // the account has used 80 or 100 % of a quota
)

// EventOf returns the event that a message has changed to its present status. It leaves out what
// services answered.
func EventOf(r *message.Record, at time.Time) Event {
	v := ViewOf(r)
	for i := range v.Attempts {
		v.Attempts[i].Answer = ""
	}
	return NewEvent("message."+r.Status.String(), r.Account, at, v)
}

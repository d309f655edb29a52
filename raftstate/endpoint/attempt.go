package endpoint

import (
	"cmp"
	"time"
)

// Attempt is the latest delivery attempt that a node has made to an endpoint. It is not replicated.
// Nodes limit how often they report Health, so an Attempt can be newer.
type Attempt struct {
	At time.Time `json:"at,omitzero"` // when it ended; zero if the node knows of no attempt
	// FailingSince is when the node's attempts began to fail. It is zero after a success.
	FailingSince time.Time `json:"since,omitzero"`
	Response     string    `json:"response,omitzero"` // as in Health.LastResponse
	// Cause is the error text of an attempt without a response; see message.Attempt.
	Cause string `json:"cause,omitzero"`
}

// Failed reports whether there was an attempt, and it failed.
func (a Attempt) Failed() bool { return !a.FailingSince.IsZero() }

// Latest combines the attempts of two nodes.
func (a Attempt) Latest(b Attempt) Attempt {
	if b.At.After(a.At) {
		a, b = b, a
	}
	switch {
	case !a.Failed():
	case !b.Failed() && b.At.After(a.FailingSince):
		a.FailingSince = a.At // the other node's success has ended the series
	case b.Failed() && b.FailingSince.Before(a.FailingSince):
		a.FailingSince = b.FailingSince
	}
	return a
}

// After returns the health that follows from h and the endpoint's latest attempt.
func (h Health) After(a Attempt) Health {
	switch {
	case h.IsDisabled(), a.At.IsZero(), a.At.Before(h.FailingSince):
	case a.Failed():
		h.FailingSince, h.LastResponse = cmp.Or(h.FailingSince, a.FailingSince), a.Response
	default:
		h = Health{}
	}
	return h
}

package message

import "time"

// Report is a provider's word about a message that it was given before. Reports come repeatedly, in
// any order, and sometimes before our own record of the sending is written.
type Report struct {
	Channel       Channel
	ProviderID    string // the provider's name for the message
	ID            ID     // ours, where the provider gives it back; zero means it does not
	Status        Status // Sent, Delivered, Read, Undelivered or, if it shall be sent again, Queued
	At            time.Time
	Failure       *Failure // why it is Undelivered or Queued; nil otherwise
	PhoneNumberID string   `json:"-"` // the phone number's id that sent it; not kept
}

// IsPremature reports whether a report can't be merged with s yet: a message that its provider gives
// back must first be recorded as sent.
func (r *Report) IsPremature(s State) bool {
	return r.Status == Queued && (s.Status.IsPending() || !s.lastAttemptSent())
}

// Valid reports whether the report says something about a message that can be found.
func (r *Report) Valid() bool {
	switch r.Status {
	case Queued, Sent, Delivered, Read, Undelivered:
		return r.Channel.Valid() && (r.ProviderID != "" || !r.ID.IsZero())
	}
	return false
}

// State returns what the report says, to be merged into the known state.
func (r *Report) State() State {
	s := State{Status: r.Status, ProviderID: r.ProviderID}
	at := r.At.UTC().Truncate(time.Millisecond)
	switch r.Status {
	case Sent:
		s.SentAt = at
	case Delivered:
		s.DeliveredAt = at
	case Read:
		s.ReadAt = at
	case Undelivered, Queued:
		s.FailedAt, s.Error = at, r.Failure
	}
	return s
}

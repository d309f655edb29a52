package message

import (
	"cmp"
	"slices"
	"strings"
	"time"
)

// State is how far a message has got. Times that have not come are zero.
type State struct {
	Status        Status
	StoredAt      time.Time
	ScheduledAt   time.Time
	SentAt        time.Time
	DeliveredAt   time.Time
	ReadAt        time.Time
	FailedAt      time.Time
	NextAttemptAt time.Time
	HoldReason    string
	Hold          *Hold  // more about the reason; not stored
	HoldCause     string // the same in words, for operators; not stored
	ProviderID    string // the provider's name for the message; see ProviderName
	DuplicateOf   ID
	Error         *Failure
	Attempts      []Attempt
}

type Attempt struct {
	N           int           `json:"n"`
	At          time.Time     `json:"at"`
	Outcome     string        `json:"outcome"`
	ChannelCode string        `json:"channel_code,omitempty"`
	Duration    time.Duration `json:"duration_ns"`
	// Cause is in the words of the service or the system, and for operators only.
	Cause string `json:"cause,omitempty"`
	// Answer is the beginning of what the service answered, for the message's account. Only the
	// last KeptAnswers attempts have it. It is deleted together with the message's text, which it
	// may repeat.
	Answer string `json:"answer,omitempty"`
}

// handedOver reports whether the provider has the message from this attempt, or may have it.
func (a *Attempt) handedOver() bool { return a.Outcome == "sent" || a.Outcome == "unknown" }

const KeptAnswers = 5

// Failure says why a message did not go, in words that a client may see.
type Failure struct {
	Code string `json:"code"` // stable, ours
	// Category is recipient, content, throttle, channel, account, store, validation or lifecycle.
	Category    string `json:"category"`
	Retryable   bool   `json:"retryable"`
	ChannelCode string `json:"channel_code,omitempty"` // the provider's own code
	Message     string `json:"message,omitempty"`
}

// Hold describes the rate limit or the retry budget that a message is waiting for.
type Hold struct {
	Scope     string `json:"scope"`      // "recipient", "destination", "account" or "provider"
	PerMinute int    `json:"per_minute"` // the requests that the limit allows at present
}

// CodeNoReport is the code of the Failure of a message that was sent, but of which the provider
// never reported more.
const CodeNoReport = "no_report"

// ProviderName returns a provider's name for a message as the provider writes it. In a State and a
// Report, the sender may stand before it, with a space between them: so what one sender's provider
// reports is never taken for another's message.
func ProviderName(id string) string { return id[strings.LastIndexByte(id, ' ')+1:] }

// StatusAt returns the status at a time t that is not before the state was written. A scheduled
// message is queued once its time has come, also before a store has written that down. If t is
// zero, it is the status as written.
func (s *State) StatusAt(t time.Time) Status {
	if s.Status == Scheduled && !t.Before(s.ScheduledAt) {
		return Queued
	}
	return s.Status
}

// Due returns the state at a time t, see StatusAt.
func (s State) Due(t time.Time) State {
	if now := s.StatusAt(t); now != s.Status {
		s.Status, s.HoldReason, s.NextAttemptAt = now, "", time.Time{}
	}
	return s
}

// Ended reports whether nothing of ours will change the status any more: the status is at an end,
// or the message is sent and the wait for a report of it has been given up.
func (s *State) Ended() bool {
	return s.Status.Ended() || s.Status == Sent && s.Error != nil && s.Error.Code == CodeNoReport
}

// Awaited reports whether a report of the message is waited for.
func (s *State) Awaited() bool { return s.Status == Sent && s.Error == nil && !s.SentAt.IsZero() }

// sentOnce reports whether the provider has exactly one copy of the message.
func (s *State) sentOnce() bool {
	copies := 0
	for _, a := range s.Attempts {
		if a.handedOver() {
			copies++
		}
		if a.Outcome == "unknown" {
			return false // there may be another attempt under way
		}
	}
	return copies == 1
}

// GivenUp returns the state of a sent message for which no report will be awaited any more.
func (s State) GivenUp() State {
	s.Error = &Failure{Code: CodeNoReport, Category: "provider",
		Message: "the provider took the message and never reported what became of it"}
	return s
}

// Tried reports whether there was an attempt to send the message.
func (s *State) Tried() bool { return len(s.Attempts) > 0 }

// Canceled returns the state of a message that is canceled before it was sent.
func (s State) Canceled() State {
	s.Status, s.HoldReason, s.NextAttemptAt, s.Error = Canceled, "", time.Time{}, nil
	return s
}

// BecomeDuplicate marks the message as a duplicate of the one that has its idempotency key, so that
// it is never sent. If the other one has another payload, the client is told: two nodes may both
// have accepted the key before one knew of the other.
func (s *State) BecomeDuplicate(of ID, samePayload bool) {
	s.Status, s.DuplicateOf = Duplicate, of
	if !samePayload {
		s.Error = &Failure{Code: "idempotency_mismatch", Category: "validation",
			Message: "the idempotency key was used with another message, " +
				"which was accepted on another node"}
	}
}

// WithoutAnswers returns the state without what services answered.
func (s State) WithoutAnswers() State {
	s.Attempts = slices.Clone(s.Attempts)
	for i := range s.Attempts {
		s.Attempts[i].Answer = ""
	}
	return s
}

// Merge returns the known state s of a message, updated by the news in. The status moves on along
// the table below, or stays: repeated news, or news out of order, never moves it back, but still
// adds what was not known, such as a time or the provider's id. Merging the same news again changes
// nothing.
//
// A message may have the statuses before sent more than once. Among these, the state with more
// attempts is the later one; if both have as many, the news is. So such news must come from one
// source, in order. Reports may come in any order.
func (s State) Merge(in State) State {
	if !in.Status.Valid() {
		return s
	}
	switch {
	case in.Status == Queued && in.ProviderID != "" && in.ProviderID == s.ProviderID && s.Awaited():
		return s.givenBack(in)
	case in.Status == Sent && len(in.Attempts) == 0 && s.Status.Open() && s.taken():
		return s // a late report of a sending that was given back
	}
	onward := s.Status.CanReach(in.Status) || !s.Status.Valid()
	if s.Status.Open() && in.Status.Open() {
		onward = (onward || s.Status == in.Status) && len(in.Attempts) >= len(s.Attempts)
	}
	m := s
	if onward {
		m.Status, m.Error = in.Status, in.Error
		m.NextAttemptAt, m.HoldReason = in.NextAttemptAt, in.HoldReason
	} else if in.Status == Sent && s.Status == Sent && s.Error == nil && in.Ended() {
		m.Error = in.Error // the wait for its report has been given up
	}
	if !m.Status.Open() {
		m.NextAttemptAt, m.HoldReason = time.Time{}, ""
	}
	if m.Status == Delivered || m.Status == Read || m.Status == Sent && !m.Ended() {
		m.Error = nil // it was of an earlier attempt
	}
	m.fill(in)
	if m.Status == Delivered || m.Status == Read {
		m.FailedAt = time.Time{}
	}
	return m
}

// taken reports whether the provider took the message in the last attempt that we have recorded.
func (s State) taken() bool {
	n := len(s.Attempts)
	return n > 0 && s.Attempts[n-1].Outcome == "sent"
}

// givenBack returns the state of a message that its provider had taken, but could not deliver for a
// reason that may pass: it is sent again, after ever longer delays. The provider's id tells such a
// report from our own records, and from reports about earlier attempts.
func (s State) givenBack(in State) State {
	s.Status, s.Error, s.HoldReason = Queued, in.Error, "retry"
	s.NextAttemptAt = in.FailedAt.Add(time.Minute << min(len(s.Attempts), 8))
	s.ProviderID, s.SentAt = "", time.Time{}
	return s
}

// times returns when the message reached each status that has a time.
func (s *State) times() [6]*time.Time {
	return [...]*time.Time{
		&s.StoredAt, &s.ScheduledAt, &s.SentAt, &s.DeliveredAt, &s.ReadAt, &s.FailedAt,
	}
}

// fill adds what s does not know yet.
func (s *State) fill(in State) {
	heard := in.times()
	for i, known := range s.times() {
		if known.IsZero() {
			*known = *heard[i]
		}
	}
	s.ProviderID = cmp.Or(s.ProviderID, in.ProviderID)
	s.DuplicateOf = cmp.Or(s.DuplicateOf, in.DuplicateOf)
	if newer(in.Attempts, s.Attempts) {
		s.Attempts = in.Attempts
	}
}

// newer reports whether one list of attempts goes further than another. Of many, only the latest
// are kept, so it need not be longer.
func newer(heard, known []Attempt) bool {
	n := len(heard)
	if n != len(known) {
		return n > len(known)
	}
	return n > 0 && heard[n-1].At.After(known[n-1].At)
}

// Same reports whether two states say the same, with times in whole milliseconds.
func (s *State) Same(other *State) bool {
	var a, b [256]byte // without an allocation, as a rule
	return string(s.Append(a[:0])) == string(other.Append(b[:0]))
}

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
	ProviderID    string // the provider's name for the message; see BareProviderID
	DuplicateOf   ID
	Error         *Failure
	Attempts      []Attempt
}

type Attempt struct {
	Number      int           `json:"n"`
	At          time.Time     `json:"at"`
	Outcome     string        `json:"outcome"`
	ChannelCode string        `json:"channel_code,omitempty"`
	Duration    time.Duration `json:"duration_ns"`
	// Cause is in the words of the service or the system, and for operators only.
	Cause string `json:"cause,omitempty"`
	// Response is the beginning of what the service answered, for the message's account. Only the
	// last MaxStoredResponses attempts have it. It is deleted together with the message's text, which it
	// may repeat.
	Response string `json:"response,omitempty"`
}

// mayHaveReachedProvider reports whether the provider has the message from this attempt, or may have it.
func (a *Attempt) mayHaveReachedProvider() bool { return a.Outcome == "sent" || a.Outcome == "unknown" }

const MaxStoredResponses = 5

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

// BareProviderID returns a provider's name for a message as the provider writes it. In a State and a
// Report, the sender may stand before it, with a space between them: so what one sender's provider
// reports is never taken for another's message.
func BareProviderID(id string) string { return id[strings.LastIndexByte(id, ' ')+1:] }

// StatusAt returns the status at a time t that is not before the state was written. A scheduled
// message is queued once its time has come, also before a store has written that down. If t is
// zero, it is the status as written.
func (s *State) StatusAt(t time.Time) Status {
	if s.Status == Scheduled && !t.Before(s.ScheduledAt) {
		return Queued
	}
	return s.Status
}

// AsOf returns the state at a time t, see StatusAt.
func (s State) AsOf(t time.Time) State {
	if status := s.StatusAt(t); status != s.Status {
		s.Status, s.HoldReason, s.NextAttemptAt = status, "", time.Time{}
	}
	return s
}

// IsFinal reports whether nothing of ours will change the status any more: the status is at an end,
// or the message is sent and the wait for a report of it has been given up.
func (s *State) IsFinal() bool {
	return s.Status.IsFinal() || s.Status == Sent && s.Error != nil && s.Error.Code == CodeNoReport
}

// AwaitsReport reports whether a report of the message is waited for.
func (s *State) AwaitsReport() bool { return s.Status == Sent && s.Error == nil && !s.SentAt.IsZero() }

// sentExactlyOnce reports whether the provider has exactly one copy of the message.
func (s *State) sentExactlyOnce() bool {
	handoffs := 0
	for _, a := range s.Attempts {
		if a.mayHaveReachedProvider() {
			handoffs++
		}
		if a.Outcome == "unknown" {
			return false // there may be another attempt under way
		}
	}
	return handoffs == 1
}

// WithReportTimeout returns the state of a sent message for which no report will be awaited any more.
func (s State) WithReportTimeout() State {
	s.Error = &Failure{Code: CodeNoReport, Category: "provider",
		Message: "the provider took the message and never reported what became of it"}
	return s
}

// HasAttempts reports whether there was an attempt to send the message.
func (s *State) HasAttempts() bool { return len(s.Attempts) > 0 }

// AsCanceled returns the state of a message that is canceled before it was sent.
func (s State) AsCanceled() State {
	s.Status, s.HoldReason, s.NextAttemptAt, s.Error = Canceled, "", time.Time{}, nil
	return s
}

// MarkDuplicate marks the message as a duplicate of the one that has its idempotency key, so that
// it is never sent. If the other one has another payload, the client is told: two nodes may both
// have accepted the key before one knew of the other.
func (s *State) MarkDuplicate(original ID, samePayload bool) {
	s.Status, s.DuplicateOf = Duplicate, original
	if !samePayload {
		s.Error = &Failure{Code: "idempotency_mismatch", Category: "validation",
			Message: "the idempotency key was used with another message, " +
				"which was accepted on another node"}
	}
}

// WithoutResponses returns the state without what services answered.
func (s State) WithoutResponses() State {
	s.Attempts = slices.Clone(s.Attempts)
	for i := range s.Attempts {
		s.Attempts[i].Response = ""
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
func (s State) Merge(update State) State {
	if !update.Status.Valid() {
		return s
	}
	switch {
	case update.Status == Queued && update.ProviderID != "" && update.ProviderID == s.ProviderID && s.AwaitsReport():
		return s.requeuedByProvider(update)
	case update.Status == Sent && len(update.Attempts) == 0 && s.Status.IsPending() && s.lastAttemptSent():
		return s // a late report of a sending that was given back
	}
	advances := s.Status.CanReach(update.Status) || !s.Status.Valid()
	if s.Status.IsPending() && update.Status.IsPending() {
		advances = (advances || s.Status == update.Status) && len(update.Attempts) >= len(s.Attempts)
	}
	merged := s
	if advances {
		merged.Status, merged.Error = update.Status, update.Error
		merged.NextAttemptAt, merged.HoldReason = update.NextAttemptAt, update.HoldReason
	} else if update.Status == Sent && s.Status == Sent && s.Error == nil && update.IsFinal() {
		merged.Error = update.Error // the wait for its report has been given up
	}
	if !merged.Status.IsPending() {
		merged.NextAttemptAt, merged.HoldReason = time.Time{}, ""
	}
	if merged.Status == Delivered || merged.Status == Read || merged.Status == Sent && !merged.IsFinal() {
		merged.Error = nil // it was of an earlier attempt
	}
	merged.fillMissing(update)
	if merged.Status == Delivered || merged.Status == Read {
		merged.FailedAt = time.Time{}
	}
	return merged
}

// lastAttemptSent reports whether the provider took the message in the last attempt that we have recorded.
func (s State) lastAttemptSent() bool {
	n := len(s.Attempts)
	return n > 0 && s.Attempts[n-1].Outcome == "sent"
}

// requeuedByProvider returns the state of a message that its provider had taken, but could not deliver for a
// reason that may pass: it is sent again, after ever longer delays. The provider's id tells such a
// report from our own records, and from reports about earlier attempts.
func (s State) requeuedByProvider(report State) State {
	s.Status, s.Error, s.HoldReason = Queued, report.Error, "retry"
	s.NextAttemptAt = report.FailedAt.Add(time.Minute << min(len(s.Attempts), 8))
	s.ProviderID, s.SentAt = "", time.Time{}
	return s
}

// statusTimes returns when the message reached each status that has a time.
func (s *State) statusTimes() [6]*time.Time {
	return [...]*time.Time{
		&s.StoredAt, &s.ScheduledAt, &s.SentAt, &s.DeliveredAt, &s.ReadAt, &s.FailedAt,
	}
}

// fillMissing adds what s does not know yet.
func (s *State) fillMissing(update State) {
	updateTimes := update.statusTimes()
	for i, known := range s.statusTimes() {
		if known.IsZero() {
			*known = *updateTimes[i]
		}
	}
	s.ProviderID = cmp.Or(s.ProviderID, update.ProviderID)
	s.DuplicateOf = cmp.Or(s.DuplicateOf, update.DuplicateOf)
	if hasNewerAttempts(update.Attempts, s.Attempts) {
		s.Attempts = update.Attempts
	}
}

// hasNewerAttempts reports whether one list of attempts goes further than another. Of many, only the latest
// are kept, so it need not be longer.
func hasNewerAttempts(incoming, known []Attempt) bool {
	n := len(incoming)
	if n != len(known) {
		return n > len(known)
	}
	return n > 0 && incoming[n-1].At.After(known[n-1].At)
}

// Equivalent reports whether two states say the same, with times in whole milliseconds.
func (s *State) Equivalent(other *State) bool {
	var a, b [256]byte // without an allocation, as a rule
	return string(s.AppendEncoded(a[:0])) == string(other.AppendEncoded(b[:0]))
}

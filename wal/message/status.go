package message

import (
	"cmp"
	"fmt"
	"slices"
	"time"
)

// Open reports whether the message is neither sent nor at an end. It may move to and fro between
// such statuses.
func (s Status) Open() bool { return s >= Accepted && s <= Sending || s == Scheduled }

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

// CodeNoReport is the code of the Failure of a message that was sent, but of which the provider
// never reported more.
const CodeNoReport = "no_report"

// Ended reports whether nothing of ours will change the status any more: the status is at an end,
// or the message is sent and the wait for a report of it has been given up.
func (s *State) Ended() bool {
	return s.Status.Ended() || s.Status == Sent && s.Error != nil && s.Error.Code == CodeNoReport
}

// Awaited reports whether a report of the message is waited for.
func (s *State) Awaited() bool { return s.Status == Sent && s.Error == nil && !s.SentAt.IsZero() }

// Ended is State.Ended, and true for a message that was sent if its channel EndsAsSent.
func (r *Record) Ended() bool { return r.State.Ended() || r.endedAsSent() }

// endedAsSent is false for a test message, which goes on to delivered.
func (r *Record) endedAsSent() bool { return r.Status == Sent && r.Channel.EndsAsSent() && !r.Test }

// Awaited is State.Awaited, where a report is sure to come.
func (r *Record) Awaited() bool { return r.State.Awaited() && r.Channel.Reported() }

// Final reports whether the message keeps its status for ever. If a provider has taken it, or may
// have, this is only so when there is nothing left to report, or no time. The documentation of the
// statuses is in httpapi/openapi.yaml.
func (r *Record) Final(now time.Time) bool {
	within := r.Channel.traits().reportsFor
	switch {
	case r.Status.Open():
		return false
	case r.Test, within == 0:
		return r.Status != Sent || r.endedAsSent() // others go on to delivered
	case len(ahead[r.Status]) == 0, r.Status == Delivered && !r.Channel.Reported():
		return true
	case r.Status == Undelivered && r.sentOnce():
		return true
	}
	last := r.SentAt
	for _, a := range r.Attempts {
		if a.handedOver() && a.At.After(last) {
			last = a.At
		}
	}
	if r.DeliveredAt.After(last) { // reported before the attempt was recorded
		last = r.DeliveredAt
	}
	return now.Sub(last) >= within
}

// handedOver reports whether the provider has the message from this attempt, or may have it.
func (a *Attempt) handedOver() bool { return a.Outcome == "sent" || a.Outcome == "unknown" }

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

// Heard returns the state of the message after what a report says (Report.State) is merged into it
// now. A final status stays.
func (r *Record) Heard(report State, now time.Time) State {
	s := r.Merge(report)
	if s.Status != r.Status && r.Final(now) {
		return r.State
	}
	return s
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

// TooEarly reports whether a report can't be merged with s yet: a message that its provider gives
// back must first be recorded as sent.
func (r *Report) TooEarly(s State) bool {
	return r.Status == Queued && (s.Status.Open() || !s.taken())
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

// Report is a provider's word about a message that it was given before. Reports come repeatedly, in
// any order, and sometimes before our own record of the sending is written.
type Report struct {
	Channel    Channel
	ProviderID string // the provider's name for the message
	ID         ID     // ours, where the provider gives it back; zero means it does not
	Status     Status // Sent, Delivered, Read, Undelivered or, if it shall be sent again, Queued
	At         time.Time
	Failure    *Failure // why it is Undelivered or Queued; nil otherwise
	Number     string   `json:"-"` // the phone number's id that sent it; not kept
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

// Same reports whether two states say the same, with times in whole milliseconds.
func (s *State) Same(other *State) bool {
	var a, b [256]byte // without an allocation, as a rule
	return string(s.Append(a[:0])) == string(other.Append(b[:0]))
}

// UsageQuery selects the messages of an account that were accepted from From until before To, both
// the beginning of a day in UTC.
type UsageQuery struct {
	Account  string
	From, To time.Time
}

// UsageCount says how many messages of a day (UTC) and a channel have come to a status.
type UsageCount struct {
	Day     time.Time // its beginning
	Channel Channel
	Status  Status
	Count   uint64
}

type Status uint8 // how far a message has got, in a word

// The statuses. The numbers are written to disk; never renumber them.
const (
	Accepted    Status = 1
	Queued      Status = 2
	Sending     Status = 3
	Sent        Status = 4
	Delivered   Status = 5
	Read        Status = 6
	Undelivered Status = 7
	Failed      Status = 8
	Rejected    Status = 9
	Canceled    Status = 10
	Expired     Status = 11
	Duplicate   Status = 12
	Scheduled   Status = 13
	Stored      Status = 14
	Suppressed  Status = 15
)

var statusNames = [...]string{
	Accepted:    "accepted",
	Queued:      "queued",
	Sending:     "sending",
	Sent:        "sent",
	Delivered:   "delivered",
	Read:        "read",
	Undelivered: "undelivered",
	Failed:      "failed",
	Rejected:    "rejected",
	Canceled:    "canceled",
	Expired:     "expired",
	Duplicate:   "duplicate",
	Scheduled:   "scheduled",
	Stored:      "stored",
	Suppressed:  "suppressed",
}

func (s Status) String() string {
	if s.Valid() {
		return statusNames[s]
	}
	return fmt.Sprintf("status(%d)", uint8(s))
}

func (s Status) Valid() bool { return s >= Accepted && s <= Suppressed }

func ParseStatus(name string) (Status, bool) {
	i := max(slices.Index(statusNames[:], name), 0)
	return Status(i), i > 0
}

// ahead has, for each status, all others that a message may still reach, in however many steps.
// Reports may leave out steps, but never lead where the table does not.
var ahead = map[Status][]Status{
	Accepted:  append([]Status{Scheduled, Stored}, aheadOfSending...),
	Scheduled: aheadOfSending,
	Queued:    aheadOfSending,
	Sending:   aheadOfSending, // a retry is queued again
	Sent:      {Delivered, Read, Undelivered},
	Delivered: {Read},
	// What was given up may have arrived: the answer was lost, or late. A report of delivery is the
	// last word.
	Undelivered: {Delivered, Read},
	Failed:      {Delivered, Read},
	Canceled:    {Delivered, Read},
	Expired:     {Delivered, Read},
	Suppressed:  {Delivered, Read},
}

var aheadOfSending = []Status{Queued, Sending, Sent, Delivered, Read, Undelivered, Failed,
	Rejected, Canceled, Expired, Duplicate, Suppressed}

// CanReach reports whether a message in status s may ever be in status t, over one step or several.
func (s Status) CanReach(t Status) bool { return slices.Contains(ahead[s], t) }

// Ended reports whether nothing of ours will change the status any more. A provider's report may.
func (s Status) Ended() bool { return !s.Open() && s != Sent }

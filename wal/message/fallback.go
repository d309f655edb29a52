package message

import (
	"cmp"
	"slices"
	"time"
)

// A fallback message is sent if the message that carries it, the first message, does not arrive.
// The pair is one entry in the WAL. A store saves it as two ordinary messages with consecutive IDs,
// and schedules the fallback for the time at which the first expires. The transaction that changes
// the first's state then applies its FallbackDecision, provided that the stored status of the
// fallback is still Scheduled. A fallback with any other status may be in flight.

// FallbackID returns the ID of the fallback of the message with this ID, if there is one.
func (id ID) FallbackID() ID { return id.next() }

// PairedIDs returns the ID of r's fallback, or that of the message whose fallback r is. An ID that
// does not apply is zero.
func (r *Record) PairedIDs() (fallback, fallbackOf ID) {
	if r.HasFallback {
		fallback = r.ID.FallbackID()
	}
	if r.IsFallback {
		fallbackOf = r.ID.Prev()
	}
	return fallback, fallbackOf
}

// FallbackMessage returns m.Fallback, which must be set, with the fields that it inherits from m.
func (m *Message) FallbackMessage() Message {
	f := *m.Fallback
	f.IsFallback = true
	f.Account, f.Test, f.Priority = m.Account, m.Test, m.Priority
	f.ClientRef, f.Metadata, f.CallbackURL = m.ClientRef, m.Metadata, m.CallbackURL
	f.TraceParent, f.RequestID, f.ContentExpiresAt = m.TraceParent, m.RequestID, m.ContentExpiresAt
	return f
}

// FallbackRecord returns r.Fallback as a record with the status Accepted. It has no sequence
// number, and its TTL counts from the expiry of r.
func (r *Record) FallbackRecord() Record {
	f := Record{
		ID: r.ID.FallbackID(), Message: r.FallbackMessage(),
		AcceptanceTime: r.AcceptanceTime, AgeSinceAcceptance: r.AgeSinceAcceptance,
		State: State{Status: Accepted, MaybeSent: r.MaybeSent},
	}
	f.SendAt = r.ExpiresAt()
	return f
}

// DueAt is SendAt, except for a fallback message that became due earlier.
func (r *Record) DueAt() time.Time {
	if r.IsFallback {
		return cmp.Or(r.ScheduledAt, r.SendAt)
	}
	return r.SendAt
}

// WasAcceptedBefore reports whether a provider had accepted the message before the time t, even if
// it has reported a failure since.
func (s *State) WasAcceptedBefore(t time.Time) bool {
	return (!s.SentAt.IsZero() && s.SentAt.Before(t)) ||
		slices.ContainsFunc(s.Attempts, func(a Attempt) bool {
			return a.Outcome == "sent" && a.At.Before(t)
		})
}

// FallbackDecision is what the state of a first message means for its fallback.
type FallbackDecision int

// The decisions.
const (
	KeepFallbackScheduled FallbackDecision = iota
	CancelFallback
	SendFallback
)

// DecideFallback returns the decision for a message that has a fallback.
func (r *Record) DecideFallback() FallbackDecision {
	hasComplained := r.Error != nil && r.Error.Code == ReasonComplaint
	hasOptedOut := r.Error.IsOptOut() || hasComplained ||
		(r.Status == Suppressed && !r.Error.isSuppressedForBounce())
	switch {
	case r.Status.IsPending(), r.Status == Sent && r.ExpectsReport():
		return KeepFallbackScheduled
	case r.Status.IsSuccessful(), r.Status == Canceled, r.Status == Duplicate,
		hasOptedOut && r.Priority != Critical:
		return CancelFallback
	}
	return SendFallback
}

// NextFallbackState applies a decision to the stored state of r's fallback. A fallback that is to
// be sent stays Scheduled, but is due at now, or at r's SendAt if that is later.
func (r *Record) NextFallbackState(
	decision FallbackDecision, s State, now time.Time,
) (_ State, hasChanged bool) {
	dueAt := time.UnixMilli(max(now.UnixMilli(), r.SendAt.UnixMilli())).UTC()
	switch {
	case s.Status != Scheduled:
	case decision == CancelFallback:
		return s.AsCanceled(), true
	case decision == SendFallback && dueAt.Before(s.ScheduledAt):
		s.ScheduledAt, s.NextAttemptAt = dueAt, dueAt
		return s, true
	}
	return s, false
}

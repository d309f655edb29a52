package sink

import (
	"time"

	"forebay/wal/message"
)

// Arrival is what a message's state says about its provider. If neither HasArrived nor HasFailed is
// set, it says nothing: the message has had no attempt, was canceled, or has failed in a way that
// senders expect; see isExpectedFailure.
type Arrival struct {
	// HasArrived means that the provider has accepted the message, and has reported no failure.
	// HasFailed means that it has rejected or deferred the message or reported a failure, or that
	// the message has expired. A retry or a report can turn either into the other.
	HasArrived, HasFailed bool

	SentAt time.Time
	Error  *message.Failure
}

// ArrivalChange describes a change of a message that has a provider, and is not a test message.
type ArrivalChange struct {
	Record        *message.Record
	Before, After Arrival
}

// isExpectedFailure reports whether a failure says nothing about the provider, however often it
// occurs. People opt out and uninstall apps, and a sender adds a fallback message because many
// recipients cannot be reached. Without one, many unreachable recipients may mean an outage.
func isExpectedFailure(m *message.Message, s *message.State) bool {
	isFinal := s.Status == message.Failed || s.Status == message.Undelivered
	return s.Error.IsOptOut() || s.Error.IsUnregistered() ||
		(m.HasFallback && isFinal && s.Error != nil && s.Error.Category == "recipient")
}

// ArrivalOf returns the Arrival of m in the state s.
func ArrivalOf(m *message.Message, s *message.State) Arrival {
	a := Arrival{SentAt: s.SentAt, Error: s.Error}
	hasSeveralRecipients := len(s.RecipientStates) > 0
	switch {
	case isExpectedFailure(m, s):
	// A provider can accept each attempt and then ask for another, for as long as the message
	// lives. After the first such report, only a report of the delivery counts.
	case s.Status == message.Sent && !hasSeveralRecipients && OutcomeSent.CountIn(s.Attempts) > 1:
		a.HasFailed = true
	case s.Status.IsSuccessful(),
		s.Status.IsPending() && hasSeveralRecipients && !s.SentAt.IsZero():
		a.HasArrived = true
	case s.Status == message.Failed, s.Status == message.Undelivered, s.Status == message.Expired,
		s.Status.IsPending() && s.Error != nil:
		a.HasFailed = true
	}
	return a
}

func (e *SideEffects) collectArrivalChange(r *message.Record, previous *message.State) {
	if r.Test || !r.Channel.HasProviders() || r.Status == message.Stored {
		return
	}
	before, after := ArrivalOf(&r.Message, previous), ArrivalOf(&r.Message, &r.State)
	if before.HasFailed || after.HasFailed || before.HasArrived != after.HasArrived {
		e.arrivalChanges = append(e.arrivalChanges, ArrivalChange{r, before, after})
	}
}

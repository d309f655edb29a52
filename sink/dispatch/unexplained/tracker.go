// Package unexplained decides what becomes of a message after a 2xx or 3xx response that none of
// the provider's rules explains (sink.Classification.IsUnexplained).
//
// Such a response has one of two causes. The provider may accept messages in a way that its
// configuration does not describe, and each retry then sends another copy. Or it has an outage,
// such as a maintenance page or a lack of credit, and nothing is sent. Only the provider's history
// tells them apart: an outage replaces responses that were understood, for every message.
// Responses that have the format of a success, and differ for each message as IDs do, show none.
package unexplained

import (
	"strings"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

const (
	// maxResponses is after how many unexplained responses a message fails, outside an outage.
	maxResponses = 2
	// messagesForOutage is how many messages in a row must get one for that to be an outage.
	messagesForOutage = 3
	// SuspectedOutageDelay gives other messages time to show an outage before one of them fails.
	SuspectedOutageDelay = 5 * time.Second
)

// Verdict says what to do with a message.
type Verdict uint8

const (
	// Retry means that the message gets another attempt, after its usual backoff.
	Retry Verdict = iota
	// RetryLater means that the next attempt must wait for SuspectedOutageDelay.
	RetryLater
	// WaitForRecovery means that the message is retried for as long as the outage lasts.
	WaitForRecovery
	// Fail means that the message fails, and may have been sent.
	Fail
)

// Tracker follows the responses of one provider to one set of credentials. The zero value is ready
// to use. It reads no clock, and is not safe for concurrent use.
type Tracker struct {
	// workedAt is when the provider was last known to accept messages, or zero if it never was.
	workedAt time.Time
	// format is the sink.SendResult.ResponseFormat of the last accepted message.
	format string
	// streak counts the messages in a row whose responses suggest an outage.
	streak int
	// lastText is the response to the last of them.
	lastText string
}

// RecordAccepted records that the provider has accepted a message.
func (t *Tracker) RecordAccepted(format string, now time.Time) {
	*t = Tracker{workedAt: now, format: format}
}

// Judge records the unexplained response err. s is the message's state before the attempt.
func (t *Tracker) Judge(
	s *message.State, err *sink.DeliveryError, format string, now time.Time,
) Verdict {
	earlier, lastAt := earlierResponses(s)
	isPartlySent := strings.HasSuffix(err.ChannelCode, message.PartlySentSuffix)
	if !isPartlySent && !lastAt.After(t.workedAt) {
		t.addToStreak(format, err.Error())
	}

	// Only an outage lets a message outlive its last allowed response. The outage thus survives a
	// restart, a reload and a takeover, which the Tracker does not.
	wasInOutage := earlier >= maxResponses && s.CurrentProvider == "" &&
		s.Error != nil && s.Error.Message == err.Text
	if !isPartlySent && wasInOutage && t.workedAt.IsZero() {
		*t = Tracker{workedAt: now, streak: messagesForOutage}
	}

	mayBeOutage := !isPartlySent && !t.workedAt.IsZero()
	switch {
	case mayBeOutage && t.streak >= messagesForOutage:
		return WaitForRecovery
	case earlier+1 >= maxResponses:
		return Fail
	case mayBeOutage:
		return RetryLater
	}
	return Retry
}

// addToStreak counts a message's response. Once there is an outage, only a success ends it.
func (t *Tracker) addToStreak(format, text string) {
	looksLikeSuccess := format == t.format && text != t.lastText
	if looksLikeSuccess && t.streak < messagesForOutage {
		t.streak = 0
	}
	t.streak++
	t.lastText = text
}

// earlierResponses returns how many unexplained responses a message has had, and when the last one
// arrived. An attempt does not record whether a rule matched, so a 2xx that a rule retries counts
// too, once the message may have been sent.
func earlierResponses(s *message.State) (count int, lastAt time.Time) {
	if !s.MaybeSent {
		return 0, time.Time{}
	}
	for _, a := range s.Attempts {
		isBelow400 := a.ChannelCode >= "200" && a.ChannelCode < "400"
		if isBelow400 && a.Outcome == sink.OutcomeTemporaryFailure.String() {
			count++
			lastAt = a.At.Add(a.Duration)
		}
	}
	return count, lastAt
}

package sink

import (
	"context"
	"errors"
	"net"
	"time"

	"forebay/raftstate/breaker"
	"forebay/wal/message"
)

type End uint8 // how an attempt has ended. The names are used in metrics, in a message's attempts and in the manual

const (
	EndSent      End = iota + 1 // the service has accepted the message
	EndRefused                  // the fault is the recipient's or the content's: the message fails
	EndUnclear                  // an unclassified rejection, such as a bare 550: the message is retried, and may fail later
	EndLater                    // the cause may pass: the message is tried again until it expires
	EndThrottled                // there were too many messages in a short time; this uses up no attempt
	EndStopped                  // the service doesn't let us in at all: its messages wait until an operator acts
	EndUnknown                  // the message was sent, but no answer came: the policy UnknownOutcome decides
	EndUncalled                 // something on our side was not available: this is no attempt, and the message waits briefly
)

var endNames = [...]string{"", "sent", "permanent_failure", "unclassified_failure", "temporary_failure", "throttled", "channel_stopped", "unknown", "not_attempted"}

func (e End) String() string { return endNames[e] }

// Answer is what a kind of answer means. Each channel has a table of them, which is also in
// packaging/doc/delivery.md.
type Answer struct {
	End End
	// Before means that it came before a message was named: it is about the service, and holds for
	// all messages. Whatever is said to a message is about the message, or about what it has in
	// common with others.
	Before bool
	// Health is breaker.Failure if the service could not be reached, or did not answer.
	Health      breaker.Outcome
	After       time.Duration // how long to wait at least, with EndLater and EndThrottled
	Recipient   bool          // it is about this recipient alone, with EndLater and EndThrottled
	Connections bool          // a throttle is for the calls at once, and not for those a second; only with Before
	// Code and Text are for the message's sender. Codes never change, and each has a category. Text
	// never contains our addresses, secrets or long texts from others.
	Code, Text string
}

// categories says for each code whose matter it is.
var categories = map[string]string{
	"invalid_recipient": "recipient", "recipient_unreachable": "recipient", "recipient_refused": "recipient",
	"blocked": "recipient", "opted_out": "recipient", "endpoint_disabled": "recipient", "invalid_content": "content",
	"too_large": "content", "refused_by_policy": "content", "template_error": "content", "window_closed": "content",
	"attachment_unavailable": "content",
	"recipient_rate_limited": "throttle", "channel_rate_limited": "throttle", "channel_unavailable": "channel",
	"channel_timeout": "channel", "outcome_unknown": "channel", "internal": "channel", "channel_auth": "account",
	"channel_restricted": "account", "channel_billing": "account", "expired": "lifecycle",
}

// Meaning is a row of a channel's table of answers. The manual has these, and tests try each of
// them.
type Meaning struct {
	Said string // a code, or a kind of answer in words
	Answer
}

func (a Answer) Category() string { return categories[a.Code] }

// Failure returns what the message's sender reads.
func (a Answer) Failure() *message.Failure {
	return &message.Failure{Code: a.Code, Category: a.Category(), Message: a.Text, Retryable: a.End != EndRefused}
}

// As returns an answer of the same kind with another code and text.
func (a Answer) As(code, text string) Answer {
	a.Code, a.Text = code, text
	return a
}

// Unanswered returns what it means that a call within ctx got no answer but err. text says that
// there was no answer in time. If the call was canceled, nobody is at fault.
func (a Answer) Unanswered(ctx context.Context, err error, text string) Answer {
	var timeout net.Error
	switch {
	case ctx.Err() == context.Canceled:
		a.Health = breaker.Neutral
	case ctx.Err() != nil, errors.Is(err, context.DeadlineExceeded), errors.As(err, &timeout) && timeout.Timeout():
		a.Code, a.Text = "channel_timeout", text
	}
	return a
}

// Err returns the error for an answer of this kind, with the service's own code. It returns nil if
// the message was sent.
func (a Answer) Err(code string, after time.Duration, cause error) error {
	if a.End == EndSent {
		return nil
	}
	a.After = max(after, a.After)
	return &Fault{Answer: a, ChannelCode: code, Cause: cause}
}

// Fault is the error of an attempt that did not end as sent.
type Fault struct {
	Answer
	ChannelCode string // the service's own code; may be empty
	// Cause says for operators what went wrong, in the words of the service or the system. It has
	// no secrets and no recipients (see Quote), and may be nil.
	Cause error
	Said  string // the beginning of the answer for the message's account, from Excerpt; may be empty
}

// Quoting adds the beginning of an answer to the fault that follows from it.
func Quoting(err error, said string) error {
	if f, ok := errors.AsType[*Fault](err); ok {
		f.Said = said
	}
	return err
}

// FaultOf returns the fault for an error of Send, or nil if there is no error.
func FaultOf(err error) *Fault {
	if f, ok := errors.AsType[*Fault](err); ok || err == nil {
		return f
	}
	unknown := Answer{End: EndLater, Health: breaker.Failure}.As("channel_unavailable", "the attempt failed for an unknown reason")
	return &Fault{Answer: unknown, Cause: err}
}

// EndOf returns how an attempt has ended. If f is nil, the message was sent.
func EndOf(f *Fault) End {
	if f == nil {
		return EndSent
	}
	return f.End
}

func (f *Fault) Error() string {
	text := f.Code
	if f.ChannelCode != "" {
		text += " (" + f.ChannelCode + ")"
	}
	if f.Cause != nil {
		return text + ": " + f.Cause.Error()
	}
	return text + ": " + f.Text
}

func (f *Fault) Unwrap() error { return f.Cause }

func (f *Fault) Failure() *message.Failure {
	failure := f.Answer.Failure()
	failure.ChannelCode = f.ChannelCode
	return failure
}

package sink

import (
	"context"
	"errors"
	"net"
	"time"

	"forebay/raftstate/breaker"
	"forebay/wal/message"
)

type Outcome uint8 // how an attempt has ended. The names are used in metrics, in a message's attempts and in the manual

const (
	OutcomeSent                Outcome = iota + 1 // the service has accepted the message
	OutcomePermanentFailure                       // the fault is the recipient's or the content's: the message fails
	OutcomeUnclassifiedFailure                    // an unclassified rejection, such as a bare 550: the message is retried, and may fail later
	OutcomeTemporaryFailure                       // the cause may pass: the message is tried again until it expires
	OutcomeThrottled                              // there were too many messages in a short time; this uses up no attempt
	OutcomeChannelStopped                         // the service doesn't let us in at all: its messages wait until an operator acts
	OutcomeUnknown                                // the message was sent, but no answer came: the policy UnknownOutcome decides
	OutcomeNotAttempted                           // something on our side was not available: this is no attempt, and the message waits briefly
)

var outcomeNames = [...]string{"", "sent", "permanent_failure", "unclassified_failure", "temporary_failure", "throttled", "channel_stopped", "unknown", "not_attempted"}

func (o Outcome) String() string { return outcomeNames[o] }

// Classification is what a kind of answer means. Each channel has a table of them, which is also in
// packaging/doc/delivery.md.
type Classification struct {
	Outcome Outcome
	// ProviderWide means that it came before a message was named: it is about the service, and holds for
	// all messages. Whatever is said to a message is about the message, or about what it has in
	// common with others.
	ProviderWide bool
	// BreakerResult is breaker.Failure if the service could not be reached, or did not answer.
	BreakerResult     breaker.Outcome
	RetryAfter        time.Duration // how long to wait at least, with OutcomeTemporaryFailure and OutcomeThrottled
	RecipientOnly     bool          // it is about this recipient alone, with OutcomeTemporaryFailure and OutcomeThrottled
	LimitsConcurrency bool          // a throttle is for the calls at once, and not for those a second; only with Before
	// Code and Text are for the message's sender. Codes never change, and each has a category. Text
	// never contains our addresses, secrets or long texts from others.
	Code, Text string
}

// categoryByCode says for each code whose matter it is.
var categoryByCode = map[string]string{
	"invalid_recipient": "recipient", "recipient_unreachable": "recipient", "recipient_refused": "recipient",
	"blocked": "recipient", "opted_out": "recipient", "endpoint_disabled": "recipient", "invalid_content": "content",
	"too_large": "content", "refused_by_policy": "content", "template_error": "content", "window_closed": "content",
	"attachment_unavailable": "content",
	"recipient_rate_limited": "throttle", "channel_rate_limited": "throttle", "channel_unavailable": "channel",
	"channel_timeout": "channel", "outcome_unknown": "channel", "internal": "channel", "channel_auth": "account",
	"channel_restricted": "account", "channel_billing": "account", "expired": "lifecycle",
}

// ResponseRule is a row of a channel's table of answers. The manual has these, and tests try each of
// them.
type ResponseRule struct {
	Response string // a code, or a kind of answer in words
	Classification
}

func (c Classification) Category() string { return categoryByCode[c.Code] }

// Failure returns what the message's sender reads.
func (c Classification) Failure() *message.Failure {
	return &message.Failure{Code: c.Code, Category: c.Category(), Message: c.Text, Retryable: c.Outcome != OutcomePermanentFailure}
}

// WithReason returns an answer of the same kind with another code and text.
func (c Classification) WithReason(code, text string) Classification {
	c.Code, c.Text = code, text
	return c
}

// ForNoResponse returns what it means that a call within ctx got no answer but err. text says that
// there was no answer in time. If the call was canceled, nobody is at fault.
func (c Classification) ForNoResponse(ctx context.Context, err error, timeoutText string) Classification {
	var netErr net.Error
	switch {
	case ctx.Err() == context.Canceled:
		c.BreakerResult = breaker.Neutral
	case ctx.Err() != nil, errors.Is(err, context.DeadlineExceeded), errors.As(err, &netErr) && netErr.Timeout():
		c.Code, c.Text = "channel_timeout", timeoutText
	}
	return c
}

// Err returns the error for an answer of this kind, with the service's own code. It returns nil if
// the message was sent.
func (c Classification) Err(channelCode string, retryAfter time.Duration, cause error) error {
	if c.Outcome == OutcomeSent {
		return nil
	}
	c.RetryAfter = max(retryAfter, c.RetryAfter)
	return &DeliveryError{Classification: c, ChannelCode: channelCode, Cause: cause}
}

// DeliveryError is the error of an attempt that did not end as sent.
type DeliveryError struct {
	Classification
	ChannelCode string // the service's own code; may be empty
	// Cause says for operators what went wrong, in the words of the service or the system. It has
	// no secrets and no recipients (see Quote), and may be nil.
	Cause           error
	ResponseExcerpt string // the beginning of the answer for the message's account, from Excerpt; may be empty
}

// WithResponseExcerpt adds the beginning of an answer to the fault that follows from it.
func WithResponseExcerpt(err error, excerpt string) error {
	if deliveryErr, ok := errors.AsType[*DeliveryError](err); ok {
		deliveryErr.ResponseExcerpt = excerpt
	}
	return err
}

// AsDeliveryError returns the fault for an error of Send, or nil if there is no error.
func AsDeliveryError(err error) *DeliveryError {
	if deliveryErr, ok := errors.AsType[*DeliveryError](err); ok || err == nil {
		return deliveryErr
	}
	unknown := Classification{Outcome: OutcomeTemporaryFailure, BreakerResult: breaker.Failure}.WithReason("channel_unavailable", "the attempt failed for an unknown reason")
	return &DeliveryError{Classification: unknown, Cause: err}
}

// OutcomeOf returns how an attempt has ended. If f is nil, the message was sent.
func OutcomeOf(err *DeliveryError) Outcome {
	if err == nil {
		return OutcomeSent
	}
	return err.Outcome
}

func (e *DeliveryError) Error() string {
	text := e.Code
	if e.ChannelCode != "" {
		text += " (" + e.ChannelCode + ")"
	}
	if e.Cause != nil {
		return text + ": " + e.Cause.Error()
	}
	return text + ": " + e.Text
}

func (e *DeliveryError) Unwrap() error { return e.Cause }

func (e *DeliveryError) Failure() *message.Failure {
	failure := e.Classification.Failure()
	failure.ChannelCode = e.ChannelCode
	return failure
}

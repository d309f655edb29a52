package sink

import (
	"context"
	"errors"
	"net"
	"time"

	"forebay/raftstate/breaker"
	"forebay/wal/message"
)

// Outcome is the result of one delivery attempt. Its String form appears in metrics, in a message's
// list of attempts and in the manual.
type Outcome uint8

const (
	// OutcomeSent means that the service accepted the message.
	OutcomeSent Outcome = iota + 1
	// OutcomePermanentFailure means that the recipient or the content was rejected. The message
	// fails.
	OutcomePermanentFailure
	// OutcomeUnclassifiedFailure is a rejection of unknown cause, such as an SMTP 550 reply with no
	// further detail. The message does not fail immediately but is retried.
	OutcomeUnclassifiedFailure
	// OutcomeTemporaryFailure is a transient failure. The message is retried until it expires.
	OutcomeTemporaryFailure
	// OutcomeThrottled means that the service applied a rate limit. The request does not count
	// toward the message's maximum number of attempts.
	OutcomeThrottled
	// OutcomeChannelStopped means that the provider rejects all requests, for example because of
	// invalid credentials. The channel's messages wait until an operator fixes the cause.
	OutcomeChannelStopped
	// OutcomeUnknown means that the request was sent, and that the provider may or may not have
	// accepted the message. Either no response arrived, or the response was inconclusive, such as a
	// proxy's 504. The setting delivery.unknown_outcome decides whether the message is retried. If
	// the setting allows a retry, the dispatcher treats an inconclusive response as
	// OutcomeTemporaryFailure.
	OutcomeUnknown
	// OutcomeNotAttempted means that a local resource was unavailable, so no request was made. It
	// does not count as an attempt, and the message is retried after a short delay.
	OutcomeNotAttempted
)

var outcomeNames = [...]string{
	"", "sent", "permanent_failure", "unclassified_failure", "temporary_failure", "throttled", "channel_stopped",
	"unknown", "not_attempted",
}

func (o Outcome) String() string { return outcomeNames[o] }

// CountIn returns how many of a message's attempts had the outcome o.
func (o Outcome) CountIn(attempts []message.Attempt) (n int) {
	for _, a := range attempts {
		if a.Outcome == o.String() {
			n++
		}
	}
	return n
}

// Classification says how one kind of response is handled. Each channel has a table of
// classifications, which is also documented on the channel's page of the manual.
type Classification struct {
	Outcome Outcome
	// IsProviderWide means that the failure applies to all messages. That is the case if the
	// failure occurred before the provider saw any particular message, for example while connecting
	// or logging in. IsProviderWide is false for a response to a specific message. Such a response
	// counts only against that message and similar messages.
	IsProviderWide bool
	// BreakerResult is breaker.OutcomeFailure if the service was unreachable or did not respond.
	BreakerResult breaker.Outcome
	// RetryAfter is the minimum delay before a retry. It applies to OutcomeTemporaryFailure and
	// OutcomeThrottled.
	RetryAfter time.Duration
	// AffectsRecipientOnly means that the response affects only this recipient. It applies to
	// OutcomeTemporaryFailure and OutcomeThrottled.
	AffectsRecipientOnly bool
	// IsConcurrencyLimit means that the service limits concurrent requests rather than requests per
	// second. It applies only together with IsProviderWide.
	IsConcurrencyLimit bool
	// IsUnexplained marks a 2xx or 3xx response with OutcomeUnknown that may be the provider's way
	// of accepting a message. Every retry would then send another copy.
	IsUnexplained bool
	// Code and Text are shown to the client that submitted the message. Codes are stable, and each
	// belongs to a category. Text never contains internal addresses, secrets or long third-party
	// text.
	Code, Text string
}

// categoryByCode maps each error code to its category, which tells clients where the cause lies.
var categoryByCode = map[string]string{
	"invalid_recipient": "recipient", "recipient_unreachable": "recipient", "recipient_refused": "recipient",
	"blocked": "recipient", "opted_out": "recipient", "endpoint_disabled": "recipient", "invalid_content": "content",
	"too_large": "content", "refused_by_policy": "content", "template_error": "content", "window_closed": "content",
	"attachment_unavailable": "content", "from_not_allowed": "account", "country_not_allowed": "recipient",
	"recipient_rate_limited": "throttle", "channel_rate_limited": "throttle", "channel_unavailable": "channel",
	"channel_timeout": "channel", "outcome_unknown": "channel", "internal": "channel", "channel_auth": "account",
	"channel_restricted": "account", "channel_billing": "account", "expired": "lifecycle",
	"provider_removed": "account", "delivery_failed": "channel",
}

// These texts distinguish errors that share their code with others.
const (
	// NoRouteText blames the sender, but a mistyped country code causes the error too.
	NoRouteText = "The sending number or account cannot send to the recipient's country or carrier."
	// ExpiredText is the whole text if no provider or receiver has held the message up.
	ExpiredText = "the message was not sent within its time to live"
)

// ResponseRule is one row of a channel's table of response classifications. The manual lists the
// rules, and tests exercise each of them.
type ResponseRule struct {
	Response string // a status code, or a description of a kind of response
	Classification
}

// Category returns the category of c.Code, such as "recipient", or "" for an unknown code.
func (c Classification) Category() string { return categoryByCode[c.Code] }

// ToClientVisibleFailure returns the error that is shown to the client that submitted the message.
func (c Classification) ToClientVisibleFailure() *message.Failure {
	return &message.Failure{
		Code: c.Code, Category: c.Category(), Message: c.Text, Retryable: c.Outcome != OutcomePermanentFailure,
	}
}

// WithReason returns a copy of c with the given Code and Text.
func (c Classification) WithReason(code, text string) Classification {
	c.Code, c.Text = code, text
	return c
}

// AdjustForMissingResponse adjusts the classification of a request that failed before a response
// arrived. It takes the request's context and error. If the request timed out, the result has the
// error code channel_timeout and the description timeoutText. If the request was canceled, the
// result does not count against the circuit breaker. Neither does a connection that the node has
// closed to free memory.
func (c Classification) AdjustForMissingResponse(ctx context.Context, err error, timeoutText string) Classification {
	var netErr net.Error
	switch {
	case ctx.Err() == context.Canceled, errors.Is(err, ErrConnectionTooLarge):
		c.BreakerResult = breaker.OutcomeNeutral
	case ctx.Err() != nil, errors.Is(err, context.DeadlineExceeded), errors.As(err, &netErr) && netErr.Timeout():
		c.Code, c.Text = "channel_timeout", timeoutText
	}
	return c
}

// ToError returns the *DeliveryError for a response with this classification, or nil if the outcome
// is OutcomeSent. channelCode is the status code that the provider or webhook receiver returned.
// The error's retry delay is the longer of retryAfter and c.RetryAfter. A cause with a long text,
// which may quote anything that the service has sent, is replaced with its summary.
func (c Classification) ToError(channelCode string, retryAfter time.Duration, cause error) error {
	c.RetryAfter = max(retryAfter, c.RetryAfter)
	return c.toError(InResponse, channelCode, cause)
}

// ToErrorWithoutResponse is like ToError, for an attempt that made no request or got no response.
func (c Classification) ToErrorWithoutResponse(cause error) error {
	return c.toError(NoResponse, "", cause)
}

func (c Classification) toError(source ErrorSource, channelCode string, cause error) error {
	if c.Outcome == OutcomeSent {
		return nil
	}
	if cause != nil && len(cause.Error()) > maxResponseSummaryBytes {
		cause = errors.New(SummarizeResponse(cause.Error()))
	}
	return &DeliveryError{Classification: c, Source: source, ChannelCode: channelCode, Cause: cause}
}

// ErrorSource says whether and how the service told of a DeliveryError.
type ErrorSource uint8

const (
	// NoResponse means that the service has said nothing about the message: no request was made,
	// or it failed before a response arrived.
	NoResponse ErrorSource = iota
	InResponse
	InReport // the service accepted the attempt, and sent the error in a delivery report
)

// DeliveryError is the error of an attempt whose outcome is not OutcomeSent.
type DeliveryError struct {
	Classification
	Source      ErrorSource
	ChannelCode string // the service's own status code; may be empty
	// Cause is the underlying error from the service or the operating system, and is meant for
	// operators. It contains no secrets and no recipient addresses (see SummarizeResponse). It may
	// be nil.
	Cause error
	// ResponseExcerpt is the start of the response, as returned by Excerpt. It is shown to the
	// account that submitted the message, and may be empty.
	ResponseExcerpt string
	// IsResponsePrivate becomes message.Attempt.IsResponsePrivate.
	IsResponsePrivate bool
}

// AddToReport makes r a report of the error e. A permanent error makes the message undelivered. Any
// other queues it again, so the message's Channel must be a ReportClassifier.
func (e *DeliveryError) AddToReport(r *message.Report) {
	r.Status, r.Failure, r.Response = message.Queued, e.Failure(), e.ResponseExcerpt
	if e.Outcome == OutcomePermanentFailure {
		r.Status = message.Undelivered
	}
}

// WithResponseExcerpt sets ResponseExcerpt on the *DeliveryError in err's chain, if there is one,
// and returns err.
func WithResponseExcerpt(err error, excerpt string) error {
	if deliveryErr, ok := errors.AsType[*DeliveryError](err); ok {
		deliveryErr.ResponseExcerpt = excerpt
	}
	return err
}

// AsDeliveryError converts an error from Channel.Send to a *DeliveryError. It returns nil for nil,
// and treats an error of another type as a temporary failure.
func AsDeliveryError(err error) *DeliveryError {
	if deliveryErr, ok := errors.AsType[*DeliveryError](err); ok || err == nil {
		return deliveryErr
	}
	unexpectedFailure := Classification{
		Outcome:       OutcomeTemporaryFailure,
		BreakerResult: breaker.OutcomeFailure,
	}.WithReason("channel_unavailable", "the attempt failed for an unknown reason")
	return &DeliveryError{Classification: unexpectedFailure, Cause: err}
}

// OutcomeOf returns the outcome of an attempt that ended with err. A nil err means OutcomeSent.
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

// Failure converts e to the message.Failure that API clients see. The result includes the status
// code with which the provider or receiver responded.
func (e *DeliveryError) Failure() *message.Failure {
	failure := e.Classification.ToClientVisibleFailure()
	failure.ChannelCode = e.ChannelCode
	return failure
}

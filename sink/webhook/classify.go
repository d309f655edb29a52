package webhook

import (
	"context"
	"errors"
	"net"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/wal/message"
)

const maxRetryAfter = 24 * time.Hour

// Answers that have no status, or one without a row of its own.
const (
	responseSecondRedirect = "3xx for the second time"
	responseOtherStatus    = "5xx and any other"
	responseNotPublic      = "the address does not lead to a public host"
	responseNoConnection   = "no such host, connection refused, certificate not trusted"
	responseMissing        = "connection lost or no answer in time"
)

// newRule says what is meant by a status (410), all of a kind (4xx), or one of the names above.
func newRule(response string, c sink.Classification) sink.ResponseRule {
	return sink.ResponseRule{Response: response, Classification: c}
}

// hostReachable is what an answer of any status says about a host, which many customers may share.
var hostReachable = sink.Classification{Outcome: sink.OutcomeTemporaryFailure, BreakerResult: breaker.Success}

// responseRules are those of receivers, by Standard Webhooks 1.0.0 ("Operational considerations"). Only
// 410 is a receiver's word that it wants nothing more. All others also come from a proxy while a
// receiver is deployed anew, or from one that is being repaired.
//
// Many receivers send a browser on after they have done their work, and do so here, too. So a
// redirected message is posted only once more, and late enough for a proxy to have its receiver
// back.
var responseRules = []sink.ResponseRule{
	newRule("2xx", sink.Classification{Outcome: sink.OutcomeSent}),
	newRule("410", sink.Classification{Outcome: sink.OutcomePermanentFailure, BreakerResult: breaker.Success}.
		WithReason("recipient_refused", "The address answered 410: it wants nothing more.")),
	newRule("429", sink.Classification{Outcome: sink.OutcomeThrottled, BreakerResult: breaker.Success}.
		WithReason("recipient_rate_limited", "The address asks for fewer messages.")),
	newRule("3xx", sink.Classification{Outcome: sink.OutcomeTemporaryFailure, BreakerResult: breaker.Success, RecipientOnly: true, RetryAfter: time.Hour}.
		WithReason("recipient_refused", "The address answered with a redirect. Redirects are not followed.")),
	newRule(responseSecondRedirect, sink.Classification{Outcome: sink.OutcomePermanentFailure, BreakerResult: breaker.Success}.
		WithReason("recipient_refused", "The address answered with a redirect again. Redirects are not followed.")),
	newRule("4xx", hostReachable.WithReason("recipient_refused", "The address refused the message for now.")),
	newRule(responseOtherStatus, hostReachable.WithReason("channel_unavailable", "The address is not available.")),
	// Only for now: where somebody must log in to the network first, every name leads to a private
	// address.
	newRule(responseNotPublic, sink.Classification{Outcome: sink.OutcomeTemporaryFailure}.WithReason("invalid_recipient", "The address does not lead to a public host.")),
	newRule(responseNoConnection, sink.Classification{Outcome: sink.OutcomeTemporaryFailure, ProviderWide: true, BreakerResult: breaker.Failure}.
		WithReason("channel_unavailable", "The address could not be reached.")),
	newRule(responseMissing, sink.Classification{Outcome: sink.OutcomeUnknown, BreakerResult: breaker.Success}.WithReason("channel_unavailable", "The address did not answer.")),
}

// ResponseRules returns what each kind of answer means.
func ResponseRules() []sink.ResponseRule { return slices.Clone(responseRules) }

// lookupClassification returns the answer for the first of the names that has a row.
func lookupClassification(names ...string) sink.Classification {
	for _, name := range names {
		for _, rule := range responseRules {
			if rule.Response == name {
				return rule.Classification
			}
		}
	}
	return hostReachable
}

// teamsErrorPattern is what Microsoft Teams writes into a 200 if it has not taken the message.
var teamsErrorPattern = regexp.MustCompile(`returned HTTP error ([45]\d\d)`)

// effectiveStatus returns the status that an answer means. body is its beginning.
func effectiveStatus(status int, body []byte) int {
	if match := teamsErrorPattern.FindSubmatch(body); match != nil && status == http.StatusOK {
		status, _ = strconv.Atoi(string(match[1]))
	}
	return status
}

// classifyStatus returns what an answer means for the message, after earlier attempts; nil means it is
// delivered.
func classifyStatus(status int, retryAfter time.Duration, priorAttempts []message.Attempt) error {
	code := strconv.Itoa(status)
	statusClass := code[:1] + "xx"
	if statusClass == "3xx" && slices.ContainsFunc(priorAttempts, func(a message.Attempt) bool { return strings.HasPrefix(a.ChannelCode, "3") }) {
		statusClass = responseSecondRedirect
	}
	cause := errors.New("the receiver answered " + strings.TrimSpace(code+" "+http.StatusText(status)))
	return lookupClassification(code, statusClass, responseOtherStatus).Err(code, retryAfter, cause)
}

// noResponseError returns what a call without an answer means. ctx is the context of the attempt, and
// call that of the call.
func noResponseError(ctx, reqCtx context.Context, err error, usedConn *atomic.Pointer[recordingConn]) error {
	if errors.Is(err, errAddressForbidden) {
		return lookupClassification(responseNotPublic).Err("", 0, stripAddress(err))
	}
	classification := lookupClassification(responseNoConnection)
	inconclusive := reqCtx.Err() != nil
	if conn := usedConn.Load(); conn != nil {
		classification = lookupClassification(responseMissing)
		var mayHaveSent bool
		if mayHaveSent, inconclusive = conn.requestState(); !mayHaveSent {
			classification.Outcome = sink.OutcomeTemporaryFailure // nothing of the message was sent
		}
	}
	classification = classification.ForNoResponse(ctx, err, "The address did not answer in time.")
	if inconclusive {
		// That an old connection fails says nothing about the host, nor does a call that has only
		// waited for a connection.
		classification.BreakerResult = breaker.Neutral
	}
	return classification.Err("", 0, stripAddress(err))
}

// stripAddress removes the address from an error, so that the same reason has the same text for all
// hosts.
func stripAddress(err error) error {
	var opErr *net.OpError
	if errors.As(err, &opErr) {
		return opErr.Err
	}
	return err
}

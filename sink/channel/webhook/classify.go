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

// Names of the rows in responseRules that do not correspond to a single status code or class.
const (
	ruleNameSecondRedirect = "3xx for the second time for the same message"
	ruleNameOtherStatus    = "5xx and any other status"
	ruleNameHostNotPublic  = "the URL does not resolve to a public host"
	ruleNameNoConnection   = "no such host, connection refused, certificate not trusted"
	responseLostOrTimedOut = "connection lost or response timed out"
)

// newRule returns a row of the response table. response is a status code ("410"), a status class
// ("4xx"), or one of the response… constants.
func newRule(response string, c sink.Classification) sink.ResponseRule {
	return sink.ResponseRule{Response: response, Classification: c}
}

// failureFromReachableHost classifies a response as a temporary failure of the message, but as a
// success for the host's circuit breaker. Any HTTP response shows that the host is up, and many
// customers may share that host.
var failureFromReachableHost = sink.Classification{
	Outcome: sink.OutcomeTemporaryFailure, BreakerResult: breaker.OutcomeSuccess,
}

// responseRules classifies the responses of receivers, following Standard Webhooks 1.0.0
// ("Operational considerations"). Only 410 means that a receiver wants no more messages. After any
// other error status, the message is retried. Such a status may come from a proxy during a
// deployment, or from a receiver with a bug that will be fixed.
//
// After a redirect, the message is retried only once. Many receivers process a request and then
// redirect, as they would for a browser, so each retry may deliver a duplicate. The redirect may
// also come from a proxy whose backend is down, so the one retry is delayed long enough for the
// backend to recover.
var responseRules = []sink.ResponseRule{
	newRule("2xx", sink.Classification{Outcome: sink.OutcomeSent}),
	newRule("410", sink.Classification{Outcome: sink.OutcomePermanentFailure, BreakerResult: breaker.OutcomeSuccess}.
		WithReason("recipient_refused",
			"The receiver responded with 410 Gone: it accepts no more messages.")),
	newRule("429", sink.Classification{Outcome: sink.OutcomeThrottled, BreakerResult: breaker.OutcomeSuccess}.
		WithReason("recipient_rate_limited", "The receiver is rate limiting requests.")),
	newRule("3xx", sink.Classification{
		Outcome:              sink.OutcomeTemporaryFailure,
		BreakerResult:        breaker.OutcomeSuccess,
		AffectsRecipientOnly: true,
		RetryAfter:           time.Hour,
	}.WithReason("recipient_refused",
		"The receiver responded with a redirect. Redirects are not followed.")),
	newRule(ruleNameSecondRedirect, sink.Classification{
		Outcome:       sink.OutcomePermanentFailure,
		BreakerResult: breaker.OutcomeSuccess,
	}.WithReason("recipient_refused",
		"The receiver responded with a second redirect. Redirects are not followed.")),
	newRule("4xx", failureFromReachableHost.WithReason("recipient_refused",
		"The receiver rejected the message, possibly temporarily.")),
	newRule(ruleNameOtherStatus, failureFromReachableHost.WithReason("channel_unavailable",
		"The receiver is unavailable.")),
	// Treat a host without a public address as a temporary failure. The cause may be a captive
	// portal on this node's network, which makes every host name resolve to a private address.
	newRule(ruleNameHostNotPublic,
		sink.Classification{Outcome: sink.OutcomeTemporaryFailure}.WithReason("invalid_recipient",
			"The URL does not resolve to a public host.")),
	newRule(ruleNameNoConnection, sink.Classification{
		Outcome:        sink.OutcomeTemporaryFailure,
		IsProviderWide: true,
		BreakerResult:  breaker.OutcomeFailure,
	}.WithReason("channel_unavailable", "The receiver could not be reached.")),
	newRule(responseLostOrTimedOut, sink.Classification{
		Outcome:       sink.OutcomeUnknown,
		BreakerResult: breaker.OutcomeSuccess,
	}.WithReason("channel_unavailable", "The receiver did not respond.")),
}

// ResponseRules returns a copy of the table that maps HTTP responses to attempt outcomes.
func ResponseRules() []sink.ResponseRule { return slices.Clone(responseRules) }

// lookupClassification tries names in order, and returns the classification for the first name that
// has a rule in responseRules. If no name has a rule, it returns failureFromReachableHost.
func lookupClassification(names ...string) sink.Classification {
	for _, name := range names {
		for _, rule := range responseRules {
			if rule.Response == name {
				return rule.Classification
			}
		}
	}
	return failureFromReachableHost
}

// Microsoft Teams connectors report an error in the body of a 200 response. See "Rate limiting for
// connectors" at
// https://learn.microsoft.com/microsoftteams/platform/webhooks-and-connectors/how-to/connectors-using.
var (
	// teamsHostPattern matches the hosts in Microsoft Teams connector URLs. These include the hosts
	// of the US government cloud, and the older hosts that were shared by all tenants.
	teamsHostPattern = regexp.MustCompile(
		`(?i)^(.+\.webhook|outlook)\.(office\.com|office365\.com|office365\.us)\.?$`)
	teamsErrorPattern = regexp.MustCompile(`returned HTTP error ([45]\d\d)`)
)

// effectiveStatusCode returns the HTTP status code by which to classify a response from host. body
// is the beginning of the response body. Normally the result is the status argument. If Microsoft
// Teams reports an error in the body of a 200 response, the result is the code in the body.
// Response bodies from other hosts are not interpreted: a receiver may echo text from the event,
// and that text could be mistaken for an error.
func effectiveStatusCode(host string, status int, body []byte) int {
	if status != http.StatusOK {
		return status
	}
	match := teamsErrorPattern.FindSubmatch(body)
	if match != nil && teamsHostPattern.MatchString(host) {
		status, _ = strconv.Atoi(string(match[1]))
	}
	return status
}

// classifyStatus returns the delivery error for a status code, or nil if the message was delivered.
// A redirect is classified as ruleNameSecondRedirect if one of priorAttempts was also redirected.
func classifyStatus(status int, retryAfter time.Duration, priorAttempts []message.Attempt) error {
	code := strconv.Itoa(status)
	statusClass := code[:1] + "xx"
	if statusClass == "3xx" && slices.ContainsFunc(priorAttempts, func(a message.Attempt) bool {
		return strings.HasPrefix(a.ChannelCode, "3")
	}) {
		statusClass = ruleNameSecondRedirect
	}
	classification := lookupClassification(code, statusClass, ruleNameOtherStatus)
	if classification.Outcome == sink.OutcomeSent {
		return nil
	}
	cause := errors.New("the receiver responded with " + strings.TrimSpace(code+" "+http.StatusText(status)))
	return classification.ToError(code, retryAfter, cause)
}

// classifyNoResponse classifies a request that failed without a response. ctx is the context of the
// attempt. reqCtx is a child of ctx that also has the request timeout.
func classifyNoResponse(ctx, reqCtx context.Context, err error, usedConn *atomic.Pointer[responseRecordingConn]) error {
	if errors.Is(err, errAddressForbidden) {
		return lookupClassification(ruleNameHostNotPublic).ToErrorWithoutResponse(stripAddressFromError(err))
	}
	classification := lookupClassification(ruleNameNoConnection)
	inconclusive := reqCtx.Err() != nil
	if conn := usedConn.Load(); conn != nil {
		classification = lookupClassification(responseLostOrTimedOut)
		var mayHaveSent bool
		if mayHaveSent, inconclusive = conn.requestSendState(); !mayHaveSent {
			// No part of the request was written to the connection, so a retry cannot deliver the
			// webhook twice.
			classification.Outcome = sink.OutcomeTemporaryFailure
		}
	}
	classification = classification.AdjustForMissingResponse(ctx, err, "The receiver did not respond in time.")
	if inconclusive {
		// Two kinds of failure say nothing about the host's health, so they do not count against
		// its circuit breaker: a failure on a reused connection, and a request whose context ended
		// while it was waiting for a connection.
		classification.BreakerResult = breaker.OutcomeNeutral
	}
	return classification.ToErrorWithoutResponse(stripAddressFromError(err))
}

// stripAddressFromError removes the network address from an error, so that the same failure has the
// same text for every host.
func stripAddressFromError(err error) error {
	var opErr *net.OpError
	if errors.As(err, &opErr) {
		return opErr.Err
	}
	return err
}

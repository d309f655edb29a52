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
	redirected  = "3xx for the second time"
	otherStatus = "5xx and any other"
	notPublic   = "the address does not lead to a public host"
	unconnected = "no such host, connection refused, certificate not trusted"
	noAnswer    = "connection lost or no answer in time"
)

// row says what is meant by a status (410), all of a kind (4xx), or one of the names above.
func row(said string, a sink.Classification) sink.ResponseRule {
	return sink.ResponseRule{Response: said, Classification: a}
}

// works is what an answer of any status says about a host, which many customers may share.
var works = sink.Classification{Outcome: sink.OutcomeRetryLater, BreakerResult: breaker.Success}

// answers are those of receivers, by Standard Webhooks 1.0.0 ("Operational considerations"). Only
// 410 is a receiver's word that it wants nothing more. All others also come from a proxy while a
// receiver is deployed anew, or from one that is being repaired.
//
// Many receivers send a browser on after they have done their work, and do so here, too. So a
// redirected message is posted only once more, and late enough for a proxy to have its receiver
// back.
var answers = []sink.ResponseRule{
	row("2xx", sink.Classification{Outcome: sink.OutcomeSent}),
	row("410", sink.Classification{Outcome: sink.OutcomeRejected, BreakerResult: breaker.Success}.
		WithReason("recipient_refused", "The address answered 410: it wants nothing more.")),
	row("429", sink.Classification{Outcome: sink.OutcomeThrottled, BreakerResult: breaker.Success}.
		WithReason("recipient_rate_limited", "The address asks for fewer messages.")),
	row("3xx", sink.Classification{Outcome: sink.OutcomeRetryLater, BreakerResult: breaker.Success, RecipientOnly: true, RetryAfter: time.Hour}.
		WithReason("recipient_refused", "The address answered with a redirect. Redirects are not followed.")),
	row(redirected, sink.Classification{Outcome: sink.OutcomeRejected, BreakerResult: breaker.Success}.
		WithReason("recipient_refused", "The address answered with a redirect again. Redirects are not followed.")),
	row("4xx", works.WithReason("recipient_refused", "The address refused the message for now.")),
	row(otherStatus, works.WithReason("channel_unavailable", "The address is not available.")),
	// Only for now: where somebody must log in to the network first, every name leads to a private
	// address.
	row(notPublic, sink.Classification{Outcome: sink.OutcomeRetryLater}.WithReason("invalid_recipient", "The address does not lead to a public host.")),
	row(unconnected, sink.Classification{Outcome: sink.OutcomeRetryLater, ProviderWide: true, BreakerResult: breaker.Failure}.
		WithReason("channel_unavailable", "The address could not be reached.")),
	row(noAnswer, sink.Classification{Outcome: sink.OutcomeUnknown, BreakerResult: breaker.Success}.WithReason("channel_unavailable", "The address did not answer.")),
}

// Answers returns what each kind of answer means.
func Answers() []sink.ResponseRule { return slices.Clone(answers) }

// means returns the answer for the first of the names that has a row.
func means(names ...string) sink.Classification {
	for _, name := range names {
		for _, a := range answers {
			if a.Response == name {
				return a.Classification
			}
		}
	}
	return works
}

// hidden is what Microsoft Teams writes into a 200 if it has not taken the message.
var hidden = regexp.MustCompile(`returned HTTP error ([45]\d\d)`)

// actual returns the status that an answer means. body is its beginning.
func actual(status int, body []byte) int {
	if found := hidden.FindSubmatch(body); found != nil && status == http.StatusOK {
		status, _ = strconv.Atoi(string(found[1]))
	}
	return status
}

// judge returns what an answer means for the message, after earlier attempts; nil means it is
// delivered.
func judge(status int, after time.Duration, earlier []message.Attempt) error {
	code := strconv.Itoa(status)
	kind := code[:1] + "xx"
	if kind == "3xx" && slices.ContainsFunc(earlier, func(a message.Attempt) bool { return strings.HasPrefix(a.ChannelCode, "3") }) {
		kind = redirected
	}
	cause := errors.New("the receiver answered " + strings.TrimSpace(code+" "+http.StatusText(status)))
	return means(code, kind, otherStatus).Err(code, after, cause)
}

// unanswered returns what a call without an answer means. ctx is the context of the attempt, and
// call that of the call.
func unanswered(ctx, call context.Context, err error, got *atomic.Pointer[connection]) error {
	if errors.Is(err, errForbidden) {
		return means(notPublic).Err("", 0, scrubbed(err))
	}
	a := means(unconnected)
	unsure := call.Err() != nil
	if conn := got.Load(); conn != nil {
		a = means(noAnswer)
		var left bool
		if left, unsure = conn.progress(); !left {
			a.Outcome = sink.OutcomeRetryLater // nothing of the message was sent
		}
	}
	a = a.ForNoResponse(ctx, err, "The address did not answer in time.")
	if unsure {
		// That an old connection fails says nothing about the host, nor does a call that has only
		// waited for a connection.
		a.BreakerResult = breaker.Neutral
	}
	return a.Err("", 0, scrubbed(err))
}

// scrubbed removes the address from an error, so that the same reason has the same text for all
// hosts.
func scrubbed(err error) error {
	var network *net.OpError
	if errors.As(err, &network) {
		return network.Err
	}
	return err
}

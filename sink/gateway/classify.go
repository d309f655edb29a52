package gateway

import (
	"bytes"
	"context"
	"errors"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/go-json-experiment/json/jsontext"

	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/wal/message"
)

const maxRetryAfter = time.Hour

// What the answers of a service mean. Nothing is known of it but HTTP (RFC 9110 §15).
var (
	accepted     = sink.Classification{Outcome: sink.OutcomeSent}
	unclassified = sink.Classification{Outcome: sink.OutcomeUnclassifiedFailure}.
			WithReason("invalid_content", "The service refused the message.")
	rejected = sink.Classification{Outcome: sink.OutcomePermanentFailure}.
			WithReason("recipient_refused", "The recipient takes no messages from this sender.")
	authFailed = sink.Classification{Outcome: sink.OutcomeChannelStopped}.
			WithReason("channel_auth", "The service does not let the sender in.")
	rateLimited = sink.Classification{Outcome: sink.OutcomeThrottled}.
			WithReason("channel_rate_limited", "The service asks for fewer messages.")
	providerUnavailable = sink.Classification{Outcome: sink.OutcomeTemporaryFailure, BreakerResult: breaker.Failure}.
				WithReason("channel_unavailable", "The service is not available.")
	retryLater = sink.Classification{Outcome: sink.OutcomeTemporaryFailure}.
			WithReason("channel_unavailable", "The service could not handle the message.")
	renderFailed = sink.Classification{Outcome: sink.OutcomePermanentFailure}.
			WithReason("invalid_content", "The message does not fit the sender's templates.")
	addressForbidden = sink.Classification{Outcome: sink.OutcomeChannelStopped, ProviderWide: true}.
				WithReason("channel_unavailable", "The sender may not reach the service's address.")
	noConnection = sink.Classification{Outcome: sink.OutcomeTemporaryFailure, ProviderWide: true, BreakerResult: breaker.Failure}.
			WithReason("channel_unavailable", "The service could not be reached.")
	noResponse = sink.Classification{Outcome: sink.OutcomeUnknown, BreakerResult: breaker.Failure}.
			WithReason("channel_unavailable", "The service did not answer.")
)

// ResponseRules returns what each kind of answer means.
func ResponseRules() []sink.ResponseRule {
	return []sink.ResponseRule{
		{Response: "2xx", Classification: accepted},
		{Response: "2xx, but the field in `ok_pointer` is not true", Classification: unclassified},
		{Response: "a status in `rejection_statuses`", Classification: rejected},
		{Response: "401, 403", Classification: authFailed},
		{Response: "429", Classification: rateLimited},
		{Response: "any other 4xx", Classification: unclassified},
		{Response: "502, 503, 504", Classification: providerUnavailable},
		{Response: "any other", Classification: retryLater},
		{Response: "a template fails for this message", Classification: renderFailed},
		{Response: "a private address that is not in `allow_cidrs`", Classification: addressForbidden},
		{Response: "no such host, connection refused, certificate not trusted", Classification: noConnection},
		{Response: "connection lost or no answer in time", Classification: noResponse},
	}
}

type response struct {
	status     int
	retryAfter time.Duration // what Retry-After asks for
	body       []byte
}

func (s *Settings) classify(r response) sink.Classification {
	switch status := r.status; {
	case status/100 == 2 && s.OKPointer != "" && jsonValueAt(r.body, s.OKPointer) != "true":
		return unclassified
	case status/100 == 2:
		return accepted
	case slices.Contains(s.RejectedStatuses, status):
		return rejected
	case status == http.StatusUnauthorized, status == http.StatusForbidden:
		return authFailed
	case status == http.StatusTooManyRequests:
		return rateLimited
	case status/100 == 4:
		return unclassified
	case status >= http.StatusBadGateway && status <= http.StatusGatewayTimeout:
		return providerUnavailable
	}
	return retryLater
}

// resultOf returns how an attempt has ended that got a reply.
func (c *Channel) resultOf(r response, m *message.Message, secrets []string) (sink.SendResult, error) {
	code, classification := strconv.Itoa(r.status), c.settings.classify(r)
	if classification.Outcome == sink.OutcomeSent {
		// It counts even without an id: otherwise the message would be sent twice. The rest of the
		// answer is not kept, as services speak of the operator's account and of prices there.
		id := sink.Summarize(jsonValueAt(r.body, c.settings.IDPointer), secrets...)
		id = strings.ReplaceAll(id, " ", "_") // see message.BareProviderID
		return sink.SendResult{ProviderID: id, ChannelCode: code}, nil
	}
	secrets = slices.Concat(secrets, c.literalSecrets) // an id may well have a word of the path, though
	body := string(r.body)
	redacted := slices.Concat(secrets, personalData(m))
	cause := sink.Summarize("the service answered "+code+" "+body, redacted...)
	err := classification.Err(code, r.retryAfter, errors.New(cause))
	if classification.Outcome == sink.OutcomeChannelStopped {
		return sink.SendResult{}, err // the answer is about the operator's account
	}
	return sink.SendResult{}, sink.WithResponseExcerpt(err, sink.Excerpt(body, secrets...))
}

// noResponseError returns what a call without a reply means. left says that the service may have got
// something of it.
func noResponseError(ctx context.Context, err error, mayHaveSent bool, secrets []string) error {
	cause := errors.New(sink.Summarize(err.Error(), secrets...))
	classification := noConnection
	switch {
	case errors.Is(err, errAddressForbidden):
		return addressForbidden.Err("", 0, cause)
	case mayHaveSent:
		classification = noResponse
	}
	return classification.ForNoResponse(ctx, err, "The service did not answer in time.").Err("", 0, cause)
}

// jsonValueAt returns the text, number or truth value to which a pointer leads in JSON, or "". It reads
// no further than that, so the end of the JSON may be missing.
func jsonValueAt(body []byte, pointer string) string {
	if pointer == "" {
		return ""
	}
	depth := strings.Count(pointer, "/")
	d := jsontext.NewDecoder(bytes.NewReader(body),
		jsontext.AllowDuplicateNames(true), jsontext.AllowInvalidUTF8(true))
	for {
		token, err := d.ReadToken()
		if err != nil {
			return ""
		}
		if d.StackDepth() != depth || !strings.ContainsRune(`"0tf`, rune(token.Kind())) {
			continue
		}
		container, tokens := d.StackIndex(depth)
		isName := container == '{' && tokens%2 == 1
		value := token.String()
		if !isName && string(d.StackPointer()) == pointer {
			return value
		}
	}
}

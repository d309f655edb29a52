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
	taken = sink.Classification{Outcome: sink.OutcomeSent}
	notOK = sink.Classification{Outcome: sink.OutcomeUnclassified}.
		WithReason("invalid_content", "The service refused the message.")
	refused = sink.Classification{Outcome: sink.OutcomeRejected}.
		WithReason("recipient_refused", "The recipient takes no messages from this sender.")
	barred = sink.Classification{Outcome: sink.OutcomeChannelStopped}.
		WithReason("channel_auth", "The service does not let the sender in.")
	tooFast = sink.Classification{Outcome: sink.OutcomeThrottled}.
		WithReason("channel_rate_limited", "The service asks for fewer messages.")
	away = sink.Classification{Outcome: sink.OutcomeRetryLater, BreakerResult: breaker.Failure}.
		WithReason("channel_unavailable", "The service is not available.")
	later = sink.Classification{Outcome: sink.OutcomeRetryLater}.
		WithReason("channel_unavailable", "The service could not handle the message.")
	unwritable = sink.Classification{Outcome: sink.OutcomeRejected}.
			WithReason("invalid_content", "The message does not fit the sender's templates.")
	forbidden = sink.Classification{Outcome: sink.OutcomeChannelStopped, ProviderWide: true}.
			WithReason("channel_unavailable", "The sender may not reach the service's address.")
	unconnected = sink.Classification{Outcome: sink.OutcomeRetryLater, ProviderWide: true, BreakerResult: breaker.Failure}.
			WithReason("channel_unavailable", "The service could not be reached.")
	noAnswer = sink.Classification{Outcome: sink.OutcomeUnknown, BreakerResult: breaker.Failure}.
			WithReason("channel_unavailable", "The service did not answer.")
)

// Answers returns what each kind of answer means.
func Answers() []sink.ResponseRule {
	return []sink.ResponseRule{
		{Response: "2xx", Classification: taken},
		{Response: "2xx, but the field in `ok_pointer` is not true", Classification: notOK},
		{Response: "a status in `rejection_statuses`", Classification: refused},
		{Response: "401, 403", Classification: barred},
		{Response: "429", Classification: tooFast},
		{Response: "any other 4xx", Classification: notOK},
		{Response: "502, 503, 504", Classification: away},
		{Response: "any other", Classification: later},
		{Response: "a template fails for this message", Classification: unwritable},
		{Response: "a private address that is not in `allow_cidrs`", Classification: forbidden},
		{Response: "no such host, connection refused, certificate not trusted", Classification: unconnected},
		{Response: "connection lost or no answer in time", Classification: noAnswer},
	}
}

type reply struct {
	status int
	after  time.Duration // what Retry-After asks for
	body   []byte
}

func (s *Settings) meaning(r reply) sink.Classification {
	switch status := r.status; {
	case status/100 == 2 && s.OK != "" && valueAt(r.body, s.OK) != "true":
		return notOK
	case status/100 == 2:
		return taken
	case slices.Contains(s.Refused, status):
		return refused
	case status == http.StatusUnauthorized, status == http.StatusForbidden:
		return barred
	case status == http.StatusTooManyRequests:
		return tooFast
	case status/100 == 4:
		return notOK
	case status >= http.StatusBadGateway && status <= http.StatusGatewayTimeout:
		return away
	}
	return later
}

// judge returns how an attempt has ended that got a reply.
func (c *Channel) judge(r reply, m *message.Message, secrets []string) (sink.SendResult, error) {
	code, means := strconv.Itoa(r.status), c.settings.meaning(r)
	if means.Outcome == sink.OutcomeSent {
		// It counts even without an id: otherwise the message would be sent twice. The rest of the
		// answer is not kept, as services speak of the operator's account and of prices there.
		id := sink.Summarize(valueAt(r.body, c.settings.ID), secrets...)
		id = strings.ReplaceAll(id, " ", "_") // see message.BareProviderID
		return sink.SendResult{ProviderID: id, ChannelCode: code}, nil
	}
	secrets = slices.Concat(secrets, c.pasted) // an id may well have a word of the path, though
	said := string(r.body)
	hidden := slices.Concat(secrets, private(m))
	cause := sink.Summarize("the service answered "+code+" "+said, hidden...)
	err := means.Err(code, r.after, errors.New(cause))
	if means.Outcome == sink.OutcomeChannelStopped {
		return sink.SendResult{}, err // the answer is about the operator's account
	}
	return sink.SendResult{}, sink.WithResponseExcerpt(err, sink.Excerpt(said, secrets...))
}

// unanswered returns what a call without a reply means. left says that the service may have got
// something of it.
func unanswered(ctx context.Context, err error, left bool, secrets []string) error {
	cause := errors.New(sink.Summarize(err.Error(), secrets...))
	means := unconnected
	switch {
	case errors.Is(err, errForbidden):
		return forbidden.Err("", 0, cause)
	case left:
		means = noAnswer
	}
	return means.ForNoResponse(ctx, err, "The service did not answer in time.").Err("", 0, cause)
}

// valueAt returns the text, number or truth value to which a pointer leads in JSON, or "". It reads
// no further than that, so the end of the JSON may be missing.
func valueAt(body []byte, pointer string) string {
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
		within, tokens := d.StackIndex(depth)
		isName := within == '{' && tokens%2 == 1
		value := token.String()
		if !isName && string(d.StackPointer()) == pointer {
			return value
		}
	}
}

package outbox

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/go-json-experiment/json/jsontext"

	"forebay/httpapi/client"
)

const (
	requestTimeout = 10 * time.Second
	// submitTimeBudget is the time after which submitter.submit starts no further request.
	submitTimeBudget = time.Second
	// maxBatchBodyBytes limits the body of a batch request. The value is well below nginx's default
	// limit of 1 MiB. A larger message is sent alone.
	maxBatchBodyBytes = 256 << 10

	// defaultRetryAfter is how long to wait after a temporary rejection that does not specify a
	// retry delay, such as the rejection for a suspended account.
	defaultRetryAfter = 5 * time.Second
	// maxRetryAfter caps the delay that a rejection asks for. When a monthly quota is exhausted,
	// the rejection may ask for weeks, but the account's plan may be upgraded at any time.
	maxRetryAfter = time.Minute
)

// errWrongURL means that the URL does not lead to Forebay's public API.
var errWrongURL = errors.New("check that --url leads to Forebay's public API")

// errUnreplicated means that Forebay has accepted a message, but that the message would be lost
// with one node's disk. The message's row must be kept and submitted again.
var errUnreplicated = errors.New("the Forebay node can neither replicate messages nor store them " +
	"in its database, so their rows are kept; see `forebay status`")

// permanentRejectionCodes lists the API error codes for which a retry cannot help, because the
// problem lies with the message itself or with its account. Any other rejection is treated as
// temporary.
var permanentRejectionCodes = []client.ProblemCode{
	client.ProblemCodeMalformed, client.ProblemCodeForbidden, client.ProblemCodeTooLarge,
	client.ProblemCodeInvalid, client.ProblemCodeIdempotencyMismatch,
	client.ProblemCodeHeadersTooLarge,
}

func isPermanentRejection(rejection *client.Error) bool {
	return slices.Contains(permanentRejectionCodes, rejection.Code)
}

// submitter submits messages to Forebay's public API. It knows nothing about the outbox table, and
// is safe for concurrent use.
type submitter struct {
	api       *client.Client
	transport *http.Transport
}

// submission is a message in the JSON format of POST /v1/messages, with its idempotency key.
type submission struct {
	idempotencyKey string
	message        []byte
}

func newSubmitter(cfg Config) (*submitter, error) {
	transport := &http.Transport{
		DialContext:           cfg.Dial,
		TLSClientConfig:       cfg.TLS,
		MaxIdleConnsPerHost:   maxConcurrentBatches,
		ExpectContinueTimeout: time.Second,
	}
	api, err := client.New(client.Config{
		URL: cfg.URL, Key: cfg.APIKey, Timeout: requestTimeout, Transport: transport,
		MaxAttempts: 1, // the poller must not wait for a retry inside a transaction
	})
	if err != nil {
		return nil, err
	}
	return &submitter{api: api, transport: transport}, nil
}

func (s *submitter) close() { s.transport.CloseIdleConnections() }

// checkURL posts an empty batch, and returns nil if the response comes from Forebay's public API.
// It returns a configError if the URL or the API key cannot work.
func (s *submitter) checkURL(ctx context.Context) error {
	_, err := s.postBatch(ctx, "", nil)
	_, rejectedByForebay := errors.AsType[*client.Error](err)
	switch {
	// The rejection came from Forebay, which proves that the URL is right. A rejection is normal
	// with a platform API key, for example: such a key requires each request to name an account,
	// and this request names none.
	case rejectedByForebay:
		return nil
	case errors.Is(err, errWrongURL):
		return configError{err}
	case isMisconfiguredURL(err), errors.Is(err, http.ErrSchemeMismatch):
		return configErrorf("%w; %w", err, errWrongURL)
	}
	return err
}

// submit submits an account's messages in order. It may stop early, in which case only the first
// len(results) submissions have a result. A result is nil if Forebay accepted the message, and
// otherwise gives the reason for the rejection.
//
// submit stops after a temporary rejection, after a failed request, or when submitTimeBudget is
// used up. The results are valid even if the error is not nil. A message without a result may or
// may not have been accepted.
//
// If Forebay cannot replicate a message, submit repeats that message and the following ones in
// requests of their own, each of which waits until Forebay's database has stored the message.
func (s *submitter) submit(
	ctx context.Context, account string, submissions []submission,
) (results []*client.Error, err error) {
	start, maxBodyBytes := time.Now(), maxBatchBodyBytes
	sendUnbatchedIndex := -1 // the index of a message that needs a request of its own
	waitUntilStored := false
	for len(results) < len(submissions) {
		remaining := submissions[len(results):]
		if len(results) == sendUnbatchedIndex || waitUntilStored {
			remaining = remaining[:1]
		}
		body, lineCount := encodeBatch(remaining, maxBodyBytes)

		isBatch := lineCount > 1
		var newResults []*client.Error
		if isBatch {
			newResults, err = s.postBatch(ctx, account, body)
		} else {
			newResults, err = s.postMessage(ctx, account, remaining[0], waitUntilStored)
		}

		rejection, requestRejected := errors.AsType[*client.Error](err)
		batchingRejectionIndex := slices.IndexFunc(newResults, maySucceedUnbatched)
		switch {
		case isBatch && requestRejected && isPermanentRejection(rejection),
			isBatch && errors.Is(err, errWrongURL):
			// The whole request was rejected, but the cause may be the batch's size or a single
			// message. For example, a proxy responds to a large batch with 413, and a web
			// application firewall may respond with 403. Retry with a smaller batch.
			maxBodyBytes = len(body) / 2
			continue
		case batchingRejectionIndex >= 0:
			results = append(results, newResults[:batchingRejectionIndex]...)
			sendUnbatchedIndex = len(results)
			continue
		case errors.Is(err, errUnreplicated) && !waitUntilStored:
			results, waitUntilStored = append(results, newResults...), true
			continue
		case requestRejected:
			newResults = []*client.Error{rejection}
		case err != nil:
			return results, err
		}

		results = append(results, newResults...)
		last := results[len(results)-1]
		mustWait := last != nil && !isPermanentRejection(last)
		if mustWait || time.Since(start) > submitTimeBudget {
			break
		}
	}

	return results, nil
}

// maySucceedUnbatched reports whether a message that was rejected in a batch might be accepted in
// a request of its own. That is possible for two rejections:
//   - TooLarge, because a batch line holds the idempotency key in addition to the message.
//   - Malformed, because the batch may have been cut off in the middle of the line.
func maySucceedUnbatched(result *client.Error) bool {
	return result != nil &&
		(result.Code == client.ProblemCodeTooLarge || result.Code == client.ProblemCodeMalformed)
}

// encodeBatch encodes a prefix of submissions as NDJSON. It stops at the first message that would
// exceed maxBytes or cannot be written as one line.
func encodeBatch(submissions []submission, maxBytes int) (body []byte, lineCount int) {
	for _, s := range submissions {
		line, ok := s.encodeLine()
		if !ok || len(body)+len(line) > maxBytes {
			break
		}
		body = append(body, line...)
		lineCount++
	}
	return body, lineCount
}

// encodeLine returns the message and its idempotency key as one line of a batch request. ok is
// false unless the message is a JSON object with at least one member.
//
// Line breaks in the message are replaced with spaces, which does not change the meaning of JSON.
// The exception is the "payload" member, which must reach its receiver byte for byte. If that
// member contains a line break, ok is false.
func (s submission) encodeLine() (line []byte, ok bool) {
	members, isObject := bytes.CutPrefix(bytes.TrimSpace(s.message), []byte("{"))
	key, err := jsontext.AppendQuote(nil, s.idempotencyKey)
	if err != nil || !isObject || string(bytes.TrimSpace(members)) == "}" {
		return nil, false
	}
	if bytes.ContainsRune(members, '\n') {
		start, end := findJSONMember(s.message, "payload")
		if bytes.ContainsRune(s.message[start:end], '\n') {
			return nil, false
		}
		members = bytes.ReplaceAll(members, []byte("\n"), []byte(" "))
	}
	return fmt.Appendf(nil, `{"idempotency_key":%s,%s`+"\n", key, members), true
}

// postMessage submits one message, and returns either one nil result or an error. If the message is
// rejected, the error is a *client.Error. With waitUntilStored, Forebay delays its response for
// up to a second, until its database has stored the message.
func (s *submitter) postMessage(
	ctx context.Context, account string, m submission, waitUntilStored bool,
) (results []*client.Error, err error) {
	var wait time.Duration
	if waitUntilStored {
		wait = time.Second
	}
	result, err := s.api.Account(account).SendJSON(ctx, m.message, m.idempotencyKey, wait)
	switch {
	case err != nil:
		return nil, classifyRequestError(err, len(m.message))
	case result.Replicas == 1 && !result.Stored:
		return nil, errUnreplicated
	}
	return []*client.Error{nil}, nil
}

// postBatch submits an ordered batch. It returns one result per line, in order, but the results may
// end before the last line. Unless the batch is empty, there is at least one result or an error. If
// the request as a whole is rejected, the error is a *client.Error. If the error is
// errUnreplicated, the results are those of the lines before the unreplicated message.
func (s *submitter) postBatch(
	ctx context.Context, account string, body []byte,
) (results []*client.Error, err error) {
	lines, err := s.api.Account(account).SendNDJSON(ctx, body)
	if err != nil {
		return nil, classifyRequestError(err, len(body))
	}
	for _, line := range lines {
		if line.Replicas == 1 {
			return results, errUnreplicated
		}
		rejection, rejected := errors.AsType[*client.Error](line.Err())
		results = append(results, rejection)
		if rejected && !isPermanentRejection(rejection) {
			break
		}
	}
	return results, nil
}

// classifyRequestError translates the error of a request with a body of bodyBytes. The result is a
// *client.Error only if Forebay rejected the request, or if a proxy rejected the request as too
// large. Other responses say nothing about the messages. For example, a 403 from a proxy must not
// mark rows as rejected.
func classifyRequestError(err error, bodyBytes int) error {
	rejection, ok := errors.AsType[*client.Error](err)
	if !ok {
		return err
	}
	isAuthError := func(f client.FieldError) bool { return f.Parameter == "Authorization" }
	lacksScope := slices.ContainsFunc(rejection.Errors, isAuthError)
	if rejection.Code == client.ProblemCodeUnauthenticated || lacksScope {
		return configErrorf("the node responded with %q; if the API key is unknown or is not "+
			"allowed to send messages, `forebay key list` shows the valid keys", rejection.Detail)
	}
	switch rejection.Code {
	case "":
		return nonForebayResponseError(rejection, bodyBytes)
	case client.ProblemCodeNotFound, client.ProblemCodeMethodNotAllowed,
		client.ProblemCodeNotAcceptable, client.ProblemCodeUnsupportedMediaType:
		return fmt.Errorf("the server responded with %d %s; %w",
			rejection.Status, http.StatusText(rejection.Status), errWrongURL)
	}
	return rejection
}

// nonForebayResponseError returns the error for a response that did not come from Forebay. Such a
// response comes from a proxy, or from an unrelated server at the configured URL.
func nonForebayResponseError(response *client.Error, bodyBytes int) error {
	status := response.Status
	isServerError := status >= http.StatusInternalServerError && status != http.StatusNotImplemented
	switch {
	case status == http.StatusRequestEntityTooLarge:
		const detail = "A proxy in front of Forebay rejected the message of %d bytes as too large."
		return &client.Error{Problem: client.Problem{
			Code: client.ProblemCodeTooLarge, Detail: fmt.Sprintf(detail, bodyBytes),
		}}
	case isServerError, status == http.StatusRequestTimeout, status == http.StatusTooManyRequests:
		return fmt.Errorf("%s; check the proxy and the nodes behind it", response.Detail)
	}
	return fmt.Errorf("%s; %w", response.Detail, errWrongURL)
}

// retryDelay returns how long to wait after a temporary rejection.
func retryDelay(rejection *client.Error) time.Duration {
	if rejection.RetryAfter <= 0 {
		return defaultRetryAfter
	}
	return min(rejection.RetryAfter, maxRetryAfter)
}

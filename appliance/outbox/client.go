package outbox

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"

	"forebay/httpapi/problem"
	"forebay/wal/message"
)

const (
	requestTimeout = 10 * time.Second
	// submitTimeBudget is the time after which client.submit starts no further request.
	submitTimeBudget = time.Second
	// maxBatchBodyBytes limits the body of a batch request. The value is well below nginx's default
	// limit of 1 MiB. A larger message is sent alone.
	maxBatchBodyBytes = 256 << 10
	// expectContinueThreshold is the body size above which a request has the header "Expect:
	// 100-continue". Without that header, Forebay or a proxy could close the connection while the
	// client is still writing an oversized body, and the client could miss the error response.
	expectContinueThreshold = 16 << 10
	maxResponseBytes        = 1 << 20

	// defaultRetryAfter is how long to wait after a temporary rejection that does not specify a
	// retry delay, such as the rejection for a suspended account.
	defaultRetryAfter = 5 * time.Second
	// maxRetryAfter caps the delay that a rejection asks for. When a monthly quota is exhausted,
	// the rejection may ask for weeks, but the account's plan may be upgraded at any time.
	maxRetryAfter = time.Minute

	mediaTypeNDJSON = "application/x-ndjson"
)

var errInvalidAPIKey = configErrorf("the API key is unknown or is not allowed to send messages; " +
	"`forebay key list` shows the valid keys")

// errWrongURL means that the URL does not lead to Forebay's public API.
var errWrongURL = errors.New("check that --url leads to Forebay's public API")

// errUnreplicated means that Forebay has accepted a message, but that the message would be lost
// with one node's disk. The message's row must be kept and submitted again.
var errUnreplicated = errors.New("the Forebay node can neither replicate messages nor store them " +
	"in its database, so their rows are kept; see `forebay status`")

// permanentRejectionCodes lists the API error codes for which a retry cannot help, because the
// problem lies with the message itself or with its account. Any other rejection is treated as
// temporary.
var permanentRejectionCodes = []problem.Code{
	problem.Malformed, problem.Forbidden, problem.TooLarge, problem.Invalid,
	problem.IdempotencyMismatch, problem.HeadersTooLarge,
}

func isPermanentRejection(rejection *problem.Problem) bool {
	return slices.Contains(permanentRejectionCodes, rejection.Code)
}

// client submits messages to Forebay's public API. It knows nothing about the outbox table, and is
// safe for concurrent use.
type client struct {
	baseURL    string
	apiKey     string
	httpClient *http.Client
}

// submission is a message in the JSON format of POST /v1/messages, with its idempotency key.
type submission struct {
	idempotencyKey string
	message        []byte
}

func newClient(cfg Config) (*client, error) {
	apiURL, err := url.Parse(cfg.URL)
	if err != nil || apiURL.Host == "" || apiURL.Scheme != "http" && apiURL.Scheme != "https" {
		return nil, errors.New("invalid Forebay URL: it should look like https://HOST:8080")
	}
	return &client{baseURL: cfg.URL, apiKey: cfg.APIKey, httpClient: &http.Client{
		Timeout: requestTimeout,
		CheckRedirect: func(*http.Request, []*http.Request) error {
			// Do not follow redirects, which could send the API key to another URL.
			return http.ErrUseLastResponse
		},
		Transport: &http.Transport{
			DialContext:           cfg.Dial,
			TLSClientConfig:       cfg.TLS,
			MaxIdleConnsPerHost:   maxConcurrentBatches,
			ExpectContinueTimeout: time.Second,
		},
	}}, nil
}

func (c *client) close() { c.httpClient.CloseIdleConnections() }

// checkURL posts an empty batch, and returns nil if the response comes from Forebay's public API.
// It returns a configError if the URL or the API key cannot work.
func (c *client) checkURL(ctx context.Context) error {
	_, err := c.postBatch(ctx, "", nil, 0)
	_, rejectedByForebay := errors.AsType[*problem.Problem](err)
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
func (c *client) submit(
	ctx context.Context, account string, submissions []submission,
) (results []*problem.Problem, err error) {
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
		var newResults []*problem.Problem
		if isBatch {
			newResults, err = c.postBatch(ctx, account, body, lineCount)
		} else {
			newResults, err = c.postMessage(ctx, account, remaining[0], waitUntilStored)
		}
		rejection, requestRejected := errors.AsType[*problem.Problem](err)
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
			newResults = []*problem.Problem{rejection}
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
func maySucceedUnbatched(result *problem.Problem) bool {
	return result != nil && (result.Code == problem.TooLarge || result.Code == problem.Malformed)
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
// rejected, the error is a *problem.Problem. With waitUntilStored, Forebay delays its response for
// up to a second, until its database has stored the message.
func (c *client) postMessage(
	ctx context.Context, account string, s submission, waitUntilStored bool,
) (results []*problem.Problem, err error) {
	header := http.Header{
		"Content-Type": {"application/json"},
		// Quote the idempotency key, because it may contain characters that are not allowed in a
		// header value.
		"Idempotency-Key": {strconv.QuoteToASCII(s.idempotencyKey)},
	}
	if waitUntilStored {
		header.Set("Prefer", "wait=1")
	}
	response, body, err := c.post(ctx, "/v1/messages", account, header, s.message)
	if err != nil {
		return nil, err
	}
	var receipt struct {
		ID message.ID `json:"id"`
	}
	stored := waitUntilStored && response.StatusCode == http.StatusCreated
	accepted := stored || response.StatusCode == http.StatusAccepted
	switch {
	case !accepted || json.Unmarshal(body, &receipt) != nil || receipt.ID.IsZero():
		return nil, responseError(response, body)
	case !stored && response.Header.Get("Forebay-Replicas") == "1":
		return nil, errUnreplicated
	}
	return []*problem.Problem{nil}, nil
}

// batchResult is one line of the response to a batch request.
type batchResult struct {
	Index int        `json:"index"`
	ID    message.ID `json:"id"`
	// Replicas is 1 if the message could not be replicated, and 0 otherwise.
	Replicas int `json:"replicas"`
	Error    *struct {
		problem.Problem
		RetryAfterSeconds int `json:"retry_after_seconds"`
	} `json:"error"`
}

// postBatch submits an ordered batch of lineCount lines. It returns one result per line, in order,
// but the results may end before the last line. Unless the batch is empty, there is at least one
// result or an error. If the request as a whole is rejected, the error is a *problem.Problem. If
// the error is errUnreplicated, the results are those of the lines before the unreplicated message.
func (c *client) postBatch(
	ctx context.Context, account string, lines []byte, lineCount int,
) (results []*problem.Problem, err error) {
	header := http.Header{"Content-Type": {mediaTypeNDJSON}}
	response, body, err := c.post(ctx, "/v1/messages/batch?ordered=true", account, header, lines)
	if err != nil {
		return nil, err
	}
	isNDJSON := strings.HasPrefix(response.Header.Get("Content-Type"), mediaTypeNDJSON)
	if response.StatusCode != http.StatusOK || !isNDJSON {
		return nil, responseError(response, body)
	}
	for line := range bytes.Lines(body) {
		var result batchResult
		err := json.Unmarshal(line, &result)
		isResult := err == nil && (result.Error != nil || !result.ID.IsZero())
		if !isResult || result.Index != len(results) || len(results) == lineCount {
			break // the lines that have no result yet will be submitted again
		}
		if result.Replicas == 1 {
			return results, errUnreplicated
		}
		var rejection *problem.Problem
		if result.Error != nil {
			rejection = &result.Error.Problem
			rejection.RetryAfter = retryDelay(result.Error.RetryAfterSeconds)
		}
		results = append(results, rejection)
		if rejection != nil && !isPermanentRejection(rejection) {
			break
		}
	}
	if len(results) == 0 && lineCount > 0 {
		return nil, fmt.Errorf("the response to a batch has no results; %w", errWrongURL)
	}
	return results, nil
}

// post sends a request, and returns the response with the first maxResponseBytes of its body.
func (c *client) post(
	ctx context.Context, path, account string, header http.Header, body []byte,
) (*http.Response, []byte, error) {
	target := c.baseURL + path
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, target, bytes.NewReader(body))
	if err != nil {
		return nil, nil, fmt.Errorf("create request: %w", err)
	}
	request.Header = header
	header.Set("Authorization", "Bearer "+c.apiKey)
	if account != "" {
		header.Set("Forebay-Account", account)
	}
	if len(body) > expectContinueThreshold {
		header.Set("Expect", "100-continue")
	}
	response, err := c.httpClient.Do(request)
	if err != nil {
		return nil, nil, fmt.Errorf("send request to Forebay: %w", err)
	}
	defer response.Body.Close()
	responseBody, err := io.ReadAll(io.LimitReader(response.Body, maxResponseBytes))
	if err != nil {
		return nil, nil, fmt.Errorf("read response from Forebay: %w", err)
	}
	return response, responseBody, nil
}

// responseError returns the error for an unsuccessful response. The error is a *problem.Problem
// only if Forebay rejected the request, or if a proxy rejected the request as too large. Other
// responses say nothing about the messages. For example, a 403 from a proxy must not mark rows as
// rejected.
func responseError(response *http.Response, body []byte) error {
	rejection := &problem.Problem{}
	fromForebay := json.Unmarshal(body, rejection) == nil &&
		rejection.Code != "" && rejection.Code.Status() == response.StatusCode
	if !fromForebay {
		return nonForebayResponseError(response)
	}
	isAuthError := func(f problem.FieldError) bool { return f.Parameter == "Authorization" }
	lacksScope := slices.ContainsFunc(rejection.Errors, isAuthError)
	if rejection.Code == problem.Unauthenticated || lacksScope {
		return errInvalidAPIKey
	}
	switch rejection.Code {
	case problem.NotFound, problem.MethodNotAllowed, problem.NotAcceptable,
		problem.UnsupportedMediaType:
		return fmt.Errorf("%s; %w", describeResponse(response), errWrongURL)
	}
	seconds, _ := strconv.Atoi(response.Header.Get("Retry-After")) // 0 if the header is missing
	return rejection.WithRetryAfter(retryDelay(seconds))
}

// nonForebayResponseError returns the error for a response that did not come from Forebay. Such a
// response comes from a proxy, or from an unrelated server at the configured URL.
func nonForebayResponseError(response *http.Response) error {
	status := response.StatusCode
	isServerError := status >= http.StatusInternalServerError && status != http.StatusNotImplemented
	switch {
	case status == http.StatusRequestEntityTooLarge:
		const detail = "A proxy in front of Forebay rejected the message of %d bytes as too large."
		return problem.New(problem.TooLarge, fmt.Sprintf(detail, response.Request.ContentLength))
	case isServerError, status == http.StatusRequestTimeout, status == http.StatusTooManyRequests:
		return fmt.Errorf("%s, which is not from Forebay; check the proxy and the nodes behind it",
			describeResponse(response))
	}
	return fmt.Errorf("%s, which is not from Forebay; %w", describeResponse(response), errWrongURL)
}

func describeResponse(response *http.Response) string {
	text := fmt.Sprintf("POST %s got the response %q",
		response.Request.URL.Redacted(), response.Status)
	if location, err := response.Location(); err == nil {
		text += " with the location " + location.Redacted()
	}
	return text
}

// retryDelay returns how long to wait after a temporary rejection. seconds is the retry delay that
// the rejection specified, or 0 if it specified none.
func retryDelay(seconds int) time.Duration {
	if seconds <= 0 {
		return defaultRetryAfter
	}
	return min(time.Duration(seconds)*time.Second, maxRetryAfter)
}

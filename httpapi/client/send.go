package client

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"time"
)

const (
	maxBatchLines   = 500
	maxBatchBytes   = 1 << 20 // the default of client_max_body_size in nginx
	mediaTypeNDJSON = "application/x-ndjson"
)

// Recipients is the "to" field of a message. Only an email can have more than one recipient.
type Recipients []string

// MarshalJSON encodes a single recipient as a string, which every channel accepts.
func (r Recipients) MarshalJSON() ([]byte, error) {
	if len(r) == 1 {
		return json.Marshal(r[0])
	}
	return json.Marshal([]string(r))
}

// UnmarshalJSON decodes a string or an array of strings.
func (r *Recipients) UnmarshalJSON(text []byte) error {
	if bytes.HasPrefix(text, []byte(`"`)) {
		text = fmt.Appendf(nil, "[%s]", text)
	}
	return json.Unmarshal(text, (*[]string)(r))
}

// SendResult describes an accepted message.
type SendResult struct {
	Receipt
	// Replayed means that the message had already been accepted with the same idempotency key.
	Replayed bool `json:"replayed,omitzero"`
	// Replicas is 1 if a cluster could not replicate the message, and 0 otherwise.
	Replicas int `json:"replicas,omitzero"`
	// Stored means that the database stored the message while SendJSON waited.
	Stored bool `json:"stored,omitzero"`
}

// Send submits a message, and returns when the message is durable. Set m.IdempotencyKey to make the
// call safe to repeat. The default is a new UUIDv7, which covers only this call's own retries.
func (c *Client) Send(ctx context.Context, m Submission) (SendResult, error) {
	key := cmp.Or(m.IdempotencyKey, NewIdempotencyKey())
	m.IdempotencyKey = "" // a single message has its key in a header
	body, err := encodeLine(m)
	if err != nil {
		return SendResult{}, err
	}
	return c.SendJSON(ctx, body, key, 0)
}

// SendJSON submits an encoded message byte for byte. The idempotency key is required. If wait is
// positive, the server delays its response by up to that time (whole seconds, at most 30) until its
// database has stored the message.
func (c *Client) SendJSON(
	ctx context.Context, message []byte, idempotencyKey string, wait time.Duration,
) (SendResult, error) {
	r := request{
		method: http.MethodPost, path: "/v1/messages", body: message,
		header: http.Header{"Content-Type": {"application/json"}},
	}
	r.setIdempotencyKey(idempotencyKey)
	if wait > 0 {
		r.header.Set("Prefer", fmt.Sprintf("wait=%d", wait/time.Second))
	}

	var result SendResult
	r.decode = func(response *http.Response, body []byte) bool {
		result.Stored = wait > 0 && response.StatusCode == http.StatusCreated
		result.Replayed = response.Header.Get("Idempotent-Replayed") == "true"
		if response.Header.Get("Forebay-Replicas") == "1" {
			result.Replicas = 1
		}
		accepted := result.Stored || response.StatusCode == http.StatusAccepted
		return accepted && json.Unmarshal(body, &result.Receipt) == nil && isMessageID(result.ID)
	}

	var m struct {
		Priority    Priority
		To, Cc, Bcc Recipients
	}
	_ = json.Unmarshal(message, &m) // the server reports a malformed message
	isSingle := len(m.To)+len(m.Cc)+len(m.Bcc) <= 1

	call := c.beginSend()
	defer call.end()
	for {
		err := call.attempt(ctx, m.Priority, isSingle, func() error { return c.attempt(ctx, r) })
		if err == nil {
			call.recordProgress()
			return result, nil
		}
		if err := call.waitForRetry(ctx, err); err != nil {
			return SendResult{}, err
		}
	}
}

// isMessageID reports whether id has the form of a UUID. The check keeps the success response of an
// unrelated server from counting as a receipt.
func isMessageID(id string) bool { return len(id) == 36 && strings.Count(id, "-") == 4 }

// SendBatch submits messages in order, waiting for rate limits, and returns one result for each: an
// ID, or the error for which the message was permanently rejected. If the batch cannot be
// completed, SendBatch returns the results of the leading messages together with the error.
func (c *Client) SendBatch(ctx context.Context, messages []Submission) ([]BatchLine, error) {
	lines := make([][]byte, len(messages))
	for i, m := range messages {
		m.IdempotencyKey = cmp.Or(m.IdempotencyKey, NewIdempotencyKey())
		var err error
		if lines[i], err = encodeLine(m); err != nil {
			return nil, fmt.Errorf("message %d: %w", i, err)
		}
	}

	results := make([]BatchLine, 0, len(lines))
	// The lines after a temporary rejection have to be uploaded again. To keep them few, a request
	// then has only a quarter of the lines that got through between two waits.
	window, sinceWait, maxBytes := maxBatchLines, 0, maxBatchBytes
	call := c.beginSend()
	defer call.end()
	for len(results) < len(lines) {
		body, count := joinLeadingLines(lines[len(results):], window, maxBytes)
		var newResults []BatchLine
		err := call.attempt(ctx, messages[len(results)].Priority, false, func() (err error) {
			newResults, err = c.SendNDJSON(ctx, body)
			return err
		})

		// A proxy rejects the whole request where Forebay would reject only a line.
		var tooLarge *Error
		if errors.As(err, &tooLarge) && tooLarge.Status == http.StatusRequestEntityTooLarge {
			if count > 1 {
				maxBytes = len(body) / 2
				continue
			}
			newResults, err = []BatchLine{{Error: &Problem{
				Type: "/problems/too_large", Title: "The message is too large",
				Status: tooLarge.Status, Code: ProblemCodeTooLarge, Detail: tooLarge.Error(),
			}}}, nil
		}

		for _, result := range newResults {
			var rejection *Error
			if errors.As(result.Err(), &rejection) && rejection.isTemporary() {
				err = rejection
				break
			}
			result.Index = len(results)
			results, sinceWait = append(results, result), sinceWait+1
			call.recordProgress()
		}

		window = max(window, sinceWait/4+1)
		if err != nil {
			window, sinceWait = sinceWait/4+1, 0
			if err := call.waitForRetry(ctx, err); err != nil {
				return results, err
			}
		}
	}
	return results, nil
}

// joinLeadingLines joins as many lines as fit into one request, and at least one.
func joinLeadingLines(lines [][]byte, maxLines, maxBytes int) (body []byte, count int) {
	n, size := 1, len(lines[0])
	for n < min(maxLines, maxBatchLines, len(lines)) && size+len(lines[n]) <= maxBytes {
		n, size = n+1, size+len(lines[n])
	}
	return bytes.Join(lines[:n], nil), n
}

// SendNDJSON submits encoded messages, each followed by a newline, in one ordered batch request. It
// adds no idempotency keys, and never waits or retries. The results may end before the last line,
// as they do after a temporary rejection. Unless lines is empty, there is at least one result or an
// error.
func (c *Client) SendNDJSON(ctx context.Context, lines []byte) ([]BatchLine, error) {
	r := request{
		method: http.MethodPost, path: "/v1/messages/batch?ordered=true", body: lines,
		header: http.Header{"Content-Type": {mediaTypeNDJSON}},
	}
	lineCount := bytes.Count(lines, []byte("\n"))
	var results []BatchLine
	r.decode = func(response *http.Response, body []byte) bool {
		isNDJSON := strings.HasPrefix(response.Header.Get("Content-Type"), mediaTypeNDJSON)
		if response.StatusCode != http.StatusOK || !isNDJSON {
			return false
		}
		for line := range bytes.Lines(body) {
			var result BatchLine
			err := json.Unmarshal(line, &result)
			isResult := err == nil && (result.Error != nil || isMessageID(result.ID))
			if !isResult || result.Index != len(results) || len(results) == lineCount {
				break
			}
			results = append(results, result)
		}
		return len(results) > 0 || len(lines) == 0
	}
	err := c.attempt(ctx, r)
	return results, err
}

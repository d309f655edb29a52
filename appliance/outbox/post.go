package outbox

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/httpapi/problem"
	"forebay/wal/message"
)

const (
	// largeBody is the size from which the appliance is asked first. If it closed the connection
	// on a body that is too large, its refusal could get lost.
	largeBody = 16 << 10
	maxAnswer = 1 << 20

	usualHold = 5 * time.Second // without Retry-After, as for a suspended account
	maxHold   = time.Minute     // an account that has used up its month may get another plan
)

var errKey = errors.New("the appliance does not know the API key, or it may not send; " +
	"`forebay key list` shows which are valid")

// rowFaults are the refusals that are about the row itself. Any other one may pass.
var rowFaults = []problem.Code{
	problem.Malformed, problem.Forbidden, problem.TooLarge, problem.Invalid,
	problem.IdempotencyMismatch, problem.HeadersTooLarge,
}

func isFinal(refusal *problem.Problem) bool { return slices.Contains(rowFaults, refusal.Code) }

// post submits a row. It returns neither a refusal nor an error if the appliance has the message.
// After an error, it may have it or not.
func (r *Relay) post(ctx context.Context, account string, m row) (*problem.Problem, error) {
	if _, valid := message.ParseAccountName(account); !valid && account != "" {
		// It may not even fit into a header.
		return problem.New(problem.Invalid, "The account "+message.NameRule+"."), nil
	}
	body := strings.NewReader(m.Message)
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, r.cfg.URL+"/v1/messages", body)
	if err != nil {
		return nil, err
	}
	request.Header.Set("Authorization", "Bearer "+r.cfg.Key)
	request.Header.Set("Content-Type", "application/json")
	request.Header.Set("Idempotency-Key", strconv.QuoteToASCII(m.ID)) // so any id fits a header
	if account != "" {
		request.Header.Set("Forebay-Account", account)
	}
	if len(m.Message) > largeBody {
		request.Header.Set("Expect", "100-continue")
	}
	response, err := r.client.Do(request)
	if err != nil {
		return nil, fmt.Errorf("reach the appliance: %w", err)
	}
	defer response.Body.Close()
	return readAnswer(response)
}

// readAnswer believes only what an appliance says: rows must not be deleted because some other
// server at the URL answers 202, nor be given up because a proxy answers 403.
func readAnswer(response *http.Response) (*problem.Problem, error) {
	text, err := io.ReadAll(io.LimitReader(response.Body, maxAnswer))
	if err != nil {
		return nil, fmt.Errorf("read the appliance's answer: %w", err)
	}
	var receipt struct {
		ID message.ID `json:"id"`
	}
	accepted := response.StatusCode == http.StatusAccepted
	if accepted && json.Unmarshal(text, &receipt) == nil && !receipt.ID.IsZero() {
		return nil, nil
	}
	refusal := &problem.Problem{RetryAfter: usualHold}
	if json.Unmarshal(text, refusal) != nil || refusal.Code.Status() != response.StatusCode {
		return nil, fmt.Errorf("the answer %q is not an appliance's; check --url", response.Status)
	}
	if refusal.Code == problem.Unauthenticated {
		return nil, errKey
	}
	ofKey := func(f problem.FieldError) bool { return f.Parameter == "Authorization" }
	if slices.ContainsFunc(refusal.Errors, ofKey) {
		return nil, errKey
	}
	if seconds, err := strconv.Atoi(response.Header.Get("Retry-After")); err == nil {
		refusal.RetryAfter = min(time.Duration(seconds)*time.Second, maxHold)
	}
	return refusal, nil
}

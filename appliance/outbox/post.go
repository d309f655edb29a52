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
	// expectContinueThreshold is the size from which the appliance is asked first. If it closed the connection
	// on a body that is too large, its refusal could get lost.
	expectContinueThreshold = 16 << 10
	maxResponseBytes        = 1 << 20

	defaultRetryAfter = 5 * time.Second // without Retry-After, as for a suspended account
	maxRetryAfter     = time.Minute     // an account that has used up its month may get another plan
)

var errInvalidAPIKey = errors.New("the appliance does not know the API key, or it may not send; " +
	"`forebay key list` shows which are valid")

// permanentRejectionCodes are the refusals that are about the row itself. Any other one may pass.
var permanentRejectionCodes = []problem.Code{
	problem.Malformed, problem.Forbidden, problem.TooLarge, problem.Invalid,
	problem.IdempotencyMismatch, problem.HeadersTooLarge,
}

func isPermanentRejection(rejection *problem.Problem) bool {
	return slices.Contains(permanentRejectionCodes, rejection.Code)
}

// postRow submits a row. It returns neither a refusal nor an error if the appliance has the message.
// After an error, it may have it or not.
func (p *Poller) postRow(ctx context.Context, account string, pending row) (*problem.Problem, error) {
	if _, valid := message.ParseAccountName(account); !valid && account != "" {
		// It may not even fit into a header.
		return problem.New(problem.Invalid, "The account "+message.NameRule+"."), nil
	}
	body := strings.NewReader(pending.Message)
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, p.cfg.URL+"/v1/messages", body)
	if err != nil {
		return nil, err
	}
	request.Header.Set("Authorization", "Bearer "+p.cfg.APIKey)
	request.Header.Set("Content-Type", "application/json")
	request.Header.Set("Idempotency-Key", strconv.QuoteToASCII(pending.ID)) // so any id fits a header
	if account != "" {
		request.Header.Set("Forebay-Account", account)
	}
	if len(pending.Message) > expectContinueThreshold {
		request.Header.Set("Expect", "100-continue")
	}
	response, err := p.client.Do(request)
	if err != nil {
		return nil, fmt.Errorf("reach the appliance: %w", err)
	}
	defer response.Body.Close()
	return readResponse(response)
}

// readResponse believes only what an appliance says: rows must not be deleted because some other
// server at the URL answers 202, nor be given up because a proxy answers 403.
func readResponse(response *http.Response) (*problem.Problem, error) {
	body, err := io.ReadAll(io.LimitReader(response.Body, maxResponseBytes))
	if err != nil {
		return nil, fmt.Errorf("read the appliance's answer: %w", err)
	}
	var receipt struct {
		ID message.ID `json:"id"`
	}
	accepted := response.StatusCode == http.StatusAccepted
	if accepted && json.Unmarshal(body, &receipt) == nil && !receipt.ID.IsZero() {
		return nil, nil
	}
	rejection := &problem.Problem{RetryAfter: defaultRetryAfter}
	if json.Unmarshal(body, rejection) != nil || rejection.Code.Status() != response.StatusCode {
		return nil, fmt.Errorf("the answer %q is not an appliance's; check --url", response.Status)
	}
	if rejection.Code == problem.Unauthenticated {
		return nil, errInvalidAPIKey
	}
	isAuthError := func(f problem.FieldError) bool { return f.Parameter == "Authorization" }
	if slices.ContainsFunc(rejection.Errors, isAuthError) {
		return nil, errInvalidAPIKey
	}
	if seconds, err := strconv.Atoi(response.Header.Get("Retry-After")); err == nil {
		rejection.RetryAfter = min(time.Duration(seconds)*time.Second, maxRetryAfter)
	}
	return rejection, nil
}

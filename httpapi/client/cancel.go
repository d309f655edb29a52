package client

import (
	"context"
	"errors"
	"net/http"
)

// ErrIncompleteCancel means that [Client.CancelByReference] may have missed messages, usually
// because a node is unreachable.
var ErrIncompleteCancel = errors.New("the cancellation is incomplete; some messages may be pending")

// CancelMessage stops a pending message: no further attempt starts. The message is canceled unless
// the result has OutcomeOpen, as when an attempt is in flight. Such a result may have no other
// field than ID. If the message has finished, the error has the code "not_cancelable".
func (c *Client) CancelMessage(ctx context.Context, id string) (Message, error) {
	var m Message
	status, err := c.doWithStatus(ctx, http.MethodPost, messagePath(id)+"/cancel", nil, &m)
	m.OutcomeOpen = status == http.StatusAccepted
	return m, err
}

// CancelByReference stops all pending messages that have the client_ref. It is not an error if
// there are none. The result can include messages that were canceled earlier. If it has
// OutcomeOpen, further messages are stopped but not counted, and those in flight may still arrive.
func (c *Client) CancelByReference(ctx context.Context, clientRef string) (Canceled, error) {
	path := withQuery("/v1/messages/cancel", referenceQuery(clientRef))
	total, seen := Canceled{Data: []Message{}}, map[string]bool{}
	for failures := 0; ; failures++ {
		var page Canceled
		status, err := c.doWithStatus(ctx, http.MethodPost, path, nil, &page)
		if isNothingPending(err) {
			return total, nil
		} else if err != nil {
			return total, err
		}

		seenBefore := len(seen)
		total.Canceled += page.Canceled
		total.MaybeSent += page.MaybeSent
		for _, m := range page.Data {
			if !seen[m.ID] {
				seen[m.ID], total.Data, failures = true, append(total.Data, m), 0
				continue
			}
			// An earlier response has counted this message.
			total.Canceled--
			if m.MaybeSent {
				total.MaybeSent--
			}
		}

		// After a 202, another request is only worth making while it adds to the count.
		if status == http.StatusAccepted && (!page.HasMore || len(seen) == seenBefore) {
			total.OutcomeOpen = true
			return total, nil
		}
		if !page.HasMore && !page.Incomplete {
			return total, nil
		}
		if failures > 0 {
			if err := c.waitForRetry(ctx, ErrIncompleteCancel, failures); err != nil {
				return total, err
			}
		}
	}
}

func isNothingPending(err error) bool {
	var rejection *Error
	return errors.As(err, &rejection) &&
		(rejection.Code == ProblemCodeNotFound || rejection.Code == ProblemCodeNotCancelable)
}

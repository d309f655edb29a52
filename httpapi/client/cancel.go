package client

import (
	"context"
	"errors"
	"net/http"
)

// ErrIncompleteCancel means that [Client.CancelByReference] may have missed messages, usually
// because one is being sent, or a node or the database is unreachable.
var ErrIncompleteCancel = errors.New("the cancellation is incomplete; some messages may be pending")

// CancelMessage cancels a pending message. If it is too late, the error has the code
// "not_cancelable".
func (c *Client) CancelMessage(ctx context.Context, id string) (Message, error) {
	return call[Message](ctx, c, http.MethodPost, messagePath(id)+"/cancel", nil)
}

// CancelByReference cancels all pending messages that have the client_ref. It is not an error if
// there are none. The result can include messages that were canceled earlier.
func (c *Client) CancelByReference(ctx context.Context, clientRef string) (Canceled, error) {
	path := withQuery("/v1/messages/cancel", referenceQuery(clientRef))
	total, seen := Canceled{Data: []Message{}}, map[string]bool{}
	for failures := 0; ; failures++ {
		page, err := call[Canceled](ctx, c, http.MethodPost, path, nil)
		if isNothingPending(err) {
			return total, nil
		} else if err != nil {
			return total, err
		}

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
	return errors.As(err, &rejection) && !rejection.isTemporary() &&
		(rejection.Code == ProblemCodeNotFound || rejection.Code == ProblemCodeNotCancelable)
}

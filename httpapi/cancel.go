package httpapi

import (
	"errors"
	"fmt"
	"slices"

	"forebay/wal/message"
)

func (a *API) cancelMessage(req *apiRequest) error {
	return req.respondWithMessage(a.cfg.Messages.Cancel)
}

// CancelResponse is the answer to POST /v1/messages/cancel. It has the canceled messages, newest first.
type CancelResponse struct {
	Canceled int           `json:"canceled"`
	Data     []MessageView `json:"data"`
	// HasMore says that there may be others that can be canceled: the client is to ask again.
	HasMore bool `json:"has_more"`
	// Incomplete says that a node or the database did not answer, so there may be others.
	Incomplete bool `json:"incomplete,omitzero"`
}

const (
	maxCancelByRef       = 1000 // messages with the same client_ref that one request cancels
	maxFinalCheckedByRef = 100  // final messages with this client_ref among which it looks for canceled ones
)

// cancelByRef answers POST /v1/messages/cancel?client_ref=…. It cancels every message with this
// reference that can still be canceled, and refuses the request only if there is none.
func (a *API) cancelByRef(req *apiRequest) error {
	rejection := message.ErrNotFound
	for _, rawQuery := range queryInterpretations(req.r.URL.RawQuery) {
		values, p := parseParameters(rawQuery, "client_ref")
		if p != nil {
			return p
		}
		ref := values.Get("client_ref")
		if !isValidFilterText(ref) {
			return InvalidParameter("client_ref", textRule)
		}
		resp, found, err := a.cancelAll(req, ref)
		switch {
		case err == nil:
			return req.writeJSON(resp)
		case found: // another reading would name other messages
			return err
		case errors.Is(rejection, message.ErrNotFound):
			rejection = err
		}
	}
	return rejection
}

// cancelAll cancels the messages with a reference that are not final yet. The logs know these. The
// newest others, in the store, may have been canceled before. found says whether there are any
// messages with the reference.
func (a *API) cancelAll(req *apiRequest, ref string) (resp CancelResponse, found bool, err error) {
	// The logs come first: a message that leaves its log in the meantime is in the store.
	ids, lookupErr := a.cfg.Messages.FindPendingByClientRef(req.r.Context(), req.principal.Account, ref, maxCancelByRef)
	// HasMore does not count the messages in the store: they are final, and a client that asks
	// again while there are more would never be done.
	resp = CancelResponse{Data: []MessageView{}, HasMore: len(ids) >= maxCancelByRef}
	latestQuery := message.Query{Account: req.principal.Account, ClientRef: ref, Limit: maxFinalCheckedByRef}
	page, err := a.cfg.Messages.List(req.r.Context(), latestQuery)
	lookupErr = errors.Join(lookupErr, err)
	for i := range page.Records {
		if id := page.Records[i].ID; !slices.Contains(ids, id) {
			ids = append(ids, id)
		}
	}
	for _, id := range ids {
		record, err := a.cfg.Messages.Cancel(req.r.Context(), req.principal.Account, id)
		if err == nil {
			resp.Data = append(resp.Data, req.messageView(&record))
		} else if !errors.Is(err, ErrNotCancelable) && !errors.Is(err, message.ErrNotFound) {
			lookupErr = errors.Join(lookupErr, err)
		}
	}
	resp.Canceled = len(resp.Data)
	resp.Incomplete = lookupErr != nil
	found = len(ids) > 0
	switch {
	case resp.Canceled > 0:
		return resp, found, nil
	case lookupErr != nil: // a node that does not answer may know a message
		return resp, found, fmt.Errorf("cancel messages: %w", lookupErr)
	case !found:
		return resp, found, message.ErrNotFound
	}
	return resp, found, ErrNotCancelable
}

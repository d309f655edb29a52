package httpapi

import (
	"errors"
	"fmt"
	"slices"

	"forebay/wal/message"
)

func (a *API) cancelMessage(x *exchange) error { return x.one(a.cfg.Messages.Cancel) }

// Canceled is the answer to POST /v1/messages/cancel. It has the canceled messages, newest first.
type Canceled struct {
	Canceled int    `json:"canceled"`
	Data     []View `json:"data"`
	// HasMore says that there may be others that can be canceled: the client is to ask again.
	HasMore bool `json:"has_more"`
	// Incomplete says that a node or the database did not answer, so there may be others.
	Incomplete bool `json:"incomplete,omitzero"`
}

const (
	maxByRef    = 1000 // messages with the same client_ref that one request cancels
	latestByRef = 100  // final messages with this client_ref among which it looks for canceled ones
)

// cancelByRef answers POST /v1/messages/cancel?client_ref=…. It cancels every message with this
// reference that can still be canceled, and refuses the request only if there is none.
func (a *API) cancelByRef(x *exchange) error {
	refusal := message.ErrNotFound
	for _, raw := range readings(x.r.URL.RawQuery) {
		values, p := parameters(raw, "client_ref")
		if p != nil {
			return p
		}
		ref := values.Get("client_ref")
		if !filterText(ref) {
			return BadParameter("client_ref", textRule)
		}
		answer, found, err := a.cancelAll(x, ref)
		switch {
		case err == nil:
			return x.writeJSON(answer)
		case found: // another reading would name other messages
			return err
		case errors.Is(refusal, message.ErrNotFound):
			refusal = err
		}
	}
	return refusal
}

// cancelAll cancels the messages with a reference that are not final yet. The logs know these. The
// newest others, in the store, may have been canceled before. found says whether there are any
// messages with the reference.
func (a *API) cancelAll(x *exchange, ref string) (answer Canceled, found bool, err error) {
	// The logs come first: a message that leaves its log in the meantime is in the store.
	ids, away := a.cfg.Messages.Find(x.r.Context(), x.who.Account, ref, maxByRef)
	// HasMore does not count the messages in the store: they are final, and a client that asks
	// again while there are more would never be done.
	answer = Canceled{Data: []View{}, HasMore: len(ids) >= maxByRef}
	latest := message.Query{Account: x.who.Account, ClientRef: ref, Limit: latestByRef}
	page, err := a.cfg.Messages.List(x.r.Context(), latest)
	away = errors.Join(away, err)
	for i := range page.Records {
		if id := page.Records[i].ID; !slices.Contains(ids, id) {
			ids = append(ids, id)
		}
	}
	for _, id := range ids {
		record, err := a.cfg.Messages.Cancel(x.r.Context(), x.who.Account, id)
		if err == nil {
			answer.Data = append(answer.Data, x.viewOf(&record))
		} else if !errors.Is(err, ErrNotCancelable) && !errors.Is(err, message.ErrNotFound) {
			away = errors.Join(away, err)
		}
	}
	answer.Canceled = len(answer.Data)
	answer.Incomplete = away != nil
	found = len(ids) > 0
	switch {
	case answer.Canceled > 0:
		return answer, found, nil
	case away != nil: // a node that does not answer may know a message
		return answer, found, fmt.Errorf("cancel messages: %w", away)
	case !found:
		return answer, found, message.ErrNotFound
	}
	return answer, found, ErrNotCancelable
}

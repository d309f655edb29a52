package httpapi

import (
	"context"
	"fmt"

	"forebay/raftstate/account"
	"forebay/raftstate/endpoint"
	"forebay/wal/message"
)

func (a *API) getMessage(req *apiRequest) error {
	return req.respondWithMessage(a.cfg.Messages.Get)
}

// respondWithMessage calls get with the message ID in the request path and writes the returned
// message as JSON.
func (req *apiRequest) respondWithMessage(
	get func(ctx context.Context, account string, id message.ID) (message.Record, error),
) error {
	id, err := message.ParseID(req.params.ByName("id"))
	if err != nil {
		return message.ErrNotFound // a malformed ID cannot match any message
	}
	record, err := get(req.r.Context(), req.principal.Account, id)
	if err != nil {
		return fmt.Errorf("%s %s: %w", req.route.metricLabel, id, err)
	}
	return req.writeJSON(req.messageView(&record))
}

// messageView returns the fields of a message that the request's API key is allowed to see. A key
// that lacks read permission (account.ScopeRead) sees only the ID, channel, status, priority and
// acceptance time.
func (req *apiRequest) messageView(r *message.Record) MessageView {
	v := NewMessageView(r)
	if req.principal.HasScope(account.ScopeRead) {
		return v
	}
	return MessageView{
		ID:         v.ID,
		Channel:    v.Channel,
		Status:     v.Status,
		IsFinal:    v.IsFinal,
		MaybeSent:  v.MaybeSent,
		Priority:   v.Priority,
		AcceptedAt: v.AcceptedAt,
	}
}

// redactedMessageView returns the view of a message for use in message lists and in an endpoint's
// deliveries. If the request came through a portal link, the view omits ClientRef, Metadata and
// RateLimitHold. Portal users are the account's customers, and only the account
// itself may see those fields.
func (req *apiRequest) redactedMessageView(r *message.Record) MessageView {
	v := NewMessageView(r)
	if req.principal.ViaPortalLink {
		v.ClientRef, v.Metadata, v.RateLimitHold = "", nil, nil
	}
	return v
}

// Page is one page of a paginated list response.
type Page[T any] struct {
	Data       []T    `json:"data"`
	HasMore    bool   `json:"has_more"`
	NextCursor string `json:"next_cursor,omitzero"` // set if HasMore is true
	// UnreachableNodes lists the nodes that did not respond. Their messages are missing from the
	// page.
	UnreachableNodes []uint16 `json:"unreachable_nodes,omitzero"`
}

// NewPage converts a page of message records to a response, using view to render each record.
func NewPage[T any](page message.Page, view func(*message.Record) T) Page[T] {
	result := Page[T]{
		Data:             make([]T, 0, len(page.Records)),
		UnreachableNodes: page.UnreachableNodes,
	}
	for i := range page.Records {
		result.Data = append(result.Data, view(&page.Records[i]))
	}
	if !page.Next.IsZero() {
		result.HasMore, result.NextCursor = true, page.Next.String()
	}
	return result
}

func (a *API) listMessages(req *apiRequest) error {
	rawQuery := req.r.URL.RawQuery
	page, err := ListByQueryString(rawQuery, nil, func(q message.Query) (message.Page, error) {
		q.Account = req.principal.Account
		if !req.principal.HasScope(account.ScopeRead) && !endpoint.IsID(q.To) {
			const detail = "This key may only list messages that were sent to an endpoint. Add " +
				"the parameter endpoint=ID."
			return message.Page{}, forbiddenProblem(detail)
		}
		if req.principal.ViaPortalLink {
			// Portal users must not see a message's client_ref. Ignore any client_ref filter,
			// because a portal user could use the filter to confirm a guessed value.
			q.Channel, q.ClientRef = message.ChannelWebhook, ""
		}
		// By default, hide the messages that Forebay generates itself (status callbacks and event
		// deliveries). They would crowd out the messages that the account submitted. Generated
		// messages are listed only if the query filters by the webhook channel or by an endpoint.
		q.Submitted = q.Channel != message.ChannelWebhook && !endpoint.IsID(q.To)
		return a.cfg.Messages.List(req.r.Context(), q)
	})
	if err != nil {
		return err
	}
	return req.writeJSON(NewPage(page, req.redactedMessageView))
}

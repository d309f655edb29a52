package httpapi

import (
	"context"
	"fmt"

	"forebay/raftstate/account"
	"forebay/raftstate/endpoint"
	"forebay/wal/message"
)

func (a *API) getMessage(req *apiRequest) error { return req.respondWithMessage(a.cfg.Messages.Get) }

// respondWithMessage answers with the message that the path names, as get returns it.
func (req *apiRequest) respondWithMessage(
	get func(ctx context.Context, account string, id message.ID) (message.Record, error),
) error {
	id, err := message.ParseID(req.params.ByName("id"))
	if err != nil {
		return message.ErrNotFound // no message has such an id
	}
	record, err := get(req.r.Context(), req.principal.Account, id)
	if err != nil {
		return fmt.Errorf("%s %s: %w", req.route.label, id, err)
	}
	return req.writeJSON(req.messageView(&record))
}

// messageView renders a message for the key of the request. One that may only send learns no more of a
// message than that.
func (req *apiRequest) messageView(r *message.Record) MessageView {
	v := NewMessageView(r)
	if req.principal.HasScope(account.ScopeRead) {
		return v
	}
	return MessageView{
		ID:         v.ID,
		Channel:    v.Channel,
		Status:     v.Status,
		Final:      v.Final,
		Priority:   v.Priority,
		AcceptedAt: v.AcceptedAt,
	}
}

// deliveryView renders a message for a key that may see what was sent to endpoints. What the
// platform has noted about it is not for its customer.
func (req *apiRequest) deliveryView(r *message.Record) MessageView {
	v := NewMessageView(r)
	if req.principal.ViaLink {
		v.ClientRef, v.Metadata, v.Hold = "", nil, nil
	}
	return v
}

type Page[T any] struct {
	Data       []T    `json:"data"`
	HasMore    bool   `json:"has_more"`
	NextCursor string `json:"next_cursor,omitzero"` // of the next page, if there is one
	// UnreachableNodes are nodes that do not answer, so that their messages are missing from the page.
	UnreachableNodes []uint16 `json:"unreachable_nodes,omitzero"`
}

func NewPage[T any](page message.Page, view func(*message.Record) T) Page[T] {
	result := Page[T]{Data: make([]T, 0, len(page.Records)), UnreachableNodes: page.Unanswered}
	for i := range page.Records {
		result.Data = append(result.Data, view(&page.Records[i]))
	}
	if !page.Next.IsZero() {
		result.HasMore, result.NextCursor = true, page.Next.String()
	}
	return result
}

func (a *API) listMessages(req *apiRequest) error {
	page, err := ListByQuery(req.r.URL.RawQuery, nil, func(q message.Query) (message.Page, error) {
		q.Account = req.principal.Account
		if !req.principal.HasScope(account.ScopeRead) && !endpoint.IsID(q.To) {
			const detail = "This key may only list what was sent to an endpoint: add endpoint=ID."
			return message.Page{}, forbiddenProblem(detail)
		}
		if req.principal.ViaLink {
			q.Channel, q.ClientRef = message.ChannelWebhook, "" // it learns nothing by searching
		}
		// There are so many callbacks and deliveries that they would hide all other messages. They
		// are listed only together with their channel or their endpoint.
		q.Submitted = q.Channel != message.ChannelWebhook && !endpoint.IsID(q.To)
		return a.cfg.Messages.List(req.r.Context(), q)
	})
	if err != nil {
		return err
	}
	return req.writeJSON(NewPage(page, req.deliveryView))
}

package httpapi

import (
	"context"
	"fmt"

	"forebay/raftstate/account"
	"forebay/raftstate/endpoint"
	"forebay/wal/message"
)

func (a *API) getMessage(x *exchange) error { return x.one(a.cfg.Messages.Get) }

// one answers with the message that the path names, as get returns it.
func (x *exchange) one(
	get func(ctx context.Context, account string, id message.ID) (message.Record, error),
) error {
	id, err := message.ParseID(x.params.ByName("id"))
	if err != nil {
		return message.ErrNotFound // no message has such an id
	}
	record, err := get(x.r.Context(), x.who.Account, id)
	if err != nil {
		return fmt.Errorf("%s %s: %w", x.route.label, id, err)
	}
	return x.writeJSON(x.viewOf(&record))
}

// viewOf renders a message for the key of the request. One that may only send learns no more of a
// message than that.
func (x *exchange) viewOf(r *message.Record) View {
	v := ViewOf(r)
	if x.who.HasScope(account.ScopeRead) {
		return v
	}
	return View{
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
func (x *exchange) deliveryView(r *message.Record) View {
	v := ViewOf(r)
	if x.who.ViaLink {
		v.ClientRef, v.Metadata, v.Hold = "", nil, nil
	}
	return v
}

type Page[T any] struct {
	Data       []T    `json:"data"`
	HasMore    bool   `json:"has_more"`
	NextCursor string `json:"next_cursor,omitzero"` // of the next page, if there is one
	// Unanswered are nodes that do not answer, so that their messages are missing from the page.
	Unanswered []uint16 `json:"unreachable_nodes,omitzero"`
}

func PageOf[T any](page message.Page, view func(*message.Record) T) Page[T] {
	answer := Page[T]{Data: make([]T, 0, len(page.Records)), Unanswered: page.Unanswered}
	for i := range page.Records {
		answer.Data = append(answer.Data, view(&page.Records[i]))
	}
	if !page.Next.IsZero() {
		answer.HasMore, answer.NextCursor = true, page.Next.String()
	}
	return answer
}

func (a *API) listMessages(x *exchange) error {
	page, err := Select(x.r.URL.RawQuery, nil, func(q message.Query) (message.Page, error) {
		q.Account = x.who.Account
		if !x.who.HasScope(account.ScopeRead) && !endpoint.IsID(q.To) {
			const detail = "This key may only list what was sent to an endpoint: add endpoint=ID."
			return message.Page{}, forbidden(detail)
		}
		if x.who.ViaLink {
			q.Channel, q.ClientRef = message.ChannelWebhook, "" // it learns nothing by searching
		}
		// There are so many callbacks and deliveries that they would hide all other messages. They
		// are listed only together with their channel or their endpoint.
		q.Submitted = q.Channel != message.ChannelWebhook && !endpoint.IsID(q.To)
		return a.cfg.Messages.List(x.r.Context(), q)
	})
	if err != nil {
		return err
	}
	return x.writeJSON(PageOf(page, x.deliveryView))
}

package httpapi

import (
	"context"
	"errors"
	"fmt"
	"net/http"

	"forebay/raftstate/account"
	"forebay/raftstate/endpoint"
	"forebay/wal/message"
)

func (a *API) getMessage(req *apiRequest) error {
	return a.respondWithMessage(req, a.cfg.Messages.Get)
}

// respondWithMessage calls get with the message ID in the request path and writes the returned
// message as JSON.
func (a *API) respondWithMessage(
	req *apiRequest,
	get func(ctx context.Context, account string, id message.ID) (message.Record, error),
) error {
	id, err := message.ParseID(req.params.ByName("id"))
	if err != nil {
		return message.ErrNotFound // a malformed ID cannot match any message
	}
	if err = req.checkMessageIsVisible(a.cfg.Messages, id); err != nil {
		return err
	}

	record, err := get(req.r.Context(), req.principal.Account, id)
	switch {
	case errors.Is(err, ErrCancelPending) && record.ID.IsZero():
		return req.writeJSONWithStatus(http.StatusAccepted, MessageIDView{id})
	case errors.Is(err, ErrCancelPending):
		return req.writeJSONWithStatus(http.StatusAccepted, req.messageView(&record, id))
	case err != nil:
		return fmt.Errorf("%s %s: %w", req.route.metricLabel, id, err)
	}

	view := req.messageView(&record, id)
	if !req.isWrite() {
		resends, err := a.cfg.Messages.FindResends(req.r.Context(), req.principal.Account, record)
		if err != nil {
			return err
		}
		view.AddResends(&record, resends)
	}
	return req.writeJSON(view)
}

// checkMessageIsVisible returns message.ErrNotFound if the request uses a test key and the message
// with the given ID is a live message. Every route that admits test keys and takes a message ID
// must call checkMessageIsVisible first.
func (req *apiRequest) checkMessageIsVisible(messages MessageService, id message.ID) error {
	if !req.principal.IsTestKey {
		return nil
	}
	r, err := messages.Get(req.r.Context(), req.principal.Account, id)
	switch {
	case err != nil:
		return fmt.Errorf("get message %s: %w", id, err)
	case !r.Test:
		return message.ErrNotFound
	}
	return nil
}

// searchMode returns which messages the request's lists and searches cover. A test key finds only
// test messages. Other credentials find only live messages, so that a test key cannot create a
// message that a live client mistakes for its own.
func (req *apiRequest) searchMode() message.Mode {
	if req.principal.IsTestKey {
		return message.TestOnly
	}
	return message.LiveOnly
}

// messageView returns the fields of a message that the request's API key is allowed to see. A key
// that lacks read permission (account.ScopeRead) sees only the ID, channel, status (with final and
// maybe_sent), priority and acceptance time.
func (req *apiRequest) messageView(r *message.Record, requestedID message.ID) MessageView {
	v := NewMessageView(r).WithRequestedID(requestedID)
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
// itself may see those fields. Such a view also omits private responses; see redactAttempt.
func (req *apiRequest) redactedMessageView(r *message.Record) MessageView {
	v := NewMessageView(r)
	if req.principal.ViaPortalLink {
		v.ClientRef, v.Metadata, v.RateLimitHold = "", nil, nil
	}
	for i := range v.Attempts {
		v.Attempts[i] = req.redactAttempt(v.Attempts[i])
	}
	return v
}

// redactAttempt returns the view of an attempt that the request may see. A portal link does not
// see the response of a host in the operator's own networks.
func (req *apiRequest) redactAttempt(v AttemptView) AttemptView {
	if req.principal.ViaPortalLink && v.IsResponsePrivate {
		v.Response = ""
	}
	return v
}

// withholdsContent reports whether the request may neither read the content of a message to an
// endpoint nor resend that message. A portal link gets only what the account has released to the
// customer, which excludes test messages, canceled messages, and messages before their send_at.
func (req *apiRequest) withholdsContent(r *message.Record) bool {
	return req.principal.ViaPortalLink &&
		(r.Test || r.Status == message.Canceled || r.SendAt.After(req.startedAt))
}

// Page is one page of a paginated list response.
type Page[T any] struct {
	Data       []T    `json:"data"`
	HasMore    bool   `json:"has_more"`
	NextCursor string `json:"next_cursor,omitzero"` // set if HasMore is true
}

// NewPage converts a page of message records to a response, using view to render each record.
func NewPage[T any](page message.Page, view func(*message.Record) T) Page[T] {
	result := Page[T]{Data: make([]T, 0, len(page.Records))}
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
	page, err := ListByQueryString(rawQuery, func(q message.Query) (message.Page, error) {
		q.Account, q.Mode = req.principal.Account, req.searchMode()
		if !req.principal.HasScope(account.ScopeRead) && !endpoint.IsID(q.To) {
			const detail = "This key may only list messages that were sent to an endpoint. Add " +
				"the parameter endpoint=ID."
			return message.Page{}, forbiddenProblem(detail)
		}
		if req.principal.ViaPortalLink {
			if e, _ := a.cfg.Endpoints.Get(q.To); !req.mayAccessEndpoint(e) {
				return message.Page{}, nil
			}
			q.Channel = message.ChannelWebhook // on other channels, a recipient is not an endpoint
		}

		// Status callbacks and event deliveries would crowd out the messages that the account
		// submitted, so they are listed only for the webhook channel or an endpoint. A status
		// also finds deliveries, because an event's own status says nothing about them.
		if q.Channel != message.ChannelWebhook && !endpoint.IsID(q.To) {
			if (q.Status != 0 || q.Outcome != "") && q.Channel == 0 {
				q.NoCallbacks = true
			} else {
				q.Submitted = true // unlike NoCallbacks, the stores' indexes cover this filter
			}
		}

		return a.cfg.Messages.List(req.r.Context(), q)
	})
	if err != nil {
		return err
	}

	resends, err := a.cfg.Messages.FindResends(req.r.Context(), req.principal.Account,
		page.Records...)
	if err != nil {
		return err
	}
	return req.writeJSON(NewPage(page, func(r *message.Record) MessageView {
		v := req.redactedMessageView(r)
		v.AddResends(r, resends)
		return v
	}))
}

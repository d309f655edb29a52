package httpapi

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/httpapi/payload"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
	"forebay/raftstate/endpoint"
	"forebay/wal/message"
)

const (
	defaultLimit = 20
	maxLimit     = 100
)

func (a *API) getMessage(x *exchange) error { return x.one(a.cfg.Messages.Get) }

func (a *API) cancelMessage(x *exchange) error { return x.one(a.cfg.Messages.Cancel) }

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
	if x.who.May(account.RightRead) {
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
	if x.who.Link {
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
		if !x.who.May(account.RightRead) && !endpoint.IsID(q.To) {
			const detail = "This key may only list what was sent to an endpoint: add endpoint=ID."
			return message.Page{}, forbidden(detail)
		}
		if x.who.Link {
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

// Select lists the messages that a query string selects. The parameters in more are allowed, too.
func Select(
	raw string, more []string, list func(message.Query) (message.Page, error),
) (page message.Page, err error) {
	var wrong *problem.Problem
	valid := false
	for _, raw := range readings(raw) {
		q, p := ParseQuery(raw, more...)
		if p != nil {
			wrong = cmp.Or(wrong, p)
			continue
		}
		valid = true
		if page, err = list(q); err != nil {
			return page, fmt.Errorf("list messages: %w", err)
		}
		if len(page.Records) > 0 || !page.Next.IsZero() {
			break
		}
	}
	if !valid {
		return page, wrong
	}
	return page, nil
}

// readings returns the two ways to read a query string with a plus sign. In a URL that somebody has
// written by hand, it stands for itself (RFC 3986 §3.4), as in a phone number. Forms and most
// libraries write it for a space. The first reading that selects anything counts.
func readings(raw string) []string {
	if !strings.Contains(raw, "+") {
		return []string{raw}
	}
	return []string{strings.ReplaceAll(raw, "+", "%2B"), raw}
}

func (x *exchange) writeJSON(v any) error { return x.writeJSONStatus(http.StatusOK, v) }

func (x *exchange) writeJSONStatus(status int, v any) error {
	body, err := json.Marshal(v, json.Deterministic(true))
	if err != nil {
		return fmt.Errorf("encode answer: %w", err)
	}
	x.set(headerContentType, typeJSON)
	x.set("Cache-Control", "no-store")
	x.write(status, body)
	return nil
}

var parameterNames = []string{
	"status", "channel", "to", "endpoint", "client_ref", "accepted_after", "accepted_before",
	"limit", "cursor",
}

// filledIn leaves out empty parameters, as forms send them. It must not be used for requests that
// change messages: a filter that is empty by mistake would select them all.
func filledIn(raw string) string {
	empty := func(p string) bool { return strings.IndexByte(p, '=') == len(p)-1 }
	parts := slices.DeleteFunc(strings.Split(raw, "&"), empty)
	return strings.Join(parts, "&")
}

// parameters reads a query string in which each of the names may occur once. Others are refused:
// with a misspelled filter, a list would have everything.
func parameters(raw string, names ...string) (url.Values, *problem.Problem) {
	values, err := url.ParseQuery(raw)
	if err != nil {
		return nil, problem.New(problem.Malformed, "The query string cannot be read.")
	}
	for _, name := range slices.Sorted(maps.Keys(values)) {
		if !slices.Contains(names, name) {
			rule := "is not one of " + strings.Join(names, ", ")
			return nil, problem.New(problem.Malformed, "The query string has an unknown parameter.",
				problem.Field{Parameter: name, Detail: rule})
		}
		if len(values[name]) > 1 {
			return nil, BadParameter(name, "occurs more than once")
		}
	}
	return values, nil
}

func BadParameter(name, rule string) *problem.Problem {
	field := problem.Field{Parameter: name, Detail: rule}
	return problem.New(problem.Invalid, "A parameter breaks its rule.", field)
}

// ParseQuery reads the parameters of a list of messages. Those in more are allowed, too, and left
// to the caller.
func ParseQuery(raw string, more ...string) (message.Query, *problem.Problem) {
	q := message.Query{Limit: defaultLimit}
	values, p := parameters(filledIn(raw), append(more, parameterNames...)...)
	if p != nil {
		return q, p
	}
	var wrong []problem.Field
	for _, name := range slices.Sorted(maps.Keys(values)) {
		if rule := setParameter(&q, name, values.Get(name)); rule != "" {
			wrong = append(wrong, problem.Field{Parameter: name, Detail: rule})
		}
	}
	if len(wrong) > 0 {
		const detail = "Parameters break rules; all of them are listed."
		return q, problem.New(problem.Invalid, detail, wrong...)
	}
	if q.Channel == 0 || q.Channel == message.ChannelEmail {
		q.To = message.WithoutName(q.To)
	}
	return q, nil
}

// setParameter sets one filter, or returns the rule that its value breaks.
func setParameter(q *message.Query, name, value string) (rule string) {
	ok := true
	switch name {
	case "status":
		if q.Status, ok = message.ParseStatus(value); !ok {
			return "is not a status"
		}
	case "channel":
		if q.Channel, ok = message.ParseChannel(value); !ok {
			return "is not a channel"
		}
	case "endpoint":
		q.To = value
		if !endpoint.IsID(value) {
			return "is not the id of an endpoint, such as ep_abcdefgh23456777"
		}
	case "to":
		if q.To != "" {
			return "must not stand beside endpoint"
		}
		q.To = message.CleanAddress(value) // as the addresses of messages are
		ok = filterText(q.To)
	case "client_ref":
		q.ClientRef = value
		ok = filterText(value)
	case "contains": // this and the next are for operators only
		q.Contains = value
		ok = filterText(value)
	case "callbacks":
		q.NoCallbacks = value == "false"
		if value != "true" && value != "false" {
			return "must be true or false"
		}
	case "accepted_after":
		q.AcceptedAfter, ok = payload.ParseTime(value)
	case "accepted_before":
		q.AcceptedBefore, ok = payload.ParseTime(value)
		if epoch := time.UnixMilli(0); ok && q.AcceptedBefore.Before(epoch) {
			q.AcceptedBefore = epoch // no message is that old, but the zero time would select all
		}
	case "cursor": // the last message of the previous page
		var err error
		if q.Before, err = message.ParseID(value); err != nil {
			return "is not the cursor of a previous page"
		}
	case "limit":
		var err error
		if q.Limit, err = strconv.Atoi(value); err != nil || q.Limit < 1 || q.Limit > maxLimit {
			return fmt.Sprintf("must be from 1 to %d", maxLimit)
		}
	}
	switch {
	case ok:
		return ""
	case strings.HasPrefix(name, "accepted_"):
		return timeRule
	}
	return textRule
}

const (
	textRule = "must be text in UTF-8, not empty, without U+0000"
	timeRule = "must be a time in RFC 3339, such as 2026-11-23T13:20:00Z"
)

// filterText reports whether a message can contain the text. The database does not accept other
// text.
func filterText(s string) bool {
	return s != "" && strings.ToValidUTF8(s, "") == s && !strings.Contains(s, "\x00")
}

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

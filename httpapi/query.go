package httpapi

import (
	"cmp"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"forebay/httpapi/payload"
	"forebay/httpapi/problem"
	"forebay/raftstate/endpoint"
	"forebay/wal/message"
)

const (
	defaultLimit = 20
	maxLimit     = 100
)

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
				problem.FieldError{Parameter: name, Detail: rule})
		}
		if len(values[name]) > 1 {
			return nil, BadParameter(name, "occurs more than once")
		}
	}
	return values, nil
}

func BadParameter(name, rule string) *problem.Problem {
	field := problem.FieldError{Parameter: name, Detail: rule}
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
	var wrong []problem.FieldError
	for _, name := range slices.Sorted(maps.Keys(values)) {
		if rule := setParameter(&q, name, values.Get(name)); rule != "" {
			wrong = append(wrong, problem.FieldError{Parameter: name, Detail: rule})
		}
	}
	if len(wrong) > 0 {
		const detail = "Parameters break rules; all of them are listed."
		return q, problem.New(problem.Invalid, detail, wrong...)
	}
	if q.Channel == 0 || q.Channel == message.ChannelEmail {
		q.To = message.StripDisplayName(q.To)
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
		q.To = message.TrimAddress(value) // as the addresses of messages are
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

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
	defaultPageSize = 20
	maxPageSize     = 100
)

// ListByQuery lists the messages that a query string selects. The parameters in more are allowed, too.
func ListByQuery(
	rawQuery string, extraParams []string, list func(message.Query) (message.Page, error),
) (page message.Page, err error) {
	var firstProblem *problem.Problem
	anyValid := false
	for _, rawQuery := range queryInterpretations(rawQuery) {
		q, p := ParseQuery(rawQuery, extraParams...)
		if p != nil {
			firstProblem = cmp.Or(firstProblem, p)
			continue
		}
		anyValid = true
		if page, err = list(q); err != nil {
			return page, fmt.Errorf("list messages: %w", err)
		}
		if len(page.Records) > 0 || !page.Next.IsZero() {
			break
		}
	}
	if !anyValid {
		return page, firstProblem
	}
	return page, nil
}

// queryInterpretations returns the two ways to read a query string with a plus sign. In a URL that somebody has
// written by hand, it stands for itself (RFC 3986 §3.4), as in a phone number. Forms and most
// libraries write it for a space. The first reading that selects anything counts.
func queryInterpretations(rawQuery string) []string {
	if !strings.Contains(rawQuery, "+") {
		return []string{rawQuery}
	}
	return []string{strings.ReplaceAll(rawQuery, "+", "%2B"), rawQuery}
}

var listParameterNames = []string{
	"status", "channel", "to", "endpoint", "client_ref", "accepted_after", "accepted_before",
	"limit", "cursor",
}

// dropEmptyParameters leaves out empty parameters, as forms send them. It must not be used for requests that
// change messages: a filter that is empty by mistake would select them all.
func dropEmptyParameters(rawQuery string) string {
	empty := func(p string) bool { return strings.IndexByte(p, '=') == len(p)-1 }
	parts := slices.DeleteFunc(strings.Split(rawQuery, "&"), empty)
	return strings.Join(parts, "&")
}

// parseParameters reads a query string in which each of the names may occur once. Others are refused:
// with a misspelled filter, a list would have everything.
func parseParameters(rawQuery string, names ...string) (url.Values, *problem.Problem) {
	values, err := url.ParseQuery(rawQuery)
	if err != nil {
		return nil, problem.New(problem.Malformed, "The query string cannot be read.")
	}
	for _, name := range slices.Sorted(maps.Keys(values)) {
		if !slices.Contains(names, name) {
			violation := "is not one of " + strings.Join(names, ", ")
			return nil, problem.New(problem.Malformed, "The query string has an unknown parameter.",
				problem.FieldError{Parameter: name, Detail: violation})
		}
		if len(values[name]) > 1 {
			return nil, InvalidParameter(name, "occurs more than once")
		}
	}
	return values, nil
}

func InvalidParameter(name, violation string) *problem.Problem {
	field := problem.FieldError{Parameter: name, Detail: violation}
	return problem.New(problem.Invalid, "A parameter breaks its rule.", field)
}

// ParseQuery reads the parameters of a list of messages. Those in more are allowed, too, and left
// to the caller.
func ParseQuery(rawQuery string, extraParams ...string) (message.Query, *problem.Problem) {
	q := message.Query{Limit: defaultPageSize}
	values, p := parseParameters(dropEmptyParameters(rawQuery), append(extraParams, listParameterNames...)...)
	if p != nil {
		return q, p
	}
	var fieldErrors []problem.FieldError
	for _, name := range slices.Sorted(maps.Keys(values)) {
		if violation := applyParameter(&q, name, values.Get(name)); violation != "" {
			fieldErrors = append(fieldErrors, problem.FieldError{Parameter: name, Detail: violation})
		}
	}
	if len(fieldErrors) > 0 {
		const detail = "Parameters break rules; all of them are listed."
		return q, problem.New(problem.Invalid, detail, fieldErrors...)
	}
	if q.Channel == 0 || q.Channel == message.ChannelEmail {
		q.To = message.StripDisplayName(q.To)
	}
	return q, nil
}

// applyParameter sets one filter, or returns the rule that its value breaks.
func applyParameter(q *message.Query, name, value string) (violation string) {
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
		ok = isValidFilterText(q.To)
	case "client_ref":
		q.ClientRef = value
		ok = isValidFilterText(value)
	case "contains": // this and the next are for operators only
		q.Contains = value
		ok = isValidFilterText(value)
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
		if q.Limit, err = strconv.Atoi(value); err != nil || q.Limit < 1 || q.Limit > maxPageSize {
			return fmt.Sprintf("must be from 1 to %d", maxPageSize)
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

// isValidFilterText reports whether a message can contain the text. The database does not accept other
// text.
func isValidFilterText(s string) bool {
	return s != "" && strings.ToValidUTF8(s, "") == s && !strings.Contains(s, "\x00")
}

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

// ListByQueryString parses a query string and calls list to fetch the matching page of messages.
// If the query string contains a plus sign, list may be called twice; see queryInterpretations.
func ListByQueryString(
	rawQuery string, list func(message.Query) (message.Page, error),
) (page message.Page, err error) {
	var firstProblem *problem.Problem
	anyValid := false
	for _, rawQuery := range queryInterpretations(rawQuery) {
		q, p := ParseQuery(rawQuery)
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

// queryInterpretations returns the possible meanings of a query string, in the order in which to
// try them. A query string with a plus sign has two meanings. In a handwritten URL, "+" is a
// literal plus (RFC 3986 §3.4), as in a phone number. HTML forms and most libraries use "+" for a
// space. Callers use the first meaning that matches any message.
func queryInterpretations(rawQuery string) []string {
	if !strings.Contains(rawQuery, "+") {
		return []string{rawQuery}
	}
	return []string{strings.ReplaceAll(rawQuery, "+", "%2B"), rawQuery}
}

// dropEmptyParameters removes parameters with empty values, which HTML forms send for blank fields.
// It must not be used for requests that modify messages. If a filter were left empty by accident
// and then dropped, such a request would modify all messages.
func dropEmptyParameters(rawQuery string) string {
	hasEmptyValue := func(p string) bool { return strings.IndexByte(p, '=') == len(p)-1 }
	parts := slices.DeleteFunc(strings.Split(rawQuery, "&"), hasEmptyValue)
	return strings.Join(parts, "&")
}

// parseParameters parses a query string, in which each parameter may occur at most once. The
// route's access rule has already rejected unknown parameters.
func parseParameters(rawQuery string) (url.Values, *problem.Problem) {
	values, err := url.ParseQuery(rawQuery)
	if err != nil {
		return nil, problem.New(problem.Malformed, "The query string is malformed.")
	}
	for _, name := range slices.Sorted(maps.Keys(values)) {
		if len(values[name]) > 1 {
			return nil, InvalidParameter(name, "occurs more than once")
		}
	}
	return values, nil
}

// InvalidParameter returns a 422 problem for the query parameter with the given name. The violation
// says what is wrong, such as "must be json or csv", and should not repeat the parameter's name.
func InvalidParameter(name, violation string) *problem.Problem {
	field := problem.FieldError{Parameter: name, Detail: violation}
	return problem.New(problem.Invalid, "A query parameter is not valid.", field)
}

// ParseQuery parses the filters in the query string of a request that lists messages. It ignores
// all other parameters.
func ParseQuery(rawQuery string) (message.Query, *problem.Problem) {
	q := message.Query{Limit: defaultPageSize}
	values, p := parseParameters(dropEmptyParameters(rawQuery))
	if p != nil {
		return q, p
	}
	var fieldErrors []problem.FieldError
	for _, name := range slices.Sorted(maps.Keys(values)) {
		if violation := applyQueryParameter(&q, name, values.Get(name)); violation != "" {
			fieldErrors = append(fieldErrors,
				problem.FieldError{Parameter: name, Detail: violation})
		}
	}
	if q.Outcome == message.OutcomeWaiting && !q.FailedAfter.IsZero() {
		fieldErrors = append(fieldErrors, problem.FieldError{
			Parameter: "failed_after", Detail: "cannot be combined with outcome=waiting"})
	}
	if len(fieldErrors) > 0 {
		const detail = "Some query parameters are not valid."
		return q, problem.New(problem.Invalid, detail, fieldErrors...)
	}
	if q.Channel == 0 || q.Channel == message.ChannelEmail {
		q.To = message.StripDisplayName(q.To)
	}
	return q, nil
}

// applyQueryParameter sets the field of q that corresponds to a query parameter. It returns the
// validation rule that value violates, or "" if value is valid.
func applyQueryParameter(q *message.Query, name, value string) (violation string) {
	ok := true
	switch name {
	case "status":
		if q.Status, ok = message.ParseStatus(value); !ok {
			return "is not a known status; use one of " + strings.Join(message.StatusNames(), ", ")
		}
	case "outcome":
		q.Outcome = message.Outcome(value)
		if q.Outcome != message.OutcomeWaiting && q.Outcome != message.OutcomeFailed {
			return "must be waiting or failed"
		}
	case "channel":
		if q.Channel, ok = message.ParseChannel(value); !ok {
			names := message.ChannelNames(message.Channel.Valid)
			return "is not a known channel; use one of " + strings.Join(names, ", ")
		}
	case "endpoint":
		q.To = value
		if !endpoint.IsID(value) {
			return "must be an endpoint ID, such as ep_abcdefgh23456777"
		}
	case "to":
		if q.To != "" {
			return "cannot be combined with endpoint"
		}
		// Addresses are trimmed the same way when a message is submitted.
		q.To = message.TrimAddress(value)
		ok = isValidFilterText(q.To)
	case "client_ref":
		q.ClientRef = value
		ok = isValidFilterText(value)
	case "type":
		q.Type = value
		if !endpoint.ValidEventType(value) {
			return endpoint.EventTypeRuleText
		}
	case "webhook_id":
		var err error
		q.WebhookID, err = message.ParseID(strings.TrimPrefix(value, message.TestEventIDPrefix))
		if err != nil || q.WebhookID.IsZero() {
			return "must be the value of a webhook-id header"
		}
	case "host": // this and the next three are allowed only in the admin API
		if q.Host, ok = message.ParseHostFilter(value); !ok {
			return "must be a host with an optional port, such as example.org or example.org:8443"
		}
	case "contains":
		q.Contains = value
		ok = isValidFilterText(value)
	case "callbacks":
		q.NoCallbacks, q.OnlyCallbacks = value == "false", value == "only"
		if value != "true" && !q.NoCallbacks && !q.OnlyCallbacks {
			return "must be true, false or only"
		}
	case "failed_after":
		if q.FailedAfter, ok = payload.ParseTime(value); !ok {
			return invalidTimeDetail
		}
	case "accepted_after":
		q.AcceptedAfter, ok = payload.ParseTime(value)
	case "accepted_before":
		q.AcceptedBefore, ok = payload.ParseTime(value)
		if epoch := time.UnixMilli(0); ok && q.AcceptedBefore.Before(epoch) {
			// A time before 1970 could be the zero time.Time, which would mean "no filter". Use the
			// Unix epoch instead. Like the requested time, the epoch matches no message, because no
			// message was accepted before 1970.
			q.AcceptedBefore = epoch
		}
	case "cursor": // the ID of the last message on the previous page
		var err error
		if q.Cursor, err = message.ParseID(value); err != nil {
			return "must be the next_cursor of a previous page"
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
		return invalidTimeDetail
	}
	return invalidTextDetail
}

const (
	invalidTextDetail = "must be non-empty UTF-8 text without U+0000"
	invalidTimeDetail = "must be an RFC 3339 timestamp, such as 2026-11-23T13:20:00Z"
)

// isValidFilterText reports whether s is non-empty, is valid UTF-8, and has no NUL bytes. A filter
// value that fails this check cannot match any message. The database would also reject invalid
// UTF-8 or NUL bytes in a query argument.
func isValidFilterText(s string) bool {
	return s != "" && message.IsValidText(s)
}

package client

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"time"
)

// ErrNoResponse means that no complete response arrived. The request may have taken effect.
var ErrNoResponse = errors.New("no response from Forebay")

// Error is an unsuccessful response. If the response did not come from Forebay but, for example,
// from a proxy, Code is empty, and Status and Detail describe the response.
type Error struct {
	Problem
	// RetryAfter is the time after which the request may succeed, or 0 if the response gives none.
	RetryAfter time.Duration
}

// Error formats the problem and its invalid fields as one line.
func (e *Error) Error() string {
	text := cmp.Or(e.Detail, e.Title)
	if e.Code == "" {
		return text
	}
	var fields []string
	for _, f := range e.Errors {
		fields = append(fields, strings.TrimPrefix(f.Pointer, "#/")+f.Parameter+" "+f.Detail)
	}
	if len(fields) > 0 {
		text = strings.TrimSuffix(text, ".") + ": " + strings.Join(fields, "; ")
	}
	return fmt.Sprintf("%s (%s)", text, e.Code)
}

// IsTemporary reports whether a call that returned err may succeed if it is repeated later.
func IsTemporary(err error) bool {
	var rejection *Error
	if errors.As(err, &rejection) {
		return rejection.isTemporary()
	}
	return errors.Is(err, ErrNoResponse) || errors.Is(err, ErrIncompleteCancel)
}

func (e *Error) isTemporary() bool {
	switch e.Status {
	case http.StatusRequestTimeout, http.StatusTooManyRequests:
		return true
	case http.StatusNotImplemented, http.StatusInsufficientStorage: // these need an operator
		return e.RetryAfter > 0
	}
	// Proxies have their own statuses for an outage, such as Cloudflare's 520 to 530.
	return e.Status/100 == 5 || e.RetryAfter > 0
}

// Err returns the [*Error] for which the line was rejected, or nil if the line was accepted.
func (l BatchLine) Err() error {
	if l.Error == nil {
		return nil
	}
	retryAfter := time.Duration(l.Error.RetryAfterSeconds) * time.Second
	return &Error{Problem: *l.Error, RetryAfter: retryAfter}
}

func newResponseError(req *http.Request, response *http.Response, body []byte) *Error {
	// The result is 0 if the header is missing or is not a number.
	seconds, _ := strconv.ParseUint(response.Header.Get("Retry-After"), 10, 32)
	e := &Error{RetryAfter: time.Duration(seconds) * time.Second}
	if json.Unmarshal(body, &e.Problem) == nil && e.Code != "" && e.Status == response.StatusCode {
		return e
	}
	text := fmt.Sprintf("%s %s got the response %q",
		req.Method, req.URL.Redacted(), response.Status)
	if location, err := response.Location(); err == nil {
		text += " with the location " + location.Redacted()
	}
	e.Problem = Problem{Status: response.StatusCode, Detail: text + ", which is not from Forebay"}
	return e
}

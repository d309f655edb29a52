// Package problem has the answers to requests that are refused: problem details (RFC 9457), each
// with a stable code. What they mean stands in problems.txt.
package problem

import (
	"cmp"
	_ "embed"
	"errors"
	"fmt"
	"net/http"
	"runtime/debug"
	"strconv"
	"strings"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"
)

const ContentType = "application/problem+json"

// Problem is a refusal. Status and title follow from the code. Clients decode it by its tags.
type Problem struct {
	Code   Code         `json:"code"`
	Detail string       `json:"detail"` // tells the client what is wrong with this request
	Errors []FieldError `json:"errors"` // every field that breaks its rule

	RetryAfter time.Duration `json:"-"` // when the client may try again; zero if it need not try
	Policy     string        `json:"-"` // the limit that was exceeded, if not that of the code
	CloseConn  bool          `json:"-"` // the connection cannot be used for another request
	Cause      error         `json:"-"` // goes into the log, and never to the client
}

type FieldError struct {
	// Pointer leads to a member of the body, such as "#/to" (RFC 6901 §6). Or Parameter names one
	// of the query string, or a header.
	Pointer   string `json:"pointer,omitzero"`
	Parameter string `json:"parameter,omitzero"`
	Detail    string `json:"detail"`
}

func New(code Code, detail string, fields ...FieldError) *Problem {
	return &Problem{Code: code, Detail: detail, Errors: fields}
}

// WithRetryAfter sets after which time the client may try again, and returns the problem.
func (p *Problem) WithRetryAfter(after time.Duration) *Problem {
	p.RetryAfter = after
	return p
}

// Internal is the answer if the appliance itself is at fault. The client is not told the cause.
func Internal(cause error) *Problem {
	const detail = "A part of the appliance does not work at the moment."
	return &Problem{Code: Unavailable, Detail: detail, RetryAfter: 5 * time.Second, Cause: cause}
}

// FromPanic is the answer after a panic. It ends the connection, as nobody knows how much of the
// body was read.
func FromPanic(v any) *Problem {
	p := Internal(fmt.Errorf("panic: %v\n%s", v, debug.Stack()))
	p.CloseConn = true
	return p
}

// CatchPanic calls a handler and turns a panic into a Problem. With http.ErrAbortHandler, a handler
// asks for its answer to be cut off: that panic goes on.
func CatchPanic[T any](handle func(T) error, arg T) (err error) {
	defer func() {
		switch v := recover(); v {
		case nil:
		case http.ErrAbortHandler:
			panic(v)
		default:
			err = FromPanic(v)
		}
	}()
	return handle(arg)
}

// Error describes the problem in one line, for logs and for our own clients. It includes the cause.
func (p *Problem) Error() string {
	if p.Cause != nil {
		return string(p.Code) + ": " + p.Cause.Error()
	}
	text := p.Detail
	for i, f := range p.Errors {
		if i == 0 {
			text = strings.TrimSuffix(text, ".") + ": "
		} else {
			text += "; "
		}
		text += strings.TrimPrefix(f.Pointer, "#/") + f.Parameter + " " + f.Detail
	}
	return text + " (" + string(p.Code) + ")"
}

func (p *Problem) Unwrap() error { return p.Cause }

func Is(err error, code Code) bool {
	p, ok := errors.AsType[*Problem](err)
	return ok && p.Code == code
}

// retryAfterSeconds rounds up, so that a client that waits for this time is not too early.
func (p *Problem) retryAfterSeconds() int64 {
	return int64((p.RetryAfter + time.Second - 1) / time.Second)
}

// ViolatedPolicy names the limit that was exceeded, or is empty if none was.
func (p *Problem) ViolatedPolicy() string {
	info := lookupCode(p.Code)
	if info.policy == "" {
		return ""
	}
	return cmp.Or(p.Policy, info.policy)
}

func (p *Problem) Write(w http.ResponseWriter, instance string) {
	w.Header().Set("Content-Type", ContentType)
	if p.RetryAfter > 0 {
		w.Header().Set("Retry-After", strconv.FormatInt(p.retryAfterSeconds(), 10))
	}
	w.WriteHeader(p.Code.Status())
	_, _ = w.Write(p.AppendJSON(nil, instance)) // an error means that the client has gone
}

// AppendJSON appends the problem as JSON. instance is the request's id.
func (p *Problem) AppendJSON(dst []byte, instance string) []byte {
	info := lookupCode(p.Code)
	var policies []string
	if violated := p.ViolatedPolicy(); violated != "" {
		policies = []string{violated}
	}
	encoded, _ := json.Marshal(struct { // everything in it can be encoded
		Type       string       `json:"type"`
		Title      string       `json:"title"`
		Status     int          `json:"status"`
		Detail     string       `json:"detail,omitzero"`
		Instance   string       `json:"instance,omitzero"`
		Code       Code         `json:"code"`
		Errors     []FieldError `json:"errors,omitempty"`
		Policies   []string     `json:"violated-policies,omitempty"`
		RetryAfter int64        `json:"retry_after_seconds,omitzero"`
	}{
		Type:       "/problems/" + string(p.Code),
		Title:      info.title,
		Status:     info.status,
		Detail:     p.Detail,
		Instance:   instance,
		Code:       p.Code,
		Errors:     p.Errors,
		Policies:   policies,
		RetryAfter: p.retryAfterSeconds(),
	}, jsontext.AllowInvalidUTF8(true)) // a client may have sent it; it is replaced
	return append(dst, encoded...)
}

//go:embed problems.txt
var catalogText string

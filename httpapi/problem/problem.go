// Package problem has the answers to requests that are refused: problem details (RFC 9457), each
// with a stable code. What they mean stands in problems.txt.
package problem

import (
	"cmp"
	_ "embed"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/url"
	"reflect"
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
	Code   Code    `json:"code"`
	Detail string  `json:"detail"` // tells the client what is wrong with this request
	Errors []Field `json:"errors"` // every field that breaks its rule

	RetryAfter time.Duration `json:"-"` // when the client may try again; zero if it need not try
	Policy     string        `json:"-"` // the limit that was exceeded, if not that of the code
	Close      bool          `json:"-"` // the connection cannot be used for another request
	Cause      error         `json:"-"` // goes into the log, and never to the client
}

type Field struct {
	// Pointer leads to a member of the body, such as "#/to" (RFC 6901 §6). Or Parameter names one
	// of the query string, or a header.
	Pointer   string `json:"pointer,omitzero"`
	Parameter string `json:"parameter,omitzero"`
	Detail    string `json:"detail"`
}

func New(code Code, detail string, fields ...Field) *Problem {
	return &Problem{Code: code, Detail: detail, Errors: fields}
}

// Retry sets after which time the client may try again, and returns the problem.
func (p *Problem) Retry(after time.Duration) *Problem {
	p.RetryAfter = after
	return p
}

// Fault is the answer if the appliance itself is at fault. The client is not told the cause.
func Fault(cause error) *Problem {
	const detail = "A part of the appliance does not work at the moment."
	return &Problem{Code: Unavailable, Detail: detail, RetryAfter: 5 * time.Second, Cause: cause}
}

// Panicked is the answer after a panic. It ends the connection, as nobody knows how much of the
// body was read.
func Panicked(v any) *Problem {
	p := Fault(fmt.Errorf("panic: %v\n%s", v, debug.Stack()))
	p.Close = true
	return p
}

// Contain calls a handler and turns a panic into a Problem. With http.ErrAbortHandler, a handler
// asks for its answer to be cut off: that panic goes on.
func Contain[T any](handle func(T) error, x T) (err error) {
	defer func() {
		switch v := recover(); v {
		case nil:
		case http.ErrAbortHandler:
			panic(v)
		default:
			err = Panicked(v)
		}
	}()
	return handle(x)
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

// retrySeconds rounds up, so that a client that waits for this time is not too early.
func (p *Problem) retrySeconds() int64 {
	return int64((p.RetryAfter + time.Second - 1) / time.Second)
}

// ViolatedPolicy names the limit that was exceeded, or is empty if none was.
func (p *Problem) ViolatedPolicy() string {
	kind := kindOf(p.Code)
	if kind.policy == "" {
		return ""
	}
	return cmp.Or(p.Policy, kind.policy)
}

func (p *Problem) Write(w http.ResponseWriter, instance string) {
	w.Header().Set("Content-Type", ContentType)
	if p.RetryAfter > 0 {
		w.Header().Set("Retry-After", strconv.FormatInt(p.retrySeconds(), 10))
	}
	w.WriteHeader(p.Code.Status())
	_, _ = w.Write(p.AppendJSON(nil, instance)) // an error means that the client has gone
}

// AppendJSON appends the problem as JSON. instance is the request's id.
func (p *Problem) AppendJSON(dst []byte, instance string) []byte {
	kind := kindOf(p.Code)
	var policies []string
	if violated := p.ViolatedPolicy(); violated != "" {
		policies = []string{violated}
	}
	text, _ := json.Marshal(struct { // everything in it can be encoded
		Type       string   `json:"type"`
		Title      string   `json:"title"`
		Status     int      `json:"status"`
		Detail     string   `json:"detail,omitzero"`
		Instance   string   `json:"instance,omitzero"`
		Code       Code     `json:"code"`
		Errors     []Field  `json:"errors,omitempty"`
		Policies   []string `json:"violated-policies,omitempty"`
		RetryAfter int64    `json:"retry_after_seconds,omitzero"`
	}{
		Type:       "/problems/" + string(p.Code),
		Title:      kind.title,
		Status:     kind.status,
		Detail:     p.Detail,
		Instance:   instance,
		Code:       p.Code,
		Errors:     p.Errors,
		Policies:   policies,
		RetryAfter: p.retrySeconds(),
	}, jsontext.AllowInvalidUTF8(true)) // a client may have sent it; it is replaced
	return append(dst, text...)
}

const HeaderRequestID = "X-Request-Id" // is in requests and in answers

const maxRequestID = 128

// RequestID returns the id of a request, which problems and log records name. It is the client's
// own if that has 1 to 128 visible ASCII characters, and otherwise a new one.
func RequestID(h http.Header) string {
	given := h.Get(HeaderRequestID)
	invisible := func(c rune) bool { return c <= ' ' || c >= 0x7f }
	if given == "" || len(given) > maxRequestID || strings.ContainsFunc(given, invisible) {
		return NewRequestID()
	}
	return given
}

func NewRequestID() string {
	return strconv.FormatUint(rand.Uint64()|1<<63, 16) // always 16 digits
}

// Rule is the error of an unmarshaler whose text clients may read.
type Rule string

func (r Rule) Error() string { return string(r) }

// FromJSON is the answer to a body that json.Unmarshal refuses with err. It does not quote err,
// whose text is about Go.
func FromJSON(err error) *Problem {
	if syntactic, ok := errors.AsType[*jsontext.SyntacticError](err); ok {
		if errors.Is(err, jsontext.ErrDuplicateName) {
			return unreadable(syntactic.JSONPointer, "occurs twice")
		}
		const detail = "The body is not one JSON value in UTF-8 (RFC 8259): " +
			"it ends or is wrong at byte %d."
		return New(Malformed, fmt.Sprintf(detail, syntactic.ByteOffset))
	}
	semantic, ok := errors.AsType[*json.SemanticError](err)
	if !ok {
		return New(Malformed, wrongJSON)
	}
	rule, ruled := errors.AsType[Rule](err)
	at := semantic.JSONPointer
	switch {
	case ruled:
		return unreadable(at, string(rule))
	case errors.Is(err, json.ErrUnknownName):
		return unreadable(at, "is not known")
	case errors.Is(err, strconv.ErrRange):
		field := Field{Pointer: Pointer(at), Detail: "is out of range"}
		return New(Invalid, "A number is out of range.", field)
	case semantic.GoType != nil && semantic.GoType.Kind() == reflect.String:
		return unreadable(at, "must be a string")
	case semantic.GoType != nil && semantic.GoType.Kind() == reflect.Int64:
		return unreadable(at, "must be an integer, written without fraction and exponent")
	default:
		return unreadable(at, "is of the wrong type")
	}
}

const wrongJSON = "The body is JSON, but not what this request needs."

func unreadable(at jsontext.Pointer, detail string) *Problem {
	return New(Malformed, wrongJSON, Field{Pointer: Pointer(at), Detail: detail})
}

// Pointer writes a JSON Pointer as a URI fragment (RFC 6901 §6). A long one is cut off, because
// clients choose the names in it.
func Pointer(at jsontext.Pointer) string {
	const longest = 80
	text := string(at)
	if len(text) > longest {
		text = strings.ToValidUTF8(text[:longest], "")
	}
	return "#" + (&url.URL{Fragment: text}).EscapedFragment()
}

// Code names a kind of problem. There are no others, and their names never change.
type Code string

// The codes that clients of the public API get. They are in openapi.yaml, too.
const (
	Malformed            Code = "malformed"
	Unauthenticated      Code = "unauthenticated"
	Suspended            Code = "suspended"
	Forbidden            Code = "forbidden"
	NotFound             Code = "not_found"
	MethodNotAllowed     Code = "method_not_allowed"
	NotAcceptable        Code = "not_acceptable"
	RequestTimeout       Code = "request_timeout"
	NotCancelable        Code = "not_cancelable"
	NotResendable        Code = "not_resendable"
	InProgress           Code = "in_progress"
	TooLarge             Code = "too_large"
	UnsupportedMediaType Code = "unsupported_media_type"
	Invalid              Code = "invalid"
	IdempotencyMismatch  Code = "idempotency_mismatch"
	HeadersTooLarge      Code = "headers_too_large"
	RateLimited          Code = "rate_limited"
	BurstLimited         Code = "burst_limited"
	TooManyConcurrent    Code = "too_many_concurrent"
	Overloaded           Code = "overloaded"
	StorageFull          Code = "storage_full"
	Draining             Code = "draining"
	Unavailable          Code = "unavailable"

	// ClientGone is only counted, as nginx does with 499: the client has left before its answer.
	ClientGone Code = "client_gone"
)

// The codes that only operators get.
const (
	Exists         Code = "exists"
	InUse          Code = "in_use"
	TooMany        Code = "too_many"
	UnknownTier    Code = "unknown_tier"
	UnknownOutcome Code = "unknown_outcome"
	Waiting        Code = "messages_waiting"
	Outdated       Code = "outdated"

	// Unexpected is never sent: our own client uses it if the answer is not an appliance's.
	Unexpected Code = "unexpected"
)

// kind is what all problems with the same code have in common.
type kind struct {
	code   Code
	status int
	policy string // the name in RateLimit fields of the limit that was exceeded
	title  string
	advice string // is shown at /problems/CODE; only the codes of the public API have one
}

//go:embed problems.txt
var problems string

// kinds has the sections of problems.txt. It is never changed.
var kinds = func() (all []kind) {
	for section := range strings.SplitSeq(strings.TrimSpace(problems), "\n\n") {
		var k kind
		head, text, _ := strings.Cut(section, "\n")
		_, _ = fmt.Sscan(head, &k.status, &k.code, &k.policy) // few have a policy
		k.title, k.advice, _ = strings.Cut(text, "\n")
		all = append(all, k)
	}
	return all
}()

// The names of the limits in RateLimit fields and problems.
const (
	PolicyMinute     = "minute"
	PolicyBurst      = "burst"
	PolicyConcurrent = "concurrent"
)

func kindOf(code Code) kind {
	for _, k := range kinds {
		if k.code == code {
			return k
		}
	}
	return kindOf(Unavailable)
}

func (c Code) Status() int { return kindOf(c).status }

// Codes returns the codes that clients of the public API get.
func Codes() (codes []Code) {
	for _, k := range kinds {
		if k.advice != "" {
			codes = append(codes, k.code)
		}
	}
	return codes
}

// Page returns the text at /problems/CODE. It is empty if there is no such code.
func Page(code Code) string {
	k := kindOf(code)
	if k.code != code || k.advice == "" {
		return ""
	}
	return fmt.Sprintf("%d %s\n\n%s\n%s\n", k.status, k.code, k.title, k.advice)
}

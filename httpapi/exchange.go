package httpapi

import (
	"cmp"
	"context"
	"errors"
	"io"
	"log/slog"
	"mime"
	"net/http"
	"regexp"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/julienschmidt/httprouter"

	"forebay/httpapi/body"
	"forebay/httpapi/problem"
	"forebay/httpapi/wire"
	"forebay/raftstate/account"
	"forebay/wal/message"
)

// exchange is one request and its answer.
type exchange struct {
	route     *route
	w         http.ResponseWriter
	r         *http.Request
	params    httprouter.Params
	requestID string
	who       account.Principal // is set when the key has been checked
	start     time.Time

	status   int          // of the answer; 0 until it begins
	code     problem.Code // of the answer, if it is a problem
	waited   bool         // the client asked to wait: the duration says nothing about the appliance
	received bool         // the handler has read the body
	values   []string     // of the answer's head, whose fields are slices of it
	room     [8]string    // for values, which nearly always fit

	// A message on its way into the log. The pass, the memory and the tokens must be given back.
	message  message.Message
	pass     Pass // an account without limits has none
	held     body.Held
	admitted int64 // tokens that are not settled yet
	receipt  message.Receipt
	repeated bool // the receipt belongs to an earlier request, so nothing is written
}

// handler answers a request. If it returns an error, it has written nothing.
type handler = func(x *exchange) error

// set sets a field of the answer's head. Its name is sent as it is written.
func (x *exchange) set(name, value string) {
	x.values = append(x.values, value)
	n := len(x.values)
	x.w.Header()[name] = x.values[n-1 : n : n]
}

// write sends the status and the body. If the client has left, net/http closes the connection.
func (x *exchange) write(status int, text []byte) {
	x.finishBody()
	x.status = status
	x.w.WriteHeader(status)
	_, _ = x.w.Write(text)
}

// Limits for reading a body that nobody needs:
const (
	mostUnread    = 256 << 10 // bytes
	unreadTimeout = 100 * time.Millisecond
)

// finishBody reads a body that no handler has read, so that the client can keep its connection. If
// the body is long or slow, the connection ends with this answer: otherwise net/http would hold the
// answer back until the body has arrived.
func (x *exchange) finishBody() {
	if x.received || x.r.ContentLength == 0 {
		return
	}
	if x.r.Header["Expect"] == nil { // with it, the client waits until it is asked for the body
		control := http.NewResponseController(x.w)
		// Plain requests have no deadlines: their bodies have arrived.
		_ = control.SetReadDeadline(time.Now().Add(unreadTimeout))
		_, err := io.CopyN(io.Discard, x.r.Body, mostUnread)
		_ = control.SetReadDeadline(time.Time{})
		if errors.Is(err, io.EOF) {
			return
		}
	}
	x.set("Connection", "close")
	wire.EndAfterAnswer(x.r.Context())
}

func (x *exchange) begin(
	rt *route, w http.ResponseWriter, r *http.Request, params httprouter.Params,
) {
	*x = exchange{route: rt, w: w, r: r, params: params, start: time.Now()}
	x.requestID = problem.RequestID(r.Header)
	x.values = x.room[:0]
	x.set(problem.HeaderRequestID, x.requestID)
}

// adapter ends requests. It is the only place where errors are answered, counted and logged.
type adapter struct {
	inForce *atomic.Pointer[Limits]
	metrics *metrics
	logger  *slog.Logger
	limited *limitedCounts

	causeAt atomic.Int64 // when a cause was logged last, in Unix ns
	causes  atomic.Int64 // number of those that were not logged since then
}

// end reports whether the connection must be cut off.
func (a *adapter) end(x *exchange, err error) (abort bool) {
	if err != nil {
		abort = a.refuse(x, err)
	}
	a.measure(x)
	return abort
}

// refuse answers with a problem. If that is too late, it reports that the connection must be cut
// off.
func (a *adapter) refuse(x *exchange, err error) (abort bool) {
	if x.r.Context().Err() != nil && errors.Is(err, context.Canceled) {
		err = errClientGone
	}
	p := problemOf(err)
	x.code = p.Code
	a.note(x, p)
	if x.status != 0 {
		return true
	}
	x.status = p.Code.Status()
	if p.Code == problem.ClientGone {
		return true
	}
	if p.Code == problem.Unauthenticated {
		x.set("WWW-Authenticate", "Bearer")
	}
	if p.Close {
		x.set("Connection", "close")
		x.received = true // no more of it will be read
		wire.EndAfterAnswer(x.r.Context())
	}
	x.finishBody()
	p.Write(x.w, x.requestID)
	return false
}

// note counts a refused request, or line of a batch, and logs the cause if the client is not told
// it. When a part of the appliance fails, every request fails for the same reason. So there is at
// most one line a second, which says how many others there were.
func (a *adapter) note(x *exchange, p *problem.Problem) {
	if x.route.submits {
		a.metrics.refuse(p.Code)
	}
	a.limited.note(x.who.Account, p)
	if p.Code != problem.Unavailable || p.Cause == nil {
		return
	}
	now := time.Now().UnixNano()
	last := a.causeAt.Load()
	if now-last < int64(time.Second) || !a.causeAt.CompareAndSwap(last, now) {
		a.causes.Add(1)
		return
	}
	a.logger.LogAttrs(x.r.Context(), slog.LevelError, "request refused",
		slog.String("route", x.route.label),
		slog.String("code", string(p.Code)),
		slog.String("request_id", x.requestID),
		slog.String("account", x.who.Account),
		slog.String("cause", p.Cause.Error()),
		slog.Int64("suppressed", a.causes.Swap(0)))
}

// measure counts an answered request, and writes the access log.
func (a *adapter) measure(x *exchange) {
	took := time.Since(x.start)
	a.metrics.requests.WithLabelValues(x.route.label, strconv.Itoa(x.status)).Inc()
	a.metrics.duration.WithLabelValues(x.route.label).Observe(took.Seconds())
	if x.route.single && x.status < 300 && !x.waited {
		a.metrics.single.Observe(took.Seconds())
	}
	a.log(x, took)
}

var errClientGone = errors.New("client has gone")

// refusals are the answers to errors that clients are told of. The first one that fits counts.
var refusals = []struct {
	of     error
	code   problem.Code
	retry  time.Duration
	detail string
}{
	{message.ErrNotFound, problem.NotFound, 0,
		"There is no such message."},
	{ErrAway, problem.Unavailable, 5 * time.Second,
		"If there is such a message, it is on another node of the cluster, " +
			"which does not answer now."},
	{message.ErrBusy, problem.Overloaded, 2 * time.Second,
		"There are too many questions about messages to answer this one in time. " +
			"Ask again, or ask for a shorter period."},
	{message.ErrUnanswered, problem.Unavailable, 5 * time.Second,
		"The disk did not answer in time, so the message may have been accepted. " +
			"With an Idempotency-Key, send it again."},
	{message.ErrOtherAccount, problem.Forbidden, 0,
		"This key may not name that account in Forebay-Account. " +
			"With an account's own key, name none."},
	{message.ErrUnknownKey, problem.Unauthenticated, 0, unauthenticatedDetail},
	{message.ErrInProgress, problem.InProgress, time.Second,
		"The first request with this Idempotency-Key is still under way."},
	{ErrNotCancelable, problem.NotCancelable, 0,
		"The message is being sent, or is final already."},
	{ErrNotResendable, problem.NotResendable, 0,
		"The message is still on its way, or its text has been deleted."},
	{message.ErrKeyMismatch, problem.IdempotencyMismatch, 0,
		"This Idempotency-Key was used with another message."},
	{message.ErrTooLarge, problem.TooLarge, 0,
		"The message is too large."},
	{message.ErrListFull, problem.Invalid, 0,
		"The suppression list has as many addresses as the account's plan allows."},
	{message.ErrFull, problem.StorageFull, 30 * time.Second,
		"The appliance has no room on its disk."},
	{message.ErrClosed, problem.Draining, 5 * time.Second,
		"The appliance is shutting down. Another one may accept this."},
	{errClientGone, problem.ClientGone, 0, ""},
}

func forbidden(detail string) *problem.Problem { return problem.New(problem.Forbidden, detail) }

// invalid is the problem with a body of which one member breaks its rule.
func invalid(detail, pointer, rule string) *problem.Problem {
	return problem.New(problem.Invalid, detail, problem.Field{Pointer: pointer, Detail: rule})
}

func problemOf(err error) *problem.Problem {
	if p, ok := problem.FromError(err); ok {
		return p
	}
	for _, r := range refusals {
		if errors.Is(err, r.of) {
			p := problem.New(r.code, r.detail).Retry(r.retry)
			p.Close = r.code == problem.Draining
			p.Cause = err
			return p
		}
	}
	return problem.Fault(err)
}

const (
	typeJSON   = "application/json"
	typeNDJSON = "application/x-ndjson"

	typePlainText = "text/plain; charset=utf-8"

	unauthenticatedDetail = "Send a valid API key as Authorization: Bearer KEY."

	maxIdempotencyKeyLength = 255
)

// The names of headers in canonical form: indexing the map with them is faster than Header.Get,
// which makes names canonical.
const (
	headerAuthorization  = "Authorization"
	headerContentType    = "Content-Type"
	headerAccept         = "Accept"
	headerPrefer         = "Prefer"
	headerTraceParent    = "Traceparent"
	headerIdempotencyKey = "Idempotency-Key"
	headerLastEventID    = "Last-Event-Id"
	headerAccount        = "Forebay-Account"
	headerPlan           = "Forebay-Plan"
)

// singles are the fields that may be there only once. If there were two, a proxy might go by the
// other one.
var singles = [...]string{
	headerAuthorization, headerContentType, headerIdempotencyKey, headerLastEventID,
	headerHubSignature, headerAccount, headerPlan,
}

// ambiguousHead refuses a request that can be understood in two ways, or that names no host (RFC
// 9112 §3.2). Plain requests are never like that (see package wire).
func ambiguousHead(r *http.Request) *problem.Problem {
	for _, name := range singles {
		if len(r.Header[name]) > 1 {
			return problem.New(problem.Malformed, "Send one "+name+".")
		}
	}
	if r.Host == "" && r.ProtoAtLeast(1, 1) {
		return problem.New(problem.Malformed, "Host is empty.")
	}
	return nil
}

// Bearer returns the key or token in the Authorization header, if there is one.
func Bearer(h http.Header) string {
	v := h.Get(headerAuthorization)
	const scheme = "Bearer "
	if len(v) <= len(scheme) || !strings.EqualFold(v[:len(scheme)], scheme) {
		return ""
	}
	return strings.TrimLeft(v[len(scheme):], " ")
}

// IdempotencyKey reads the Idempotency-Key header, if there is one: 1 to 255 printable ASCII
// characters, bare or quoted (RFC 8941 §3.3.3). Both ways name the same key.
func IdempotencyKey(h http.Header) (string, *problem.Problem) {
	values := h[headerIdempotencyKey]
	if len(values) == 0 {
		return "", nil
	}
	key, ok := values[0], true
	if strings.HasPrefix(key, `"`) {
		var err error
		key, err = strconv.Unquote(key) // accepts more escapes than RFC 8941, which does no harm
		ok = err == nil
	}
	unprintable := func(c rune) bool { return c < ' ' || c >= 0x7f }
	fits := key != "" && len(key) <= maxIdempotencyKeyLength
	if !ok || !fits || strings.ContainsFunc(key, unprintable) {
		const rule = "An Idempotency-Key is 1 to 255 printable ASCII characters, bare or quoted."
		return "", problem.New(problem.Malformed, rule)
	}
	return key, nil
}

// validTrace is a traceparent (Trace Context §3.2) of version 00: trace, parent, flags.
var validTrace = regexp.MustCompile(`^00-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}$`)

// traceParent returns the W3C traceparent of a request. If it is not valid, or there are several,
// it is ignored (Trace Context §3.2.2.2).
func traceParent(h http.Header) string {
	v := h[headerTraceParent]
	zero := func(id string) bool { return strings.Trim(id, "0") == "" }
	if len(v) != 1 || !validTrace.MatchString(v[0]) || zero(v[0][3:35]) || zero(v[0][36:52]) {
		return ""
	}
	return v[0]
}

// The preferences that are known (RFC 7240 §4).
const (
	preferWait   = "wait"
	respondAsync = "respond-async"
)

// preferred returns the value of a preference. If it is there several times, the first one counts.
func preferred(h http.Header, wanted string) (value string, found bool) {
	for pref := range strings.SplitSeq(strings.Join(h[headerPrefer], ","), ",") {
		pref, _, _ = strings.Cut(pref, ";")
		name, arg, _ := strings.Cut(pref, "=")
		if strings.EqualFold(strings.TrimSpace(name), wanted) {
			return strings.Trim(strings.TrimSpace(arg), `"`), true
		}
	}
	return "", false
}

// preferredWait reads Prefer: wait=N, up to maxWait. A broken value is ignored, as the RFC demands.
func preferredWait(h http.Header) time.Duration {
	value, found := preferred(h, preferWait)
	if !found {
		return 0
	}
	n, err := strconv.ParseUint(value, 10, 64)
	if err != nil && !errors.Is(err, strconv.ErrRange) {
		return 0
	}
	return time.Duration(min(n, uint64(maxWait/time.Second))) * time.Second
}

// checkContentType refuses a body that is of another type, not in UTF-8, or compressed.
func checkContentType(h http.Header, want string) *problem.Problem {
	if v := h.Get(headerContentType); v != want {
		mediaType, params, err := mime.ParseMediaType(v)
		utf8 := strings.EqualFold(cmp.Or(params["charset"], "utf-8"), "utf-8")
		if err != nil || mediaType != want || !utf8 {
			return problem.New(problem.UnsupportedMediaType, "Send Content-Type: "+want+".")
		}
	}
	for _, enc := range h["Content-Encoding"] {
		if enc != "" && !strings.EqualFold(enc, "identity") {
			const detail = "Send the body without Content-Encoding."
			return problem.New(problem.UnsupportedMediaType, detail)
		}
	}
	return nil
}

// checkAccept refuses a request whose Accept excludes the type of the answer.
func checkAccept(h http.Header, offer string) *problem.Problem {
	values := h[headerAccept]
	usual := len(values) == 1 && (values[0] == "*/*" || values[0] == offer || values[0] == "")
	if len(values) == 0 || usual {
		return nil
	}
	if !accepts(values, offer) {
		return problem.New(problem.NotAcceptable, "The answer is "+offer+".")
	}
	return nil
}

// accepts reports whether Accept allows a type. The most specific range decides (RFC 9110 §12.5.1).
func accepts(values []string, offer string) bool {
	ranges := map[string]bool{}
	for r := range strings.SplitSeq(strings.Join(values, ","), ",") {
		if mediaType, params, err := mime.ParseMediaType(r); err == nil {
			q, err := strconv.ParseFloat(params["q"], 64)
			ranges[mediaType] = err != nil || q > 0
		}
	}
	family, _, _ := strings.Cut(offer, "/")
	for _, r := range []string{offer, family + "/*", "*/*"} {
		if takes, named := ranges[r]; named {
			return takes
		}
	}
	return false
}

package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"mime"
	"net/http"
	"strings"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/julienschmidt/httprouter"

	"forebay/httpapi"
	"forebay/httpapi/problem"
	"forebay/httpapi/wire"
	"forebay/wal/message"
)

const (
	maxBody      = 64 << 10         // bytes of a request's body
	writeTimeout = 30 * time.Second // for an answer, or for each piece of a stream
	retryAfter   = 5 * time.Second
)

// Request is an operator's request, whose caller may use the operation.
type Request struct {
	HTTP    *http.Request
	Account message.AccountID // that the path names; empty if it names none
	Status  int               // of the answer (default 200, or 204 without a body)
	Nodes   *Nodes            // for AskNode

	handler *Handler
	op      Operation
	id      string
	by      caller

	w     http.ResponseWriter
	begun bool // a part of the answer is written

	shownBody map[string]any // as it may be logged
	notes     []slog.Attr    // for the log and the record
}

// authenticator returns a request's caller. The error is a *problem.Problem if that may not use the
// operation.
type authenticator func(*http.Request, Operation) (caller, error)

func (x *Request) Context() context.Context { return x.HTTP.Context() }

// Actor names the caller, as the record does.
func (x *Request) Actor() string { return x.by.actor }

// Role is the caller's.
func (x *Request) Role() string { return x.by.role }

// Param returns a part of the path. For the account, use the field Account. It has no secret that
// somebody has pasted there, as it may go into the group's log: a key stands for its id.
func (x *Request) Param(name string) string {
	return withoutSecrets(httprouter.ParamsFromContext(x.Context()).ByName(name))
}

// Query returns a parameter of the query string.
func (x *Request) Query(name string) string { return x.HTTP.URL.Query().Get(name) }

// Match returns the version that the caller wants to change (If-Match: RFC 9110, section 13.1.1),
// if it names one.
func (x *Request) Match() string { return strings.Trim(x.HTTP.Header.Get("If-Match"), `"*`) }

// SetHeader sets a header of the answer.
func (x *Request) SetHeader(name, value string) { x.w.Header().Set(name, value) }

// Note adds something harmless to the request's line in the log and in the record.
func (x *Request) Note(key string, value any) { x.notes = append(x.notes, slog.Any(key, value)) }

// Log logs a line of its own, which names the caller. Its values must be harmless.
func (x *Request) Log(text string, pairs ...any) {
	logger := x.handler.cfg.Logger.With("actor", x.by.actor)
	logger.InfoContext(x.Context(), text, append(pairs, "request_id", x.id)...)
}

// Stream returns a writer for an answer of this media type, in place of JSON. The whole may take
// long, but the client must go on reading. If Do fails after the first write, the connection is cut
// off, so that nobody takes the answer for complete.
func (x *Request) Stream(kind string) io.Writer { return stream{x, kind} }

type stream struct {
	x    *Request
	kind string
}

func (s stream) Write(p []byte) (int, error) {
	s.x.begin(s.kind)
	return s.x.w.Write(p)
}

// AccountNamed returns the id of the account that has a name now, or that would get it. The caller
// has written the name in a path, a parameter or a body.
func (x *Request) AccountNamed(text string) (message.AccountID, error) {
	name, ok := message.ParseAccountName(text)
	if !ok {
		return "", problem.New(problem.Invalid,
			fmt.Sprintf("%q is not the name of an account", text),
			problem.FieldError{Pointer: "#/id", Detail: message.NameRule})
	}
	return x.handler.cfg.CurrentAccount(name), nil
}

// AccountIfNamed is AccountNamed for a name that may be left out. Then there is no id.
func (x *Request) AccountIfNamed(text string) (message.AccountID, error) {
	if text == "" {
		return "", nil
	}
	return x.AccountNamed(text)
}

// accountInPath returns the id of the account that the path names, if the route has one. An empty
// part of the path is refused: with /accounts//keys, it would stand for the platform keys.
func (x *Request) accountInPath() (message.AccountID, error) {
	for _, part := range httprouter.ParamsFromContext(x.Context()) {
		if part.Key == "account" {
			return x.AccountNamed(part.Value)
		}
	}
	return "", nil
}

// decode reads the body, and notes for the log what may be shown of it.
func (x *Request) decode(into any) error {
	kind, _, err := mime.ParseMediaType(x.HTTP.Header.Get("Content-Type"))
	if err != nil || kind != "application/json" {
		return problem.New(problem.UnsupportedMediaType, "send application/json")
	}
	body, err := io.ReadAll(http.MaxBytesReader(x.w, x.HTTP.Body, maxBody))
	if _, tooLarge := errors.AsType[*http.MaxBytesError](err); tooLarge {
		// MaxBytesReader cannot close the connection itself, because package wire wraps the writer.
		x.w.Header().Set("Connection", "close")
		wire.CloseAfterResponse(x.HTTP.Context())
		return problem.New(problem.TooLarge, "the body is larger than 64 KiB")
	}
	if err != nil {
		return problem.New(problem.Malformed, "the body could not be read")
	}
	http.NewResponseController(x.w).SetReadDeadline(time.Time{}) // as in serve
	if err := json.Unmarshal(body, into, json.RejectUnknownMembers(true)); err != nil {
		return problem.FromJSONError(err)
	}
	_, free := into.(*map[string]any)
	x.shownBody = shownOf(body, strings.Fields(x.op.Logged), free)
	x.Note("body", x.shownBody)
	return nil
}

// begin begins the answer. The client must read it, or the next piece of it, within writeTimeout.
func (x *Request) begin(kind string) {
	x.begun = true
	x.w.Header().Set("Content-Type", kind)
	http.NewResponseController(x.w).SetWriteDeadline(time.Now().Add(writeTimeout))
}

// serve authenticates the caller, sends the answer or the problem, and logs the request. Without
// who, anybody may call.
func (h *Handler) serve(who authenticator, op Operation) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		x := &Request{HTTP: r, Nodes: h.cfg.Nodes, handler: h, op: op, w: w}
		x.id = problem.RequestID(r.Header)
		header := w.Header()
		header.Set(problem.HeaderRequestID, x.id)
		header.Set("Cache-Control", "no-store")
		header.Set("X-Content-Type-Options", "nosniff")
		if r.ContentLength == 0 {
			// The read deadline of a request that has been read would end a long audit: net/http
			// would think that its caller has gone.
			http.NewResponseController(w).SetReadDeadline(time.Time{})
		}
		err := h.cfg.Refuse(problem.CatchPanic(x.answer, who))
		p := problemOf(err)
		h.logged(x, p, err)
		switch {
		case err == nil:
		case x.begun: // cut the answer off, so that nobody takes it for complete
			panic(http.ErrAbortHandler)
		default:
			x.refuse(p)
		}
	})
}

// answer does the operation and sends its answer. After an error there is no answer, or only a part
// of it.
func (x *Request) answer(who authenticator) (err error) {
	if who != nil {
		x.by, err = who(x.HTTP, x.op)
	}
	if err == nil && x.changes() {
		err = crossOrigin(x.HTTP)
	}
	if err == nil {
		x.Account, err = x.accountInPath()
	}
	if err != nil {
		return err
	}
	if who != nil {
		wire.MarkAdmitted(x.Context())
	}
	v, err := x.op.Do(x)
	if err != nil || x.begun {
		return err
	}
	if v == nil {
		x.w.WriteHeader(cmp.Or(x.Status, http.StatusNoContent))
		return nil
	}
	text, err := json.Marshal(v, json.Deterministic(true))
	if err != nil {
		return err
	}
	if tagged, ok := v.(interface{ ETag() string }); ok {
		x.w.Header().Set("ETag", tagged.ETag())
	}
	x.begin("application/json")
	if x.Status != 0 {
		x.w.WriteHeader(x.Status)
	}
	x.w.Write(append(text, '\n')) // an error means that the caller has left
	return nil
}

func (x *Request) changes() bool {
	return x.HTTP.Method != http.MethodGet && x.HTTP.Method != http.MethodHead
}

// crossOrigin refuses changes that another site's page sends: the browser would add a stored
// password to them.
func crossOrigin(r *http.Request) error {
	if err := http.NewCrossOriginProtection().Check(r); err != nil {
		return problem.New(problem.Forbidden, "changes cannot come from another site's page")
	}
	return nil
}

func problemOf(err error) *problem.Problem {
	if err == nil {
		return nil
	}
	p := problem.New(problem.Unavailable,
		"a part of the appliance does not work at the moment; its log says which")
	given, ok := problem.FromError(err)
	switch {
	case ok && given.Cause == nil:
		*p = *given
	case errors.Is(err, message.ErrNotFound):
		p = problem.New(problem.NotFound, "there is no such message")
	case errors.Is(err, httpapi.ErrNotCancelable):
		p = problem.New(problem.NotCancelable, "the message is being sent, or is final already")
	case errors.Is(err, httpapi.ErrAway):
		p.Detail = "the message is on another node, which does not answer now; " +
			"see `forebay cluster status`"
	case errors.Is(err, message.ErrUnavailable):
		p.Detail = "the store does not answer now"
	}
	if p.Code.Status() == http.StatusServiceUnavailable {
		p.RetryAfter = retryAfter
	}
	return p
}

func (x *Request) refuse(p *problem.Problem) {
	if p.Code == problem.Unauthenticated {
		ask := []string{`Bearer realm="forebay"`, `Basic realm="forebay", charset="UTF-8"`}
		if mode := x.HTTP.Header.Get("Sec-Fetch-Mode"); mode != "" && mode != "navigate" {
			ask = ask[:1] // the page asks for the token itself, so the browser must not
		}
		x.w.Header()["WWW-Authenticate"] = ask
	}
	x.begin(problem.ContentType)
	p.Write(x.w, x.id)
}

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
	maxBodyBytes          = 64 << 10         // bytes of a request's body
	writeTimeout          = 30 * time.Second // for an answer, or for each piece of a stream
	unavailableRetryAfter = 5 * time.Second
)

// Request is an operator's request, whose caller may use the operation.
type Request struct {
	HTTP    *http.Request
	Account message.AccountID // that the path names; empty if it names none
	Status  int               // of the answer (default 200, or 204 without a body)
	Nodes   *NodeRPC          // for CallNode

	handler   *Handler
	op        Operation
	requestID string
	caller    caller

	w               http.ResponseWriter
	responseStarted bool // a part of the answer is written

	redactedBody map[string]any // as it may be logged
	logAttrs     []slog.Attr    // for the log and the record
}

// authenticator returns a request's caller. The error is a *problem.Problem if that may not use the
// operation.
type authenticator func(*http.Request, Operation) (caller, error)

func (req *Request) Context() context.Context { return req.HTTP.Context() }

// Actor names the caller, as the record does.
func (req *Request) Actor() string { return req.caller.actor }

// Role is the caller's.
func (req *Request) Role() string { return req.caller.role }

// Param returns a part of the path. For the account, use the field Account. It has no secret that
// somebody has pasted there, as it may go into the group's log: a key stands for its id.
func (req *Request) Param(name string) string {
	return redactSecrets(httprouter.ParamsFromContext(req.Context()).ByName(name))
}

// Query returns a parameter of the query string.
func (req *Request) Query(name string) string { return req.HTTP.URL.Query().Get(name) }

// IfMatch returns the version that the caller wants to change (If-Match: RFC 9110, section 13.1.1),
// if it names one.
func (req *Request) IfMatch() string { return strings.Trim(req.HTTP.Header.Get("If-Match"), `"*`) }

// SetHeader sets a header of the answer.
func (req *Request) SetHeader(name, value string) { req.w.Header().Set(name, value) }

// AddLogAttr adds something harmless to the request's line in the log and in the record.
func (req *Request) AddLogAttr(key string, value any) {
	req.logAttrs = append(req.logAttrs, slog.Any(key, value))
}

// Log logs a line of its own, which names the caller. Its values must be harmless.
func (req *Request) Log(msg string, args ...any) {
	logger := req.handler.cfg.Logger.With("actor", req.caller.actor)
	logger.InfoContext(req.Context(), msg, append(args, "request_id", req.requestID)...)
}

// StreamWriter returns a writer for an answer of this media type, in place of JSON. The whole may take
// long, but the client must go on reading. If Do fails after the first write, the connection is cut
// off, so that nobody takes the answer for complete.
func (req *Request) StreamWriter(mediaType string) io.Writer { return streamWriter{req, mediaType} }

type streamWriter struct {
	req       *Request
	mediaType string
}

func (s streamWriter) Write(p []byte) (int, error) {
	s.req.beginResponse(s.mediaType)
	return s.req.w.Write(p)
}

// ResolveAccount returns the id of the account that has a name now, or that would get it. The caller
// has written the name in a path, a parameter or a body.
func (req *Request) ResolveAccount(text string) (message.AccountID, error) {
	name, ok := message.ParseAccountName(text)
	if !ok {
		return "", problem.New(problem.Invalid,
			fmt.Sprintf("%q is not the name of an account", text),
			problem.FieldError{Pointer: "#/id", Detail: message.NameRule})
	}
	return req.handler.cfg.ResolveAccount(name), nil
}

// ResolveOptionalAccount is ResolveAccount for a name that may be left out. Then there is no id.
func (req *Request) ResolveOptionalAccount(text string) (message.AccountID, error) {
	if text == "" {
		return "", nil
	}
	return req.ResolveAccount(text)
}

// accountInPath returns the id of the account that the path names, if the route has one. An empty
// part of the path is refused: with /accounts//keys, it would stand for the platform keys.
func (req *Request) accountInPath() (message.AccountID, error) {
	for _, param := range httprouter.ParamsFromContext(req.Context()) {
		if param.Key == "account" {
			return req.ResolveAccount(param.Value)
		}
	}
	return "", nil
}

// decodeBody reads the body, and notes for the log what may be shown of it.
func (req *Request) decodeBody(dst any) error {
	mediaType, _, err := mime.ParseMediaType(req.HTTP.Header.Get("Content-Type"))
	if err != nil || mediaType != "application/json" {
		return problem.New(problem.UnsupportedMediaType, "send application/json")
	}
	body, err := io.ReadAll(http.MaxBytesReader(req.w, req.HTTP.Body, maxBodyBytes))
	if _, tooLarge := errors.AsType[*http.MaxBytesError](err); tooLarge {
		// MaxBytesReader cannot close the connection itself, because package wire wraps the writer.
		req.w.Header().Set("Connection", "close")
		wire.CloseAfterResponse(req.HTTP.Context())
		return problem.New(problem.TooLarge, "the body is larger than 64 KiB")
	}
	if err != nil {
		return problem.New(problem.Malformed, "the body could not be read")
	}
	http.NewResponseController(req.w).SetReadDeadline(time.Time{}) // as in serve
	if err := json.Unmarshal(body, dst, json.RejectUnknownMembers(true)); err != nil {
		return problem.FromJSONError(err)
	}
	_, freeForm := dst.(*map[string]any)
	req.redactedBody = redactBody(body, strings.Fields(req.op.LoggedFields), freeForm)
	req.AddLogAttr("body", req.redactedBody)
	return nil
}

// beginResponse begins the answer. The client must read it, or the next piece of it, within writeTimeout.
func (req *Request) beginResponse(mediaType string) {
	req.responseStarted = true
	req.w.Header().Set("Content-Type", mediaType)
	http.NewResponseController(req.w).SetWriteDeadline(time.Now().Add(writeTimeout))
}

// operationHandler authenticates the caller, sends the answer or the problem, and logs the request. Without
// who, anybody may call.
func (h *Handler) operationHandler(authenticate authenticator, op Operation) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		req := &Request{HTTP: r, Nodes: h.cfg.Nodes, handler: h, op: op, w: w}
		req.requestID = problem.RequestID(r.Header)
		header := w.Header()
		header.Set(problem.HeaderRequestID, req.requestID)
		header.Set("Cache-Control", "no-store")
		header.Set("X-Content-Type-Options", "nosniff")
		if r.ContentLength == 0 {
			// The read deadline of a request that has been read would end a long audit: net/http
			// would think that its caller has gone.
			http.NewResponseController(w).SetReadDeadline(time.Time{})
		}
		err := h.cfg.MapError(problem.CatchPanic(req.runOperation, authenticate))
		p := toProblem(err)
		h.logRequest(req, p, err)
		switch {
		case err == nil:
		case req.responseStarted: // cut the answer off, so that nobody takes it for complete
			panic(http.ErrAbortHandler)
		default:
			req.writeProblem(p)
		}
	})
}

// runOperation does the operation and sends its answer. After an error there is no answer, or only a part
// of it.
func (req *Request) runOperation(authenticate authenticator) (err error) {
	if authenticate != nil {
		req.caller, err = authenticate(req.HTTP, req.op)
	}
	if err == nil && req.isWrite() {
		err = checkCrossOrigin(req.HTTP)
	}
	if err == nil {
		req.Account, err = req.accountInPath()
	}
	if err != nil {
		return err
	}
	if authenticate != nil {
		wire.MarkAdmitted(req.Context())
	}
	v, err := req.op.Handle(req)
	if err != nil || req.responseStarted {
		return err
	}
	if v == nil {
		req.w.WriteHeader(cmp.Or(req.Status, http.StatusNoContent))
		return nil
	}
	encoded, err := json.Marshal(v, json.Deterministic(true))
	if err != nil {
		return err
	}
	if tagged, ok := v.(interface{ ETag() string }); ok {
		req.w.Header().Set("ETag", tagged.ETag())
	}
	req.beginResponse("application/json")
	if req.Status != 0 {
		req.w.WriteHeader(req.Status)
	}
	req.w.Write(append(encoded, '\n')) // an error means that the caller has left
	return nil
}

func (req *Request) isWrite() bool {
	return req.HTTP.Method != http.MethodGet && req.HTTP.Method != http.MethodHead
}

// checkCrossOrigin refuses changes that another site's page sends: the browser would add a stored
// password to them.
func checkCrossOrigin(r *http.Request) error {
	if err := http.NewCrossOriginProtection().Check(r); err != nil {
		return problem.New(problem.Forbidden, "changes cannot come from another site's page")
	}
	return nil
}

func toProblem(err error) *problem.Problem {
	if err == nil {
		return nil
	}
	p := problem.New(problem.Unavailable,
		"a part of the appliance does not work at the moment; its log says which")
	original, ok := problem.FromError(err)
	switch {
	case ok && original.Cause == nil:
		*p = *original
	case errors.Is(err, message.ErrNotFound):
		p = problem.New(problem.NotFound, "there is no such message")
	case errors.Is(err, httpapi.ErrNotCancelable):
		p = problem.New(problem.NotCancelable, "the message is being sent, or is final already")
	case errors.Is(err, httpapi.ErrNodeUnreachable):
		p.Detail = "the message is on another node, which does not answer now; " +
			"see `forebay cluster status`"
	case errors.Is(err, message.ErrUnavailable):
		p.Detail = "the store does not answer now"
	}
	if p.Code.Status() == http.StatusServiceUnavailable {
		p.RetryAfter = unavailableRetryAfter
	}
	return p
}

func (req *Request) writeProblem(p *problem.Problem) {
	if p.Code == problem.Unauthenticated {
		challenges := []string{`Bearer realm="forebay"`, `Basic realm="forebay", charset="UTF-8"`}
		if mode := req.HTTP.Header.Get("Sec-Fetch-Mode"); mode != "" && mode != "navigate" {
			challenges = challenges[:1] // the page asks for the token itself, so the browser must not
		}
		req.w.Header()["WWW-Authenticate"] = challenges
	}
	req.beginResponse(problem.ContentType)
	p.Write(req.w, req.requestID)
}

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
	"forebay/httpapi/body"
	"forebay/httpapi/problem"
	"forebay/httpapi/wire"
	"forebay/raftstate/account"
	"forebay/wal/message"
)

const (
	maxBodyBytes          = 64 << 10         // the default of Operation.MaxBodySize
	writeTimeout          = 30 * time.Second // for a whole response, or for each write to a stream
	unavailableRetryAfter = 5 * time.Second
	// maxJSONValues applies unless Operation.MaxBodySize is set. A resend names 1,000 messages.
	maxJSONValues = 1024
)

// Request is an authorized admin API request, as passed to Operation.Handle.
type Request struct {
	HTTP           *http.Request
	Account        message.AccountID // the account in the path; empty if the route has none
	ResponseStatus int               // defaults to 200, or to 204 if there is no body
	Nodes          *NodeRPC          // calls other nodes; used by CallNode

	handler   *Handler
	op        Operation
	requestID string
	caller    caller

	w               http.ResponseWriter
	responseStarted bool      // part of the response may already have been sent
	reportsProgress bool      // the response has progressMediaType
	lastProgressAt  time.Time // the time of the last progress report, or the start of the request

	body          []byte         // the JSON request body, which checkAccess has read and checked
	revealsSecret bool           // see AuthorizeSecretRead
	redactedBody  map[string]any // the request body, reduced to the values that are safe to log
	logAttrs      []slog.Attr    // extra attributes for the request log and the audit log
}

// authenticator identifies the caller of a request. It returns a *problem.Problem if the caller is
// unauthenticated or may not use the operation.
type authenticator func(*http.Request, Operation) (caller, error)

// Context returns the context of the HTTP request.
func (req *Request) Context() context.Context { return req.HTTP.Context() }

// Actor returns the caller's name as it appears in the audit log.
func (req *Request) Actor() string { return req.caller.auditName }

// Role returns the caller's role.
func (req *Request) Role() string { return req.caller.role }

// AuthorizeSecretRead reports whether the response may include secrets, such as the path of a
// webhook URL. Only the admin role may read them. If the result is true, the request is recorded in
// the audit log. The method is for operations that are also open to other roles.
func (req *Request) AuthorizeSecretRead() bool {
	req.revealsSecret = req.Role() == RoleAdmin
	return req.revealsSecret
}

// Param returns the named path parameter. For the account parameter, use the Account field instead.
//
// The returned value may end up in the Raft log, so Param removes secrets that were pasted into the
// path by mistake. Param replaces an API key with the key's ID, and redacts an operator token.
func (req *Request) Param(name string) string {
	return redactSecrets(httprouter.ParamsFromContext(req.Context()).ByName(name))
}

// Query returns the named query parameter.
func (req *Request) Query(name string) string { return req.HTTP.URL.Query().Get(name) }

// RawBody returns the request body. Unlike with WithJSONBody, no part of the body is logged.
func (req *Request) RawBody() []byte { return req.body }

// IfMatch returns the version in the If-Match header (RFC 9110, section 13.1.1) without quotes. It
// returns "" if the header is absent or "*".
func (req *Request) IfMatch() string { return strings.Trim(req.HTTP.Header.Get("If-Match"), `"*`) }

// SetHeader sets a response header.
func (req *Request) SetHeader(name, value string) { req.w.Header().Set(name, value) }

// AddLogAttr adds an attribute to the request's log line and audit log entry. The value must not
// contain secrets or personal data.
func (req *Request) AddLogAttr(key string, value any) {
	req.logAttrs = append(req.logAttrs, slog.Any(key, value))
}

// Log writes a log line in addition to the one that every request gets. The extra line includes the
// actor (who made the request) and the request ID. The values in args must not contain secrets or
// personal data.
func (req *Request) Log(msg string, args ...any) {
	logger := req.handler.cfg.Logger.With("actor", req.caller.auditName)
	logger.InfoContext(req.Context(), msg, append(args, "request_id", req.requestID)...)
}

// StreamWriter returns a writer for a streamed response with the given media type, in place of a
// JSON response. The stream has no overall time limit, but each write must complete within 30
// seconds. If Handle fails after the first write, the connection is aborted, so that the client
// does not mistake the partial response for a complete one.
func (req *Request) StreamWriter(mediaType string) io.Writer { return streamWriter{req, mediaType} }

type streamWriter struct {
	req       *Request
	mediaType string
}

func (s streamWriter) Write(p []byte) (int, error) {
	s.req.beginResponse(s.mediaType)
	return s.req.w.Write(p)
}

// ResolveAccount converts text, an account name from the request's path, query or body, to an
// account ID. If no account has that name, the result is the ID that such an account would get if
// it were created. For an invalid name, the error is a *problem.Problem.
func (req *Request) ResolveAccount(text string) (message.AccountID, error) {
	name, ok := message.ParseAccountName(text)
	if !ok {
		return "", problem.New(problem.Invalid,
			fmt.Sprintf("%q is not a valid account name", text),
			problem.FieldError{Pointer: "#/id", Detail: message.AccountNameRuleText})
	}
	return req.handler.cfg.Directory.ResolveAccount(name), nil
}

// ResolveOptionalAccount is like ResolveAccount, but returns an empty ID for an empty name.
func (req *Request) ResolveOptionalAccount(text string) (message.AccountID, error) {
	if text == "" {
		return "", nil
	}
	return req.ResolveAccount(text)
}

// accountInPath returns the ID of the account in the path, or "" if the route has no account
// parameter. An empty parameter is an error, because an empty ID means "no account".
// /accounts//keys would otherwise select the platform keys, which belong to no single account.
func (req *Request) accountInPath() (message.AccountID, error) {
	for _, param := range httprouter.ParamsFromContext(req.Context()) {
		if param.Key == "account" {
			return req.ResolveAccount(param.Value)
		}
	}
	return "", nil
}

// checkAccess checks the request against the operation's access rule. It reads the body into
// req.body, so that the body is checked even if the operation never decodes it.
func (req *Request) checkAccess() error {
	rule, caller := req.op.AccessRule(), callerByRole[req.caller.role]
	if p := rule.CheckRequest(caller, req.HTTP); p != nil {
		return p
	}
	if req.HTTP.ContentLength == 0 {
		return nil
	}
	if err := req.readBody(); err != nil {
		return err
	}
	limits := body.JSONLimits{MaxValues: cmp.Or(int(req.op.MaxBodySize), maxJSONValues)}
	if p := limits.Check(req.body); p != nil {
		return p
	}
	if p := rule.CheckBody(caller, req.body); p != nil {
		return p
	}
	return nil
}

// readBody reads the JSON request body into req.body.
func (req *Request) readBody() error {
	mediaType, _, err := mime.ParseMediaType(req.HTTP.Header.Get("Content-Type"))
	if err != nil || mediaType != "application/json" {
		return problem.New(problem.UnsupportedMediaType, "the Content-Type must be "+
			"application/json")
	}
	limit := int64(cmp.Or(req.op.MaxBodySize, maxBodyBytes))
	req.body, err = io.ReadAll(http.MaxBytesReader(req.w, req.HTTP.Body, limit))
	if _, tooLarge := errors.AsType[*http.MaxBytesError](err); tooLarge {
		// Close the connection explicitly. MaxBytesReader normally does that, but it needs
		// net/http's own ResponseWriter, and package wire has wrapped that writer.
		req.w.Header().Set("Connection", "close")
		wire.CloseAfterResponse(req.HTTP.Context())
		return problem.New(problem.TooLarge,
			fmt.Sprintf("the body is larger than %d KiB", limit>>10))
	}
	if err != nil {
		return problem.New(problem.Malformed, "the body could not be read")
	}
	// The body has been read, so clear the read deadline. Otherwise the deadline could expire
	// during a long operation, and net/http would then cancel the request.
	http.NewResponseController(req.w).SetReadDeadline(time.Time{})
	return nil
}

// decodeBody decodes req.body into dst and saves a redacted copy for logging.
func (req *Request) decodeBody(dst any) error {
	if err := json.Unmarshal(req.body, dst, json.RejectUnknownMembers(true)); err != nil {
		return problem.FromJSONError(err)
	}
	_, isFreeFormBody := dst.(*map[string]any)
	req.redactedBody = redactBody(req.body, strings.Fields(req.op.LoggedFields), isFreeFormBody)
	req.AddLogAttr("body", req.redactedBody)
	return nil
}

// beginResponse sets the Content-Type and gives the client writeTimeout to read the response, or
// the next chunk of a streamed response.
func (req *Request) beginResponse(mediaType string) {
	req.responseStarted = true
	req.w.Header().Set("Content-Type", mediaType)
	http.NewResponseController(req.w).SetWriteDeadline(time.Now().Add(writeTimeout))
}

// operationHandler returns a handler that authenticates the caller, runs op, writes the response or
// the problem details, and logs the request. If authenticate is nil, no credentials are required.
func (h *Handler) operationHandler(authenticate authenticator, op Operation) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		req := &Request{HTTP: r, Nodes: h.cfg.NodeRPC, handler: h, op: op, w: w}
		req.lastProgressAt = time.Now()
		req.requestID = problem.RequestID(r.Header)
		header := w.Header()
		header.Set(problem.HeaderRequestID, req.requestID)
		header.Set("Cache-Control", "no-store")
		header.Set("X-Content-Type-Options", "nosniff")
		if r.ContentLength == 0 {
			// The request has been read completely, so clear the read deadline. If the deadline
			// expired during a long operation such as verification, net/http would treat the client
			// as disconnected and cancel the request.
			http.NewResponseController(w).SetReadDeadline(time.Time{})
		}
		err := h.cfg.ToClientError(problem.CatchPanic(req.runOperation, authenticate))
		p := toProblem(err)
		h.logRequest(req, p, err)
		switch {
		case err == nil:
		case req.reportsProgress:
			req.writeProgressLine(progressLine{Problem: p})
		// Abort the response, so that the client cannot mistake the part already sent for a
		// complete response.
		case req.responseStarted:
			panic(http.ErrAbortHandler)
		default:
			req.writeProblem(p)
		}
	})
}

// runOperation authorizes the request, runs the operation and writes its response. If it returns an
// error, the response is either unwritten or incomplete.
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
		wire.ProtectFromEviction(req.Context())
	}
	// An operation without a route serves a page, a health check or a routing error.
	if req.op.Route != "" {
		if err := req.checkAccess(); err != nil {
			return err
		}
	}

	ctx := account.ContextWithActor(req.Context(), account.Actor(req.Actor()))
	req.HTTP = req.HTTP.WithContext(ctx)
	v, err := req.op.Handle(req)
	if err != nil || (req.responseStarted && !req.reportsProgress) {
		return err
	}

	if v == nil && !req.reportsProgress {
		req.w.WriteHeader(cmp.Or(req.ResponseStatus, http.StatusNoContent))
		return nil
	}

	encoded, err := json.Marshal(v, json.Deterministic(true))
	if err != nil {
		return err
	}
	if req.reportsProgress {
		req.writeProgressLine(progressLine{Result: encoded})
		return nil
	}

	if withETag, ok := v.(interface{ ETag() string }); ok {
		req.w.Header().Set("ETag", withETag.ETag())
	}
	req.beginResponse("application/json")
	if req.ResponseStatus != 0 {
		req.w.WriteHeader(req.ResponseStatus)
	}
	req.w.Write(append(encoded, '\n')) // fails only if the client has disconnected
	return nil
}

func (req *Request) isWrite() bool {
	return req.HTTP.Method != http.MethodGet && req.HTTP.Method != http.MethodHead
}

// checkCrossOrigin rejects a cross-origin request, to protect write operations from CSRF. A browser
// may attach credentials to such a request, such as the cookie of a single sign-on proxy.
func checkCrossOrigin(r *http.Request) error {
	// Over plain HTTP, browsers omit Sec-Fetch-Site, and net/http compares Origin with Host, which
	// a proxy may have replaced. The status page therefore adds a header. Another origin could do
	// that only after a CORS preflight, which this server never grants.
	if r.Header.Get("Sec-Fetch-Site") == "" && r.Header.Get("Forebay-Page") != "" {
		return nil
	}
	if err := http.NewCrossOriginProtection().Check(r); err != nil {
		return problem.New(problem.Forbidden, "cross-origin requests are not allowed to make "+
			"changes")
	}
	return nil
}

// PartlyDone returns the error for an operation that failed with err after it may have made
// changes. The response starts with effect, which says what was done and what remains to do.
func PartlyDone(effect string, err error) error {
	return &partlyDoneError{effect: effect, err: err}
}

// partlyDoneError is not a Problem itself, because Config.ToClientError has yet to translate err.
type partlyDoneError struct {
	effect string
	err    error
}

func (e *partlyDoneError) Error() string { return e.effect + ": " + e.err.Error() }
func (e *partlyDoneError) Unwrap() error { return e.err }

// toProblem converts err into the error response for the client. The response is a generic 503 if
// err is unrecognized or is a Problem with a Cause. Internal details therefore appear only in the
// log output.
func toProblem(err error) *problem.Problem {
	if err == nil {
		return nil
	}

	p := problem.New(problem.Unavailable,
		"a component of the node is currently unavailable; see the node's log for details")
	sourceProblem, ok := problem.FromError(err)
	unreachable, namesNode := errors.AsType[*UnreachableNodeError](err)
	switch {
	case ok && sourceProblem.Cause == nil:
		*p = *sourceProblem
	case errors.Is(err, message.ErrNotFound):
		p = problem.New(problem.NotFound, "there is no such message")
	case errors.Is(err, httpapi.ErrNotCancelable):
		p = problem.New(problem.NotCancelable, "the message has already finished")
	case errors.Is(err, httpapi.ErrStillPending):
		p.Detail = "the message may still be sent, and the cancellation cannot be recorded " +
			"without a quorum or before the upgrade is finalized, so repeat the request"
	case errors.Is(err, httpapi.ErrTooManyStops):
		p = problem.New(problem.RateLimited, "too many recent cancellations are still being "+
			"applied").WithRetryAfter(unavailableRetryAfter)
	case namesNode:
		p.Detail = fmt.Sprintf("the request needs another node, but node %d is unreachable; see "+
			"`forebay cluster status`", unreachable.Node)
	case errors.Is(err, httpapi.ErrNodeUnreachable):
		p.Detail = "the message is on another node, which is currently unreachable; see `forebay " +
			"cluster status`"
	case errors.Is(err, message.ErrUnavailable):
		p.Detail = "the store is currently unavailable"
	}

	if partlyDone, ok := errors.AsType[*partlyDoneError](err); ok {
		p.Detail = partlyDone.effect + ": " + p.Detail
	}
	if p.Code.Status() == http.StatusServiceUnavailable {
		p.RetryAfter = unavailableRetryAfter
	}
	return p
}

func (req *Request) writeProblem(p *problem.Problem) {
	if p.Code == problem.Unauthenticated {
		challenges := []string{`Bearer realm="forebay"`, `Basic realm="forebay", charset="UTF-8"`}
		// Tools such as wget send a password only after a Basic challenge. A browser would open its
		// own dialog, from which there is no logout. Over plain HTTP, it omits Sec-Fetch-Mode.
		if h := req.HTTP.Header; h.Get("Sec-Fetch-Mode") != "" || h.Get("Accept-Language") != "" {
			challenges = challenges[:1]
		}
		req.w.Header()["WWW-Authenticate"] = challenges
	}
	req.beginResponse(problem.ContentType)
	p.Write(req.w, req.requestID)
}

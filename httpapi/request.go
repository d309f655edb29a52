package httpapi

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/julienschmidt/httprouter"

	"forebay/httpapi/access"
	"forebay/httpapi/body"
	"forebay/httpapi/problem"
	"forebay/httpapi/wire"
	"forebay/raftstate/account"
	"forebay/wal/message"
)

// apiRequest holds the state of one HTTP request and its response.
type apiRequest struct {
	route     *route
	w         http.ResponseWriter
	r         *http.Request
	params    httprouter.Params
	requestID string
	principal account.Principal // set by admissionController.authorize
	startedAt time.Time

	// The budgets are nil for a submission on the fast path, which needs neither.
	bodyBudget     *body.Budget // API.nonMessageBodyBudget
	responseBudget *responseBudget
	responseBytes  int64 // reserved in responseBudget

	audit auditState

	status int // response status; 0 until the response starts
	// problemCode is set if the response is an error with a problem details body.
	problemCode problem.Code
	// clientRequestedWait means that the client asked the server to delay the response, for example
	// with "Prefer: wait". The duration of such a request is not counted as server latency.
	clientRequestedWait bool
	exceedsReadLimits   bool      // or the limits for hooks; delays the response
	withinReadLimits    bool      // admitNonSubmitRequest has admitted the request
	bodyConsumed        bool      // the handler has consumed the request body
	headerValues        []string  // backing array for the response header values; see setHeader
	headerValuesBuf     [8]string // initial storage for headerValues, which avoids an allocation

	// The following fields hold the state of a message submission. The fields rateLimitPermit,
	// reservation and reservedTokens hold resources, which must be released with
	// submissionHandler.releaseResources.
	message         message.Message
	rateLimitPermit Permit // nil if the account has no limits
	reservation     body.Reservation
	reservedTokens  int64 // rate limit tokens that are reserved but not yet charged or refunded
	walReceipt      message.Receipt
	// isIdempotentReplay is set if an earlier request had the same idempotency key. The field
	// walReceipt then holds the earlier request's result.
	isIdempotentReplay bool
}

// handler handles a request. If it returns an error, it must not have written a response.
type handler = func(req *apiRequest) error

// accountID returns the account that the request acts for.
func (req *apiRequest) accountID() message.AccountID {
	return message.AccountID(req.principal.Account)
}

func (req *apiRequest) isWrite() bool {
	return req.r.Method != http.MethodGet && req.r.Method != http.MethodHead
}

// setHeader sets a response header. The name is sent exactly as given, without canonicalization.
func (req *apiRequest) setHeader(name, value string) {
	req.headerValues = append(req.headerValues, value)
	n := len(req.headerValues)
	req.w.Header()[name] = req.headerValues[n-1 : n : n]
}

// writeResponse sends the status and body. Write errors are ignored: they mean that the client has
// disconnected, and net/http then closes the connection.
func (req *apiRequest) writeResponse(status int, content []byte) {
	req.discardBody()
	req.status = status
	req.w.WriteHeader(status)
	_, _ = req.w.Write(content)
}

// Limits on how much of an unused request body discardBody reads, and for how long.
const (
	maxDiscardedBodyBytes = 256 << 10
	discardBodyTimeout    = 100 * time.Millisecond
)

// discardBody consumes a request body that the handler did not read, so that the connection can be
// reused. If the body is too long or arrives too slowly, discardBody gives up, and the connection
// is closed after the response.
//
// Without discardBody, net/http would discard the body itself, but would delay the response until
// the whole body had arrived.
func (req *apiRequest) discardBody() {
	if req.bodyConsumed || req.r.ContentLength == 0 {
		return
	}
	// Read the body only if there is no Expect header. A client that sent Expect: 100-continue is
	// waiting for permission to send its body, so there is no body to discard.
	if req.r.Header["Expect"] == nil {
		controller := http.NewResponseController(req.w)
		// On the fast path, SetReadDeadline fails. That is harmless, because a request on the fast
		// path has already received its whole body, so the read below cannot block.
		_ = controller.SetReadDeadline(time.Now().Add(discardBodyTimeout))
		_, err := io.CopyN(io.Discard, req.r.Body, maxDiscardedBodyBytes)
		_ = controller.SetReadDeadline(time.Time{})
		if errors.Is(err, io.EOF) {
			return
		}
	}
	req.setHeader("Connection", "close")
	wire.CloseAfterResponse(req.r.Context())
}

func (req *apiRequest) init(
	rt *route, w http.ResponseWriter, r *http.Request, params httprouter.Params,
) {
	*req = apiRequest{route: rt, w: w, r: r, params: params, startedAt: time.Now()}
	req.requestID = problem.RequestID(r.Header)
	req.headerValues = req.headerValuesBuf[:0]
	req.setHeader(problem.HeaderRequestID, req.requestID)
}

// withRequestBody reads the request body and passes it to handleBody. The body's memory counts
// against req.bodyBudget, and the data is valid only until handleBody returns. Message
// submissions use submissionHandler.readMessage instead.
func (req *apiRequest) withRequestBody(handleBody func(data []byte) error) error {
	if req.bodyConsumed { // rejectUnexpectedBody has read the body, and found no fields
		return handleBody(nil)
	}
	buf, p := req.bodyBudget.ReadAtMost(req.r, req.principal.Account, req.route.maxBodyBytes)
	req.bodyConsumed = true
	if p != nil {
		return p
	}
	defer req.bodyBudget.ReleaseBuffer(buf)
	wire.ClearReadDeadline(req.r.Context())
	return handleBody(buf.Bytes)
}

// readJSON decodes the JSON request body into dst and returns the body's size in bytes. If the
// route allows the body to be omitted, an empty body leaves dst unchanged.
func (req *apiRequest) readJSON(dst any) (size int, err error) {
	err = req.withRequestBody(func(data []byte) error {
		size = len(data)
		if size == 0 && req.route.bodyOptional {
			return nil
		}
		return req.decodeJSON(data, dst)
	})
	return size, err
}

// readOptionalJSON decodes the JSON request body into dst. An empty body leaves dst unchanged.
func (req *apiRequest) readOptionalJSON(dst any) error {
	return req.withRequestBody(func(data []byte) error {
		if len(data) == 0 {
			return nil
		}
		return req.decodeJSON(data, dst)
	})
}

// decodeJSON checks a JSON request body against the route's access rule, and decodes the body into
// dst.
func (req *apiRequest) decodeJSON(data []byte, dst any) error {
	if p := (body.JSONLimits{MaxValues: body.MaxJSONValues}).Check(data); p != nil {
		return p
	}
	if p := req.route.access.CheckBody(access.CallerOf(&req.principal), data); p != nil {
		return p
	}
	if err := json.Unmarshal(data, dst, body.JSONOptions(data)); err != nil {
		return problem.FromJSONError(err)
	}
	return nil
}

func (req *apiRequest) writeJSON(v any) error { return req.writeJSONWithStatus(http.StatusOK, v) }

func (req *apiRequest) writeJSONWithStatus(status int, v any) error {
	body, err := json.Marshal(v, json.Deterministic(true))
	if err != nil {
		return fmt.Errorf("encode response: %w", err)
	}
	if err := req.responseBudget.reserve(req, int64(len(body))); err != nil {
		return err
	}
	req.setHeader(headerContentType, mediaTypeJSON)
	req.setHeader("Cache-Control", "no-store")
	req.writeResponse(status, body)
	return nil
}

// writeText sends a 200 response with a body that is not JSON, and disables MIME sniffing in
// browsers.
func (req *apiRequest) writeText(contentType string, text []byte) error {
	req.setHeader(headerContentType, contentType)
	req.setHeader("X-Content-Type-Options", "nosniff")
	req.writeResponse(http.StatusOK, text)
	return nil
}

// negotiateCSV reports whether to respond with CSV rather than JSON. The format query parameter
// takes precedence over the Accept header.
func (req *apiRequest) negotiateCSV(format string) (bool, *problem.Problem) {
	asCSV := format == "csv" || (format == "" && prefersCSV(req.r.Header[headerAccept]))
	if format != "" && format != "json" && !asCSV {
		return false, InvalidParameter("format", "must be json or csv")
	}
	if p := checkAcceptHeader(req.r.Header, mediaTypeJSON); p != nil && format == "" && !asCSV {
		p.Detail = "The Accept header must allow " + mediaTypeJSON + " or " + mediaTypeCSV + "."
		return false, p
	}
	return asCSV, nil
}

func (req *apiRequest) setCSVHeaders(filename string) {
	req.setHeader(headerContentType, mediaTypeCSV+"; charset=utf-8; header=present")
	req.setHeader("X-Content-Type-Options", "nosniff")
	req.setHeader("Cache-Control", "no-store")
	req.setHeader("Content-Disposition", `attachment; filename="`+filename+`.csv"`)
}

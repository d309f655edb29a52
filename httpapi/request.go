package httpapi

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/julienschmidt/httprouter"

	"forebay/httpapi/body"
	"forebay/httpapi/problem"
	"forebay/httpapi/wire"
	"forebay/raftstate/account"
	"forebay/wal/message"
)

// apiRequest is one request and its answer.
type apiRequest struct {
	route     *route
	w         http.ResponseWriter
	r         *http.Request
	params    httprouter.Params
	requestID string
	principal account.Principal // is set when the key has been checked
	start     time.Time

	status          int          // of the answer; 0 until it begins
	problemCode     problem.Code // of the answer, if it is a problem
	longRunning     bool         // the client asked to wait: the duration says nothing about the appliance
	bodyRead        bool         // the handler has read the body
	headerValues    []string     // of the answer's head, whose fields are slices of it
	headerValuesBuf [8]string    // for values, which nearly always fit

	// A message on its way into the log. The pass, the memory and the tokens must be given back.
	message         message.Message
	permit          Permit // an account without limits has none
	reservation     body.Reservation
	unsettledTokens int64 // tokens that are not settled yet
	receipt         message.Receipt
	replayed        bool // the receipt belongs to an earlier request, so nothing is written
}

// handler answers a request. If it returns an error, it has written nothing.
type handler = func(req *apiRequest) error

// setHeader sets a field of the answer's head. Its name is sent as it is written.
func (req *apiRequest) setHeader(name, value string) {
	req.headerValues = append(req.headerValues, value)
	n := len(req.headerValues)
	req.w.Header()[name] = req.headerValues[n-1 : n : n]
}

// writeResponse sends the status and the body. If the client has left, net/http closes the connection.
func (req *apiRequest) writeResponse(status int, content []byte) {
	req.discardBody()
	req.status = status
	req.w.WriteHeader(status)
	_, _ = req.w.Write(content)
}

// Limits for reading a body that nobody needs:
const (
	maxDiscardBytes = 256 << 10 // bytes
	discardTimeout  = 100 * time.Millisecond
)

// discardBody reads a body that no handler has read, so that the client can keep its connection. If
// the body is long or slow, the connection ends with this answer: otherwise net/http would hold the
// answer back until the body has arrived.
func (req *apiRequest) discardBody() {
	if req.bodyRead || req.r.ContentLength == 0 {
		return
	}
	if req.r.Header["Expect"] == nil { // with it, the client waits until it is asked for the body
		controller := http.NewResponseController(req.w)
		// Plain requests have no deadlines: their bodies have arrived.
		_ = controller.SetReadDeadline(time.Now().Add(discardTimeout))
		_, err := io.CopyN(io.Discard, req.r.Body, maxDiscardBytes)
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
	*req = apiRequest{route: rt, w: w, r: r, params: params, start: time.Now()}
	req.requestID = problem.RequestID(r.Header)
	req.headerValues = req.headerValuesBuf[:0]
	req.setHeader(problem.HeaderRequestID, req.requestID)
}

// withBody calls read with the body of a request that submits no message.
func (req *apiRequest) withBody(bodies *body.Budget, read func(data []byte) error) error {
	buf, p := bodies.Read(req.r, req.principal.Account)
	req.bodyRead = true
	if p != nil {
		return p
	}
	defer bodies.Put(buf)
	wire.ClearReadDeadline(req.r.Context())
	return read(buf.Bytes)
}

// readJSON reads a body, and returns its size.
func (req *apiRequest) readJSON(bodies *body.Budget, dst any) (size int, err error) {
	err = req.withBody(bodies, func(data []byte) error {
		size = len(data)
		return unmarshalStrict(data, dst)
	})
	return size, err
}

// readOptionalJSON reads a body that may be missing.
func (req *apiRequest) readOptionalJSON(bodies *body.Budget, dst any) error {
	return req.withBody(bodies, func(data []byte) error {
		if len(data) == 0 {
			return nil
		}
		return unmarshalStrict(data, dst)
	})
}

func unmarshalStrict(data []byte, dst any) error {
	if err := json.Unmarshal(data, dst, json.RejectUnknownMembers(true)); err != nil {
		return problem.FromJSONError(err)
	}
	return nil
}

func (req *apiRequest) writeJSON(v any) error { return req.writeJSONStatus(http.StatusOK, v) }

func (req *apiRequest) writeJSONStatus(status int, v any) error {
	body, err := json.Marshal(v, json.Deterministic(true))
	if err != nil {
		return fmt.Errorf("encode answer: %w", err)
	}
	req.setHeader(headerContentType, mediaTypeJSON)
	req.setHeader("Cache-Control", "no-store")
	req.writeResponse(status, body)
	return nil
}

// writeText answers with a text that is not JSON. Browsers must not guess its type.
func (req *apiRequest) writeText(contentType string, text []byte) error {
	req.setHeader(headerContentType, contentType)
	req.setHeader("X-Content-Type-Options", "nosniff")
	req.writeResponse(http.StatusOK, text)
	return nil
}

func (req *apiRequest) negotiateCSV(format string) (bool, *problem.Problem) {
	asCSV := format == "csv" || format == "" && prefersCSV(req.r.Header[headerAccept])
	if format != "" && format != "json" && !asCSV {
		return false, InvalidParameter("format", "must be json or csv")
	}
	if p := checkAccept(req.r.Header, mediaTypeJSON); p != nil && format == "" && !asCSV {
		p.Detail = "The answer is " + mediaTypeJSON + " or " + mediaTypeCSV + "."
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

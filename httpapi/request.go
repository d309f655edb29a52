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
	held     body.Reservation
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
	wire.CloseAfterResponse(x.r.Context())
}

func (x *exchange) begin(
	rt *route, w http.ResponseWriter, r *http.Request, params httprouter.Params,
) {
	*x = exchange{route: rt, w: w, r: r, params: params, start: time.Now()}
	x.requestID = problem.RequestID(r.Header)
	x.values = x.room[:0]
	x.set(problem.HeaderRequestID, x.requestID)
}

// withBody calls read with the body of a request that submits no message.
func (x *exchange) withBody(bodies *body.Budget, read func(text []byte) error) error {
	buf, p := bodies.Read(x.r, x.who.Account)
	x.received = true
	if p != nil {
		return p
	}
	defer bodies.Put(buf)
	wire.ClearReadDeadline(x.r.Context())
	return read(buf.Bytes)
}

// readJSON reads a body, and returns its size.
func (x *exchange) readJSON(bodies *body.Budget, into any) (size int, err error) {
	err = x.withBody(bodies, func(text []byte) error {
		size = len(text)
		return unmarshal(text, into)
	})
	return size, err
}

// readOptional reads a body that may be missing.
func (x *exchange) readOptional(bodies *body.Budget, into any) error {
	return x.withBody(bodies, func(text []byte) error {
		if len(text) == 0 {
			return nil
		}
		return unmarshal(text, into)
	})
}

func unmarshal(text []byte, into any) error {
	if err := json.Unmarshal(text, into, json.RejectUnknownMembers(true)); err != nil {
		return problem.FromJSONError(err)
	}
	return nil
}

func (x *exchange) writeJSON(v any) error { return x.writeJSONStatus(http.StatusOK, v) }

func (x *exchange) writeJSONStatus(status int, v any) error {
	body, err := json.Marshal(v, json.Deterministic(true))
	if err != nil {
		return fmt.Errorf("encode answer: %w", err)
	}
	x.set(headerContentType, typeJSON)
	x.set("Cache-Control", "no-store")
	x.write(status, body)
	return nil
}

// writeText answers with a text that is not JSON. Browsers must not guess its type.
func (x *exchange) writeText(kind string, text []byte) error {
	x.set(headerContentType, kind)
	x.set("X-Content-Type-Options", "nosniff")
	x.write(http.StatusOK, text)
	return nil
}

func (x *exchange) wantsCSV(format string) (bool, *problem.Problem) {
	asCSV := format == "csv" || format == "" && prefersCSV(x.r.Header[headerAccept])
	if format != "" && format != "json" && !asCSV {
		return false, BadParameter("format", "must be json or csv")
	}
	if p := checkAccept(x.r.Header, typeJSON); p != nil && format == "" && !asCSV {
		p.Detail = "The answer is " + typeJSON + " or " + typeCSV + "."
		return false, p
	}
	return asCSV, nil
}

func (x *exchange) nameCSV(name string) {
	x.set(headerContentType, typeCSV+"; charset=utf-8; header=present")
	x.set("X-Content-Type-Options", "nosniff")
	x.set("Cache-Control", "no-store")
	x.set("Content-Disposition", `attachment; filename="`+name+`.csv"`)
}

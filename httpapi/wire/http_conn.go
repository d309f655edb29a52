package wire

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"net/http"
	"net/netip"
	"os"
	"strconv"
	"sync/atomic"
	"time"

	"forebay/httpapi/problem"
)

// These limit how long a connection that is being closed is still read from. Without that, a reset
// would destroy the answer.
const (
	lingerIdleTimeout  = time.Second      // without a byte
	lingerTotalTimeout = 10 * time.Second // in all
	lingerBufferSize   = 16 << 10
)

// httpConn is a connection as net/http sees it. It does three things that net/http itself does not:
//
//   - it refuses ambiguous framing (see framing). To net/http it looks as if the client had sent
//     nothing from the bad line on, so net/http answers the earlier requests and closes the
//     connection. Then the refusal is sent;
//   - it sends a problem in place of the plain text that net/http itself answers with;
//   - it answers 408 if a head does not arrive in time.
type httpConn struct {
	net.Conn
	server    *Server
	clientKey netip.AddrPort // see Limits.holder
	closed    atomic.Bool
	state     atomic.Int32 // connOpen or one of the states after it
	idle      idleTracker

	// There were too many connections when it came: its first request is refused, unless
	// Config.Always lets it in.
	overLimit bool

	// Owned by the connection's goroutine.
	startedRequests int  // requests that net/http has read the head of
	inHandler       bool // a handler has the request; otherwise what is written comes from net/http itself

	// Owned by the reader; net/http has one at a time.
	buffered       []byte    // bytes that were read from the connection, but not passed to net/http yet
	requestStart   time.Time // when the current request began, or an empty line before it
	onlyEmptyLines bool      // only empty lines have arrived of the current request
	framing        framingScanner
}

const (
	connOpen         int32 = iota
	connRejected           // a head was refused: nothing more is read; the client is told
	connLastResponse       // the answer that is being written is the last one
	connFinished           // the last answer is written: net/http has no more to say
)

var (
	errFraming      = errors.New("framing of the body is broken")
	errReadPanicked = errors.New("the connection could not be read")
)

func (c *httpConn) Read(p []byte) (n int, err error) {
	defer func() {
		if v := recover(); v != nil { // net/http does not protect all goroutines that read
			c.server.logPanic(v)
			c.state.Store(connFinished) // the client is not at fault, and is told nothing
			n, err = 0, errReadPanicked
		}
	}()
	if c.state.Load() != connOpen {
		if len(p) == 1 && c.state.Load() == connRejected {
			return 0, nil // net/http only checks whether the client has left, and it has not
		}
		return 0, io.EOF
	}
	n, err = c.readRaw(p)
	if n > 0 {
		c.idle.markDataReceived()
	}
	c.rejectPlaintext(err)
	n, err = c.skipEmptyLines(p, n, err)
	if validLen := c.framing.scan(p[:n]); validLen < n {
		switch {
		case validLen > 0 && c.framing.isBetweenRequests() && isCROrLF(p[validLen]): // the next read returns the rest
			c.buffered = append(bytes.Clone(p[validLen:n]), c.buffered...)
		case c.framing.isBeforeBody():
			c.state.Store(connRejected)
		default:
			c.state.Store(connLastResponse)
			return validLen, errFraming // the handler answers the client
		}
		n = validLen
	}
	// While a request is answered, net/http reads one byte to notice if the client leaves, and ends
	// that read with a deadline of its own: the client is not late then.
	if err != nil && len(p) > 1 && c.framing.hasPartialHeaders() && errors.Is(err, os.ErrDeadlineExceeded) {
		const detail = "The head of the request did not arrive in time."
		c.sendProblem(problem.New(problem.RequestTimeout, detail))
	}
	return n, err
}

// rejectPlaintext answers a client that speaks plain HTTP to a port with TLS, if that is why a
// read has failed.
func (c *httpConn) rejectPlaintext(err error) {
	recordErr, ok := errors.AsType[tls.RecordHeaderError](err)
	// Plain HTTP begins with a method, and TLS with a number.
	if !ok || recordErr.Conn == nil || recordErr.RecordHeader[0] < 'A' {
		return
	}
	c.state.Store(connFinished)
	p := problem.New(problem.Malformed, "This port speaks TLS: use https.")
	_, _ = recordErr.Conn.Write(c.server.renderProblem(p))
}

// skipEmptyLines takes the result of a read, and reads on while that has only empty lines. Between
// requests they mean nothing (RFC 9112 §2.2), but net/http skips one only after a POST.
func (c *httpConn) skipEmptyLines(p []byte, n int, err error) (int, error) {
	for c.framing.isBetweenRequests() && n > 0 && isCROrLF(p[0]) {
		n = copy(p, bytes.TrimLeft(p[:n], "\r\n"))
		if n == 0 && err == nil {
			c.onlyEmptyLines = true
			n, err = c.readRaw(p)
		}
	}
	if n > 0 {
		c.onlyEmptyLines = false
	}
	return n, err
}

// readRaw returns what was read before, if there is any, and otherwise reads from the connection.
func (c *httpConn) readRaw(p []byte) (n int, err error) {
	if len(c.buffered) > 0 {
		n = copy(p, c.buffered)
		c.buffered = c.buffered[n:]
		if len(c.buffered) == 0 {
			c.buffered = nil
		}
	} else {
		// With one byte, net/http only checks whether the client has left.
		if len(p) > 1 && c.framing.isBeforeBody() {
			_ = c.Conn.SetReadDeadline(c.readDeadline()) // after an error here, the read fails, too
		}
		n, err = c.Conn.Read(p)
	}
	if n > 0 && c.framing.isBetweenRequests() && !c.onlyEmptyLines {
		c.requestStart = time.Now()
	}
	return n, err
}

// readDeadline returns when the next request must have begun or, once it has begun, when its head must
// be complete. allow sets the deadline for a body. (The time limits of net/http could not be
// changed, as it reads them without a lock.)
func (c *httpConn) readDeadline() time.Time {
	switch {
	case c.framing.hasPartialHeaders(), c.onlyEmptyLines:
		return c.requestStart.Add(c.server.limits.Load().ReadTimeout)
	case c.startedRequests == 0:
		return time.Now().Add(c.server.limits.Load().ReadTimeout)
	}
	return time.Now().Add(c.server.limits.Load().IdleTimeout)
}

// Write passes an answer on. While no handler has a request, net/http writes only to say why it
// refuses one, and then closes the connection: the client gets a problem in place of that text.
func (c *httpConn) Write(p []byte) (int, error) {
	if c.inHandler {
		return c.Conn.Write(p)
	}
	if c.state.Load() != connFinished {
		c.sendProblem(c.problemFor(p))
	}
	return len(p), nil
}

// finishRequest is called when net/http begins to wait for the next request. If the body of the last one
// was not read to its end, nothing more is read, as the rest of that body would be taken for a
// request.
func (c *httpConn) finishRequest() {
	c.inHandler = false
	c.onlyEmptyLines = false
	c.requestStart = time.Now() // the next request may have arrived long ago, and waited for this answer
	if c.framing.completedRequests < c.startedRequests {
		c.state.CompareAndSwap(connOpen, connLastResponse)
		return
	}
	c.idle.markIdle()
	nextRequestStarted := c.framing.completedRequests > c.startedRequests || !c.framing.isBetweenRequests() || len(c.buffered) > 0
	if nextRequestStarted {
		c.idle.markDataReceived()
	}
}

// problemFor returns the problem that takes the place of net/http's own answer.
func (c *httpConn) problemFor(response []byte) *problem.Problem {
	switch {
	case c.framing.unsupportedExpect:
		const detail = "The only expectation that can be met is 100-continue."
		return problem.New(problem.Malformed, detail)
	case c.state.Load() == connRejected:
		return problem.New(problem.Malformed, "The head is ambiguous: send either Content-Length "+
			"or Transfer-Encoding: chunked, once, and end lines with CRLF.")
	}
	status, _ := bytes.CutPrefix(response, []byte("HTTP/1.1 "))
	switch string(status[:min(3, len(status))]) {
	case "431":
		return problem.New(problem.HeadersTooLarge,
			"The head of a request may have at most "+strconv.Itoa(maxHeaderBytes)+" bytes.")
	case "501":
		return problem.New(problem.Malformed, "The only Transfer-Encoding is chunked.")
	case "505":
		return problem.New(problem.Malformed, "The protocol is HTTP/1.1.")
	}
	return problem.New(problem.Malformed, "The head is not well-formed HTTP/1.1.")
}

// sendProblem writes a problem as the last answer of the connection. It is called only while no handler is
// writing.
func (c *httpConn) sendProblem(p *problem.Problem) {
	c.state.Store(connFinished)
	// If there is no room for a few hundred bytes, the client has stopped reading.
	_ = c.Conn.SetWriteDeadline(time.Now().Add(lingerIdleTimeout))
	_, _ = c.Conn.Write(c.server.renderProblem(p))
}

// Close lets the client receive the last answer before it closes the connection. A second call
// closes it at once.
func (c *httpConn) Close() error {
	if c.closed.Swap(true) {
		return c.Conn.Close()
	}
	defer c.server.removeConn(c)
	if c.state.Load() == connRejected {
		c.sendProblem(c.problemFor(nil))
	}
	if c.state.Load() != connOpen {
		lingerBeforeClose(c.Conn)
	}
	return c.Conn.Close()
}

// CloseWrite lets net/http end its answer before it closes the connection.
func (c *httpConn) CloseWrite() error { return closeWrite(c.Conn) }

func closeWrite(c net.Conn) error {
	if halfCloser, ok := c.(interface{ CloseWrite() error }); ok {
		return halfCloser.CloseWrite()
	}
	return nil
}

// lingerBeforeClose ends the answer, and then reads what the client still sends, until the client stops or
// pauses, or lingerTotalTimeout has passed. A connection that is closed with unread bytes is reset, and
// the client may see that instead of the answer.
func lingerBeforeClose(c net.Conn) {
	if closeWrite(c) != nil {
		return
	}
	discard := make([]byte, lingerBufferSize)
	for deadline := time.Now().Add(lingerTotalTimeout); time.Now().Before(deadline); {
		if c.SetReadDeadline(time.Now().Add(lingerIdleTimeout)) != nil {
			return
		}
		if _, err := c.Read(discard); err != nil {
			return
		}
	}
}

type connContextKey struct{}

// contextWithConn adds the guard to the context of its requests, for http.Server.ConnContext.
func contextWithConn(ctx context.Context, conn net.Conn) context.Context {
	if c, ok := conn.(*httpConn); ok {
		return context.WithValue(ctx, connContextKey{}, c)
	}
	return ctx
}

// connFromContext returns the guard of a request's connection, or nil if the request is served without
// net/http: a fastConn has a guard, too, but does not add it to the context.
func connFromContext(ctx context.Context) *httpConn {
	c, _ := ctx.Value(connContextKey{}).(*httpConn)
	return c
}

// RequestConn returns the connection of a request that net/http serves.
func RequestConn(ctx context.Context) net.Conn { return connFromContext(ctx).Conn }

// MarkAdmitted keeps the connection of a request that was let in open until the request is answered.
// Connections that are not held may be closed to make room for new ones.
func MarkAdmitted(ctx context.Context) {
	if c := connFromContext(ctx); c != nil {
		c.idle.markBusy()
	}
}

// setRequestDeadlines starts the time limits for the body, if there is one, and for the answer. After the answer
// net/http lifts the one for reading.
func (c *httpConn) setRequestDeadlines(hasBody bool) {
	readTimeout := c.server.limits.Load().ReadTimeout
	if hasBody {
		_ = c.SetReadDeadline(time.Now().Add(readTimeout))
	}
	_ = c.SetWriteDeadline(time.Now().Add(readTimeout + c.server.cfg.MaxHandlerDuration + responseWriteTimeout))
}

// ClearReadDeadline lifts the time limit for the body, which has arrived. From now on net/http reads only to
// notice if the client leaves, and what is left of the limit would end the request while the log
// writes.
func ClearReadDeadline(ctx context.Context) {
	if c := connFromContext(ctx); c != nil {
		_ = c.SetReadDeadline(time.Time{})
	}
}

// ResetWriteDeadline starts the time limit for the answer anew, after the client had to wait for the
// appliance.
func ResetWriteDeadline(ctx context.Context) {
	if c := connFromContext(ctx); c != nil {
		_ = c.SetWriteDeadline(time.Now().Add(c.server.cfg.MaxHandlerDuration + responseWriteTimeout))
	}
}

// CloseAfterResponse makes the current answer the last of its connection, whatever its header says.
func CloseAfterResponse(ctx context.Context) {
	if c := connFromContext(ctx); c != nil {
		c.state.CompareAndSwap(connOpen, connLastResponse)
	}
}

// trackConnState follows what net/http does with a connection, for http.Server.ConnState.
func trackConnState(conn net.Conn, state http.ConnState) {
	c := conn.(*httpConn)
	switch state {
	case http.StateNew:
		c.idle.markIdle()
		if len(c.buffered) > 0 {
			c.idle.markDataReceived()
		}
	case http.StateActive:
		c.startedRequests++
	case http.StateIdle:
		c.finishRequest()
	}
}

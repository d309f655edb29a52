package wire

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net/http"
	"sync"
	"time"

	"forebay/httpapi/wire/reactor"
)

const (
	// readBufferSize limits the size of a fast path request. Larger requests are handed off to
	// net/http. A request that fills the buffer exactly is handed off too. In that case more bytes
	// may be waiting in the socket, and edge-triggered epoll would not report those bytes again.
	readBufferSize = 16 << 10
	// partialRequestTimeout is how long the fast path (the event loop's own HTTP parser) waits for
	// the missing bytes of a partially received request. After that, net/http takes over the
	// connection.
	partialRequestTimeout = 100 * time.Millisecond
)

// fastPathConn is a connection on the fast path. The goroutine that currently owns the socket (see
// package reactor) has exclusive access to all fields.
type fastPathConn struct {
	server    *Server
	httpConn  *httpConn  // given to net/http if the event loop stops serving this connection
	transport *transport // httpConn.Conn itself, or the layer below it if the connection uses TLS
	request   fastPathRequest
	response  FastResponseWriter
	readBuf   *readBuffer // the bytes of the current request; nil between requests
	// idleDeadline is the time by which the next request must start.
	idleDeadline time.Time
	// handshake determines idleDeadline until the first request begins. It is nil without TLS.
	handshake *pendingHandshake
	// mayHaveFollowers is set until the first read, if the connection came from a queue of them.
	mayHaveFollowers bool
}

// newFastConn starts the fast path for hc, whose transport t is on the event loop. The caller must
// own the socket, and still owns it afterward.
func newFastConn(hc *httpConn, t *transport) *fastPathConn {
	c := &fastPathConn{server: hc.server, httpConn: hc, transport: t}
	c.idleDeadline = time.Now().Add(c.server.limits.Load().ReadTimeout)
	c.response = FastResponseWriter{server: c.server, conn: c, header: make(http.Header, 8)}
	c.request.init(c, hc.remoteAddr.String())
	c.request.TLS = tlsState(hc.Conn)
	t.socket.SetOnReady(c.onReady)
	hc.idleTracker.socket.Store(t.socket)
	hc.markNew()
	return c
}

type readBuffer struct {
	data        [readBufferSize]byte
	n           int
	firstByteAt time.Time // when the first byte of the request was read
}

var readBufferPool = sync.Pool{New: func() any { return new(readBuffer) }}

// onReady is called by the reactor when the socket is readable or its timeout has expired.
func (c *fastPathConn) onReady(socket *reactor.Conn) {
	defer c.recoverPanic()
	if c.mayHaveFollowers {
		c.mayHaveFollowers = false
		c.server.helpAcceptLoop()
	}

	if c.readBuf == nil {
		c.readBuf = readBufferPool.Get().(*readBuffer)
		c.readBuf.n, c.readBuf.firstByteAt = 0, time.Now()
	}
	n, err := c.readAvailable()
	if c.readBuf.n == 0 && err == nil {
		c.keepWaiting()
		return
	}

	c.handshake = nil
	wasIdle := c.httpConn.idleTracker.markDataReceived()
	deadlineExpired := n == 0 && socket.IdleWaitExpired()
	switch {
	case errors.Is(err, io.EOF) && c.readBuf.n > 0:
		c.handOffToNetHTTP()
	case err != nil, deadlineExpired && !wasIdle:
		c.close()
	// The request is still incomplete after the timeout. Leave such slow clients to net/http.
	case deadlineExpired:
		c.handOffToNetHTTP()
	default:
		c.serveBufferedRequest()
	}
}

// readAvailable reads until no input is left or the read buffer is full, and returns the number of
// bytes added. One read is not enough: a tls.Conn returns one record at a time, and epoll does not
// report the records that the tls.Conn has buffered.
func (c *fastPathConn) readAvailable() (total int, err error) {
	c.transport.drained = false
	for err == nil && c.readBuf.n < readBufferSize {
		var n int
		n, err = c.httpConn.Conn.Read(c.readBuf.data[c.readBuf.n:])
		c.readBuf.n += n
		total += n
	}
	if errors.Is(err, errWouldBlock) {
		return total, nil
	}
	return total, err
}

// keepWaiting handles a wakeup that brought no byte of a request. It parks the connection again,
// unless the connection has timed out or been evicted. Input does not move the deadline, so a
// client cannot keep a connection open with key updates or by trickling a TLS record.
func (c *fastPathConn) keepWaiting() {
	hasExpired := c.transport.socket.IdleWaitExpired()
	if c.handshake != nil {
		c.idleDeadline, hasExpired = c.handshake.deadline(), false
	}
	timeLeft := time.Until(c.idleDeadline)
	evicted := c.httpConn.idleTracker.currentStatus().state == idleStateBusy
	if timeLeft <= 0 || evicted || hasExpired {
		c.close()
		return
	}
	c.releaseReadBuffer()
	c.transport.socket.Park(timeLeft)
}

// serveBufferedRequest handles the request in the read buffer. If this package's own HTTP parser
// (the fast path) does not support the request, the request is handed off to net/http. A supported
// request is served if it has arrived in full. Otherwise the connection waits for more bytes.
func (c *fastPathConn) serveBufferedRequest() {
	data := c.readBuf.data[:c.readBuf.n]
	// Ignore an empty line before the request line (RFC 9112 §2.2).
	data = bytes.TrimPrefix(data, []byte("\r\n"))
	skipped := c.readBuf.n - len(data)
	fastPathEligible, complete := c.request.parse(data)
	fitsInBuffer := skipped+c.request.size < readBufferSize
	timeLeft := partialRequestTimeout - time.Since(c.readBuf.firstByteAt)
	switch {
	case !fastPathEligible, !fitsInBuffer, !complete && timeLeft <= 0:
		c.handOffToNetHTTP()
	case !complete:
		c.transport.socket.Park(timeLeft)
	default:
		c.httpConn.idleTracker.markBusy()
		// Once the handler has sent its response, another goroutine may start on the next request,
		// even before this call returns.
		c.request.handle(&c.response, &c.request.Request, c.request.params)
	}
}

// recoverPanic makes a panic close the connection instead of crashing the process. Only the
// goroutine that currently owns the socket may defer recoverPanic.
func (c *fastPathConn) recoverPanic() {
	if v := recover(); v != nil {
		c.server.logPanic(v)
		c.close()
	}
}

// sendResponse writes the buffered response without blocking on a slow client. If abortConn is
// true, it closes the connection instead.
func (c *fastPathConn) sendResponse(abortConn bool) {
	defer c.recoverPanic()
	c.releaseReadBuffer()
	if abortConn {
		c.close()
		return
	}
	if c.response.buf == nil { // the handler never called Write, so the response is not yet encoded
		_, _ = c.response.Write(nil)
	}
	_, err := c.httpConn.Conn.Write(*c.response.buf)
	switch {
	case err != nil:
		c.close()
	case len(c.transport.unsent) > 0 || c.response.closeAfterResponse:
		c.sendInBackground(c.response.closeAfterResponse)
	default:
		c.waitForNextRequest()
	}
}

// sendInBackground finishes sending a response in a new goroutine. It is used in the two cases that
// may block:
//   - The response did not fit in the socket's send buffer.
//   - The connection must be closed gracefully after the response (see discardInputBeforeClose).
//
// If the connection stays open, it is handed off to net/http afterward.
func (c *fastPathConn) sendInBackground(closeAfterSend bool) {
	c.server.connGoroutines.Go(func() {
		if detached := c.detachFromReactor(); !detached {
			return
		}
		conn := c.transport
		// The client decides how long the rest takes, so the connection may be evicted.
		c.httpConn.idleTracker.markResponseDelayed()
		c.httpConn.updateCharge(c.request.size + cap(*c.response.buf) + cap(conn.unsent))
		defer context.AfterFunc(c.server.abortCtx, func() { _ = conn.Close() })()
		var err error
		if len(conn.unsent) > 0 {
			// Ignore the error. If SetWriteDeadline fails, the flush below fails too.
			_ = conn.SetWriteDeadline(time.Now().Add(responseWriteTimeout))
			if err = conn.flush(); err == nil {
				err = conn.SetWriteDeadline(time.Time{})
			}
		}
		if err == nil && !closeAfterSend && c.server.shutdownCtx.Err() == nil {
			c.server.handoffListener.enqueue(c.httpConn)
			return
		}
		c.httpConn.state.Store(connStateLastResponseWritten)
		_ = c.httpConn.Close()
	})
}

// waitForNextRequest returns the connection to the event loop until the next request arrives. It
// first releases the previous request and response, so that an idle connection holds no buffers.
func (c *fastPathConn) waitForNextRequest() {
	c.releaseReadBuffer()
	c.response.reset()
	c.request.reset()
	c.httpConn.idleTracker.markIdle()
	timeout := c.server.limits.Load().IdleTimeout
	c.idleDeadline = time.Now().Add(timeout)
	c.transport.socket.Park(timeout)
}

func (c *fastPathConn) releaseReadBuffer() {
	if c.readBuf != nil {
		readBufferPool.Put(c.readBuf)
		c.readBuf = nil
	}
}

func (c *fastPathConn) close() {
	c.releaseReadBuffer()
	_ = c.httpConn.Conn.Close() // with TLS, this sends close_notify if the send buffer has space
	c.server.removeConn(c.httpConn)
}

func (c *fastPathConn) handOffToNetHTTP() {
	c.httpConn.bufferedInput = bytes.Clone(c.readBuf.data[:c.readBuf.n])
	c.releaseReadBuffer()
	if detached := c.detachFromReactor(); detached {
		c.server.handoffListener.enqueue(c.httpConn)
	}
}

// detachFromReactor takes the connection off the event loop. It returns false if that fails, in
// which case the connection is closed.
func (c *fastPathConn) detachFromReactor() bool {
	// Mark the connection as busy first. If closeIfStillIdle found an idle connection without a
	// socket, it would close the transport while this goroutine is using it.
	c.httpConn.idleTracker.markBusy()
	c.httpConn.idleTracker.socket.Store(nil)
	if err := c.transport.detach(); err != nil {
		c.server.removeConn(c.httpConn)
		return false
	}
	return true
}

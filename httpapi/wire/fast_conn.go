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
	// A request that fills inputSize goes to net/http: epoll would not tell of bytes that were left
	// behind it.
	readBufferSize = 16 << 10
	// partialRequestTimeout is how long the rest of a request may take to arrive. After that net/http takes
	// over.
	partialRequestTimeout = 100 * time.Millisecond
)

// fastConn is a connection that is served without net/http. Whoever owns its socket owns all of
// its fields.
type fastConn struct {
	server   *Server
	httpConn *httpConn // goes to net/http with the connection, should that move there
	socket   *reactor.Conn
	request  fastRequest
	response FastResponseWriter
	readBuf  *readBuffer // what has been read of a request, if anything
}

func newFastConn(s *Server, hc *httpConn) *fastConn {
	c := &fastConn{server: s, httpConn: hc}
	c.response = FastResponseWriter{server: s, conn: c, header: make(http.Header, 8)}
	c.request.init(c, hc.RemoteAddr().String())
	return c
}

type readBuffer struct {
	data        [readBufferSize]byte
	n           int
	firstByteAt time.Time // when its first byte was read
}

var readBufferPool = sync.Pool{New: func() any { return new(readBuffer) }}

// onReady is called when there is something to read, or when the connection has rested for too long.
func (c *fastConn) onReady(socket *reactor.Conn) {
	defer c.recoverPanic()
	wasIdle := c.httpConn.idle.markDataReceived()
	if c.readBuf == nil {
		c.readBuf = readBufferPool.Get().(*readBuffer)
		c.readBuf.n, c.readBuf.firstByteAt = 0, time.Now()
	}
	n, err := socket.Read(c.readBuf.data[c.readBuf.n:])
	c.readBuf.n += n
	hasData := c.readBuf.n > 0
	expired := n == 0 && socket.Expired()
	switch {
	case errors.Is(err, io.EOF) && hasData:
		c.handOffToNetHTTP()
	case err != nil, expired && !hasData, expired && !wasIdle:
		c.close()
	case expired: // net/http has answers for slow clients
		c.handOffToNetHTTP()
	case !hasData:
		c.waitForNextRequest() // the connection was woken for bytes that had already been read
	default:
		c.serveBufferedRequest()
	}
}

// serveBufferedRequest serves the request that was read if it is plain and whole. It waits for the rest of a plain
// one, and hands all others over to net/http.
func (c *fastConn) serveBufferedRequest() {
	data := c.readBuf.data[:c.readBuf.n]
	// An empty line before a request means nothing (RFC 9112 §2.2).
	data = bytes.TrimPrefix(data, []byte("\r\n"))
	skipped := c.readBuf.n - len(data)
	eligible, complete := c.request.parse(data)
	fits := skipped+c.request.size < readBufferSize
	timeLeft := partialRequestTimeout - time.Since(c.readBuf.firstByteAt)
	switch {
	case !eligible, !fits, !complete && timeLeft <= 0:
		c.handOffToNetHTTP()
	case !complete:
		c.socket.Park(timeLeft)
	default:
		c.httpConn.idle.markBusy()
		// The next request may begin before this returns.
		c.request.handle(&c.response, &c.request.Request, c.request.params)
	}
}

// recoverPanic is deferred by functions that own the connection: a panic ends the connection, and
// not the process.
func (c *fastConn) recoverPanic() {
	if v := recover(); v != nil {
		c.server.logPanic(v)
		c.close()
	}
}

// sendResponse sends the answer, and does not wait for the client to take it.
func (c *fastConn) sendResponse(abort bool) {
	defer c.recoverPanic()
	c.releaseReadBuffer()
	if abort {
		c.close()
		return
	}
	if c.response.buf == nil { // the answer has no body
		_, _ = c.response.Write(nil)
	}
	data := *c.response.buf
	n, err := c.socket.Write(data)
	switch {
	case err != nil:
		c.close()
	case n < len(data) || c.response.closeAfter:
		c.sendInBackground(data[n:], c.response.closeAfter)
	default:
		c.waitForNextRequest()
	}
}

// sendInBackground sends the rest of an answer that the socket has no room for yet. It also sends the
// answers that end their connection, which must stay open until the client has them.
func (c *fastConn) sendInBackground(unsent []byte, closeAfter bool) {
	c.server.backgroundSends.Go(func() {
		if detached := c.detachFromReactor(); !detached {
			return
		}
		conn := c.httpConn.Conn
		defer context.AfterFunc(c.server.abortCtx, func() { _ = conn.Close() })()
		var err error
		if len(unsent) > 0 {
			_ = conn.SetWriteDeadline(time.Now().Add(responseWriteTimeout)) // an error shows at the write
			if _, err = conn.Write(unsent); err == nil {
				err = conn.SetWriteDeadline(time.Time{})
			}
		}
		if err == nil && !closeAfter && c.server.shutdownCtx.Err() == nil {
			c.server.handoff.enqueue(c.httpConn)
			return
		}
		c.httpConn.state.Store(connFinished)
		_ = c.httpConn.Close() // there is nobody to report an error to
	})
}

// waitForNextRequest waits for the next request. Meanwhile, nothing of the last request and its answer is kept.
func (c *fastConn) waitForNextRequest() {
	c.releaseReadBuffer()
	c.response.reset()
	c.request.reset()
	c.httpConn.idle.markIdle()
	c.socket.Park(c.server.limits.Load().IdleTimeout)
}

func (c *fastConn) releaseReadBuffer() {
	if c.readBuf != nil {
		readBufferPool.Put(c.readBuf)
		c.readBuf = nil
	}
}

func (c *fastConn) close() {
	c.releaseReadBuffer()
	c.socket.Close()
	c.server.removeConn(c.httpConn)
}

func (c *fastConn) handOffToNetHTTP() {
	c.httpConn.buffered = bytes.Clone(c.readBuf.data[:c.readBuf.n])
	c.releaseReadBuffer()
	if detached := c.detachFromReactor(); detached {
		c.server.handoff.enqueue(c.httpConn)
	}
}

// detachFromReactor takes the connection from the reactor. It reports false if the connection was lost on the
// way.
func (c *fastConn) detachFromReactor() bool {
	c.httpConn.idle.socket.Store(nil)
	c.httpConn.idle.markBusy()
	conn, err := c.socket.Detach()
	if err != nil {
		c.server.removeConn(c.httpConn)
		return false
	}
	c.httpConn.Conn = conn
	return true
}

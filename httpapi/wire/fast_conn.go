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
	inputSize = 16 << 10
	// restTimeout is how long the rest of a request may take to arrive. After that net/http takes
	// over.
	restTimeout = 100 * time.Millisecond
)

// plainConn is a connection that is served without net/http. Whoever owns its socket owns all of
// its fields.
type plainConn struct {
	server  *Server
	guard   *guard // goes to net/http with the connection, should that move there
	socket  *reactor.Conn
	request plainRequest
	answer  Answer
	input   *input // what has been read of a request, if anything
}

func newPlainConn(s *Server, g *guard) *plainConn {
	c := &plainConn{server: s, guard: g}
	c.answer = Answer{server: s, conn: c, header: make(http.Header, 8)}
	c.request.init(c, g.RemoteAddr().String())
	return c
}

type input struct {
	b     [inputSize]byte
	n     int
	since time.Time // when its first byte was read
}

var inputs = sync.Pool{New: func() any { return new(input) }}

// ready is called when there is something to read, or when the connection has rested for too long.
func (c *plainConn) ready(socket *reactor.Conn) {
	defer c.recoverPanic()
	waited := c.guard.idle.stir()
	if c.input == nil {
		c.input = inputs.Get().(*input)
		c.input.n, c.input.since = 0, time.Now()
	}
	n, err := socket.Read(c.input.b[c.input.n:])
	c.input.n += n
	begun := c.input.n > 0
	expired := n == 0 && socket.Expired()
	switch {
	case errors.Is(err, io.EOF) && begun:
		c.handOver()
	case err != nil, expired && !begun, expired && !waited:
		c.close()
	case expired: // net/http has answers for slow clients
		c.handOver()
	case !begun:
		c.rest() // the connection was woken for bytes that had already been read
	default:
		c.take()
	}
}

// take serves the request that was read if it is plain and whole. It waits for the rest of a plain
// one, and hands all others over to net/http.
func (c *plainConn) take() {
	text := c.input.b[:c.input.n]
	// An empty line before a request means nothing (RFC 9112 §2.2).
	text = bytes.TrimPrefix(text, []byte("\r\n"))
	skipped := c.input.n - len(text)
	plain, whole := c.request.parse(text)
	fits := skipped+c.request.size < inputSize
	left := restTimeout - time.Since(c.input.since)
	switch {
	case !plain, !fits, !whole && left <= 0:
		c.handOver()
	case !whole:
		c.socket.Rest(left)
	default:
		c.guard.idle.end()
		// The next request may begin before this returns.
		c.request.handle(&c.answer, &c.request.Request, c.request.params)
	}
}

// recoverPanic is deferred by functions that own the connection: a panic ends the connection, and
// not the process.
func (c *plainConn) recoverPanic() {
	if v := recover(); v != nil {
		c.server.panicked(v)
		c.close()
	}
}

// send sends the answer, and does not wait for the client to take it.
func (c *plainConn) send(abort bool) {
	defer c.recoverPanic()
	c.release()
	if abort {
		c.close()
		return
	}
	if c.answer.text == nil { // the answer has no body
		_, _ = c.answer.Write(nil)
	}
	text := *c.answer.text
	n, err := c.socket.Write(text)
	switch {
	case err != nil:
		c.close()
	case n < len(text) || c.answer.last:
		c.sendSlowly(text[n:], c.answer.last)
	default:
		c.rest()
	}
}

// sendSlowly sends the rest of an answer that the socket has no room for yet. It also sends the
// answers that end their connection, which must stay open until the client has them.
func (c *plainConn) sendSlowly(rest []byte, last bool) {
	c.server.sending.Go(func() {
		if left := c.leave(); !left {
			return
		}
		conn := c.guard.Conn
		defer context.AfterFunc(c.server.cutOff, func() { _ = conn.Close() })()
		var err error
		if len(rest) > 0 {
			_ = conn.SetWriteDeadline(time.Now().Add(writeMargin)) // an error shows at the write
			if _, err = conn.Write(rest); err == nil {
				err = conn.SetWriteDeadline(time.Time{})
			}
		}
		if err == nil && !last && c.server.ending.Err() == nil {
			c.server.handoff.give(c.guard)
			return
		}
		c.guard.state.Store(guardAnswered)
		_ = c.guard.Close() // there is nobody to report an error to
	})
}

// rest waits for the next request. Meanwhile, nothing of the last request and its answer is kept.
func (c *plainConn) rest() {
	c.release()
	c.answer.reset()
	c.request.reset()
	c.guard.idle.begin()
	c.socket.Rest(c.server.limits.Load().IdleTimeout)
}

func (c *plainConn) release() {
	if c.input != nil {
		inputs.Put(c.input)
		c.input = nil
	}
}

func (c *plainConn) close() {
	c.release()
	c.socket.Close()
	c.server.closed(c.guard)
}

func (c *plainConn) handOver() {
	c.guard.early = bytes.Clone(c.input.b[:c.input.n])
	c.release()
	if left := c.leave(); left {
		c.server.handoff.give(c.guard)
	}
}

// leave takes the connection from the reactor. It reports false if the connection was lost on the
// way.
func (c *plainConn) leave() bool {
	c.guard.idle.socket.Store(nil)
	c.guard.idle.end()
	conn, err := c.socket.Detach()
	if err != nil {
		c.server.closed(c.guard)
		return false
	}
	c.guard.Conn = conn
	return true
}

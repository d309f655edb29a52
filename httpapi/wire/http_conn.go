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
	lingerTime   = time.Second      // without a byte
	lingerLimit  = 10 * time.Second // in all
	lingerBuffer = 16 << 10
)

// guard is a connection as net/http sees it. It does three things that net/http itself does not:
//
//   - it refuses ambiguous framing (see framing). To net/http it looks as if the client had sent
//     nothing from the bad line on, so net/http answers the earlier requests and closes the
//     connection. Then the refusal is sent;
//   - it sends a problem in place of the plain text that net/http itself answers with;
//   - it answers 408 if a head does not arrive in time.
type guard struct {
	net.Conn
	server *Server
	holder netip.AddrPort // see Limits.holder
	closed atomic.Bool
	state  atomic.Int32 // guardOpen or one of the states after it
	idle   idle

	// There were too many connections when it came: its first request is refused, unless
	// Config.Always lets it in.
	refused bool

	// Owned by the connection's goroutine.
	begun    int  // requests that net/http has read the head of
	handling bool // a handler has the request; otherwise what is written comes from net/http itself

	// Owned by the reader; net/http has one at a time.
	early   []byte    // bytes that were read from the connection, but not passed to net/http yet
	since   time.Time // when the current request began, or an empty line before it
	blank   bool      // only empty lines have arrived of the current request
	framing framing
}

const (
	guardOpen     int32 = iota
	guardRefused        // a head was refused: nothing more is read; the client is told
	guardEnding         // the answer that is being written is the last one
	guardAnswered       // the last answer is written: net/http has no more to say
)

var (
	errFraming  = errors.New("framing of the body is broken")
	errPanicked = errors.New("the connection could not be read")
)

func (g *guard) Read(p []byte) (n int, err error) {
	defer func() {
		if v := recover(); v != nil { // net/http does not protect all goroutines that read
			g.server.panicked(v)
			g.state.Store(guardAnswered) // the client is not at fault, and is told nothing
			n, err = 0, errPanicked
		}
	}()
	if g.state.Load() != guardOpen {
		if len(p) == 1 && g.state.Load() == guardRefused {
			return 0, nil // net/http only checks whether the client has left, and it has not
		}
		return 0, io.EOF
	}
	n, err = g.read(p)
	if n > 0 {
		g.idle.stir()
	}
	g.refuseUnencrypted(err)
	n, err = g.skipEmptyLines(p, n, err)
	if good := g.framing.scan(p[:n]); good < n {
		switch {
		case good > 0 && g.framing.between() && endsLine(p[good]): // the next read returns the rest
			g.early = append(bytes.Clone(p[good:n]), g.early...)
		case g.framing.inHead():
			g.state.Store(guardRefused)
		default:
			g.state.Store(guardEnding)
			return good, errFraming // the handler answers the client
		}
		n = good
	}
	// While a request is answered, net/http reads one byte to notice if the client leaves, and ends
	// that read with a deadline of its own: the client is not late then.
	if err != nil && len(p) > 1 && g.framing.midHead() && errors.Is(err, os.ErrDeadlineExceeded) {
		const detail = "The head of the request did not arrive in time."
		g.send(problem.New(problem.RequestTimeout, detail))
	}
	return n, err
}

// refuseUnencrypted answers a client that speaks plain HTTP to a port with TLS, if that is why a
// read has failed.
func (g *guard) refuseUnencrypted(err error) {
	record, ok := errors.AsType[tls.RecordHeaderError](err)
	// Plain HTTP begins with a method, and TLS with a number.
	if !ok || record.Conn == nil || record.RecordHeader[0] < 'A' {
		return
	}
	g.state.Store(guardAnswered)
	p := problem.New(problem.Malformed, "This port speaks TLS: use https.")
	_, _ = record.Conn.Write(g.server.answer(p))
}

// skipEmptyLines takes the result of a read, and reads on while that has only empty lines. Between
// requests they mean nothing (RFC 9112 §2.2), but net/http skips one only after a POST.
func (g *guard) skipEmptyLines(p []byte, n int, err error) (int, error) {
	for g.framing.between() && n > 0 && endsLine(p[0]) {
		n = copy(p, bytes.TrimLeft(p[:n], "\r\n"))
		if n == 0 && err == nil {
			g.blank = true
			n, err = g.read(p)
		}
	}
	if n > 0 {
		g.blank = false
	}
	return n, err
}

// read returns what was read before, if there is any, and otherwise reads from the connection.
func (g *guard) read(p []byte) (n int, err error) {
	if len(g.early) > 0 {
		n = copy(p, g.early)
		g.early = g.early[n:]
		if len(g.early) == 0 {
			g.early = nil
		}
	} else {
		// With one byte, net/http only checks whether the client has left.
		if len(p) > 1 && g.framing.inHead() {
			_ = g.Conn.SetReadDeadline(g.deadline()) // after an error here, the read fails, too
		}
		n, err = g.Conn.Read(p)
	}
	if n > 0 && g.framing.between() && !g.blank {
		g.since = time.Now()
	}
	return n, err
}

// deadline returns when the next request must have begun or, once it has begun, when its head must
// be complete. allow sets the deadline for a body. (The time limits of net/http could not be
// changed, as it reads them without a lock.)
func (g *guard) deadline() time.Time {
	switch {
	case g.framing.midHead(), g.blank:
		return g.since.Add(g.server.limits.Load().ReadTimeout)
	case g.begun == 0:
		return time.Now().Add(g.server.limits.Load().ReadTimeout)
	}
	return time.Now().Add(g.server.limits.Load().IdleTimeout)
}

// Write passes an answer on. While no handler has a request, net/http writes only to say why it
// refuses one, and then closes the connection: the client gets a problem in place of that text.
func (g *guard) Write(p []byte) (int, error) {
	if g.handling {
		return g.Conn.Write(p)
	}
	if g.state.Load() != guardAnswered {
		g.send(g.problemFor(p))
	}
	return len(p), nil
}

// answered is called when net/http begins to wait for the next request. If the body of the last one
// was not read to its end, nothing more is read, as the rest of that body would be taken for a
// request.
func (g *guard) answered() {
	g.handling = false
	g.blank = false
	g.since = time.Now() // the next request may have arrived long ago, and waited for this answer
	if g.framing.ended < g.begun {
		g.state.CompareAndSwap(guardOpen, guardEnding)
		return
	}
	g.idle.begin()
	nextHasBegun := g.framing.ended > g.begun || !g.framing.between() || len(g.early) > 0
	if nextHasBegun {
		g.idle.stir()
	}
}

// problemFor returns the problem that takes the place of net/http's own answer.
func (g *guard) problemFor(answer []byte) *problem.Problem {
	switch {
	case g.framing.unmet:
		const detail = "The only expectation that can be met is 100-continue."
		return problem.New(problem.Malformed, detail)
	case g.state.Load() == guardRefused:
		return problem.New(problem.Malformed, "The head is ambiguous: send either Content-Length "+
			"or Transfer-Encoding: chunked, once, and end lines with CRLF.")
	}
	status, _ := bytes.CutPrefix(answer, []byte("HTTP/1.1 "))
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

// send writes a problem as the last answer of the connection. It is called only while no handler is
// writing.
func (g *guard) send(p *problem.Problem) {
	g.state.Store(guardAnswered)
	// If there is no room for a few hundred bytes, the client has stopped reading.
	_ = g.Conn.SetWriteDeadline(time.Now().Add(lingerTime))
	_, _ = g.Conn.Write(g.server.answer(p))
}

// Close lets the client receive the last answer before it closes the connection. A second call
// closes it at once.
func (g *guard) Close() error {
	if g.closed.Swap(true) {
		return g.Conn.Close()
	}
	defer g.server.closed(g)
	if g.state.Load() == guardRefused {
		g.send(g.problemFor(nil))
	}
	if g.state.Load() != guardOpen {
		linger(g.Conn)
	}
	return g.Conn.Close()
}

// CloseWrite lets net/http end its answer before it closes the connection.
func (g *guard) CloseWrite() error { return closeWrite(g.Conn) }

func closeWrite(c net.Conn) error {
	if half, ok := c.(interface{ CloseWrite() error }); ok {
		return half.CloseWrite()
	}
	return nil
}

// linger ends the answer, and then reads what the client still sends, until the client stops or
// pauses, or lingerLimit has passed. A connection that is closed with unread bytes is reset, and
// the client may see that instead of the answer.
func linger(c net.Conn) {
	if closeWrite(c) != nil {
		return
	}
	rest := make([]byte, lingerBuffer)
	for end := time.Now().Add(lingerLimit); time.Now().Before(end); {
		if c.SetReadDeadline(time.Now().Add(lingerTime)) != nil {
			return
		}
		if _, err := c.Read(rest); err != nil {
			return
		}
	}
}

type guardKey struct{}

// withGuard adds the guard to the context of its requests, for http.Server.ConnContext.
func withGuard(ctx context.Context, c net.Conn) context.Context {
	if g, ok := c.(*guard); ok {
		return context.WithValue(ctx, guardKey{}, g)
	}
	return ctx
}

// guardOf returns the guard of a request's connection, or nil if the request is served without
// net/http: a plainConn has a guard, too, but does not add it to the context.
func guardOf(ctx context.Context) *guard {
	g, _ := ctx.Value(guardKey{}).(*guard)
	return g
}

// Conn returns the connection of a request that net/http serves.
func Conn(ctx context.Context) net.Conn { return guardOf(ctx).Conn }

// Hold keeps the connection of a request that was let in open until the request is answered.
// Connections that are not held may be closed to make room for new ones.
func Hold(ctx context.Context) {
	if g := guardOf(ctx); g != nil {
		g.idle.end()
	}
}

// allow starts the time limits for the body, if there is one, and for the answer. After the answer
// net/http lifts the one for reading.
func (g *guard) allow(body bool) {
	limit := g.server.limits.Load().ReadTimeout
	if body {
		_ = g.SetReadDeadline(time.Now().Add(limit))
	}
	_ = g.SetWriteDeadline(time.Now().Add(limit + g.server.cfg.AnswerTime + writeMargin))
}

// EndBody lifts the time limit for the body, which has arrived. From now on net/http reads only to
// notice if the client leaves, and what is left of the limit would end the request while the log
// writes.
func EndBody(ctx context.Context) {
	if g := guardOf(ctx); g != nil {
		_ = g.SetReadDeadline(time.Time{})
	}
}

// BeginAnswer starts the time limit for the answer anew, after the client had to wait for the
// appliance.
func BeginAnswer(ctx context.Context) {
	if g := guardOf(ctx); g != nil {
		_ = g.SetWriteDeadline(time.Now().Add(g.server.cfg.AnswerTime + writeMargin))
	}
}

// EndAfterAnswer makes the current answer the last of its connection, whatever its header says.
func EndAfterAnswer(ctx context.Context) {
	if g := guardOf(ctx); g != nil {
		g.state.CompareAndSwap(guardOpen, guardEnding)
	}
}

// track follows what net/http does with a connection, for http.Server.ConnState.
func track(c net.Conn, state http.ConnState) {
	g := c.(*guard)
	switch state {
	case http.StateNew:
		g.idle.begin()
		if len(g.early) > 0 {
			g.idle.stir()
		}
	case http.StateActive:
		g.begun++
	case http.StateIdle:
		g.answered()
	}
}

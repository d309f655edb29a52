package wire

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"io"
	"net/http"
	"net/textproto"
	"net/url"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/julienschmidt/httprouter"
	"golang.org/x/net/http/httpguts"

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

// Answer is the http.ResponseWriter of a plain request. Its handler may return before the request
// is answered. When it is, Send must be called once: it sends the answer or, if abort is set, cuts
// the connection off.
type Answer struct {
	server *Server
	conn   *plainConn
	header http.Header
	status int     // 0 until WriteHeader is called
	text   *[]byte // head and body; nil until Write is called
	last   bool    // the connection ends after this answer
}

const largestAnswer = 16 << 10 // in bytes; a buffer that has grown larger is not reused

// answerTexts holds buffers for answers. One is taken only when an answer is written, not during
// the wait for the log.
var answerTexts = sync.Pool{New: func() any { return new(make([]byte, 0, 1<<10)) }}

func (w *Answer) reset() {
	clear(w.header)
	if w.text != nil && cap(*w.text) <= largestAnswer {
		answerTexts.Put(w.text)
	}
	w.status, w.text = 0, nil
}

func (w *Answer) Send(abort bool)        { w.conn.send(abort) }
func (w *Answer) Header() http.Header    { return w.header }
func (w *Answer) WriteHeader(status int) { w.status = cmp.Or(w.status, status) }

// Write implements http.ResponseWriter. It is called once.
func (w *Answer) Write(body []byte) (int, error) {
	w.WriteHeader(http.StatusOK)
	w.last = w.server.ending.Err() != nil || strings.EqualFold(w.header.Get("Connection"), "close")
	if w.last {
		w.header["Connection"] = []string{"close"}
	}
	w.text = answerTexts.Get().(*[]byte)
	*w.text = append(w.appendHead((*w.text)[:0], len(body)), body...)
	return len(body), nil
}

func (w *Answer) appendHead(b []byte, length int) []byte {
	b = append(b, "HTTP/1.1 "...)
	b = strconv.AppendInt(b, int64(w.status), 10)
	b = append(b, ' ')
	b = append(b, http.StatusText(w.status)...)
	for name, values := range w.header {
		for _, value := range values {
			b = append(b, "\r\n"...)
			b = append(b, name...)
			b = append(b, ": "...)
			b = append(b, value...)
		}
	}
	b = append(b, "\r\nDate: "...)
	b = time.Now().UTC().AppendFormat(b, http.TimeFormat)
	b = append(b, "\r\nContent-Length: "...)
	b = strconv.AppendInt(b, int64(length), 10)
	return append(b, "\r\n\r\n"...)
}

const maxFields = 24 // in a head; requests with more are unusual, and go to net/http

// plainRequest is reused for the connection's next request: a handler may keep its strings, but
// nothing else of it.
type plainRequest struct {
	http.Request
	conn   *plainConn
	handle httprouter.Handle
	params httprouter.Params
	size   int // of the whole request; 0 until its head has arrived
	url    url.URL
	values [maxFields]string // the slices in the header are cut from this array
	body   []byte            // what the handler has not read yet, a part of conn's input
}

func (r *plainRequest) init(c *plainConn, remote string) {
	r.conn = c
	request := http.Request{
		URL:        &r.url,
		Proto:      "HTTP/1.1",
		ProtoMajor: 1,
		ProtoMinor: 1,
		Header:     make(http.Header, 8),
		Body:       r,
		RemoteAddr: remote,
	}
	r.Request = *request.WithContext(c.server.cutOff)
}

// reset drops the request's strings, so that the text they are parts of can be freed.
func (r *plainRequest) reset() {
	clear(r.Header)
	clear(r.values[:])
	r.Host, r.RequestURI, r.url.Path = "", "", ""
	r.params, r.body = nil, nil
}

// parse takes a request from what was read. It reports as plain whether the request can be served
// without net/http, as far as is known, and nothing follows it; and as whole whether all of it has
// arrived.
//
// A request is plain if Config.Plain has a handler for it, and its head asks nothing of the server
// itself: it has no transfer coding, no expectation, no wish for another protocol or for a wait,
// and no field twice. What net/http would refuse is never plain.
func (r *plainRequest) parse(b []byte) (plain, whole bool) {
	r.size = 0
	end := bytes.Index(b, []byte("\r\n\r\n"))
	if end < 0 {
		return false, false
	}
	// All strings that the handler may keep are parts of this one copy.
	line, fields, _ := strings.Cut(string(b[:end+2]), "\r\n")
	if !r.requestLine(line) || !r.fields(fields) {
		return false, true
	}
	r.size = end + len("\r\n\r\n") + int(r.ContentLength)
	if len(b) < r.size {
		return true, false
	}
	r.body = b[end+len("\r\n\r\n"):]
	return len(b) == r.size, true
}

func (r *plainRequest) requestLine(l string) bool {
	method, rest, _ := strings.Cut(l, " ")
	path, ok := strings.CutSuffix(rest, " HTTP/1.1")
	if !ok {
		return false
	}
	r.handle, r.params = r.conn.server.cfg.Plain(method, path)
	if r.handle == nil {
		return false
	}
	r.Method, r.RequestURI, r.url.Path = method, path, path
	return true
}

// fields takes the header, each line of which ends with CRLF. It reports whether the request is
// still plain.
func (r *plainRequest) fields(head string) bool {
	clear(r.Header)
	r.Host, r.ContentLength = "", 0
	for n := 0; head != ""; n++ {
		var line string
		line, head, _ = strings.Cut(head, "\r\n")
		name, value, ok := strings.Cut(line, ":")
		value = strings.Trim(value, " \t")
		valid := httpguts.ValidHeaderFieldName(name) && httpguts.ValidHeaderFieldValue(value)
		if !ok || !valid || n == maxFields {
			return false
		}
		name = textproto.CanonicalMIMEHeaderKey(name)
		if name == "Host" {
			if r.Host != "" || value == "" || !httpguts.ValidHostHeader(value) {
				return false
			}
			r.Host = value
			continue
		}
		if _, again := r.Header[name]; again || !r.plainField(name, value) {
			return false
		}
		r.values[n] = value
		r.Header[name] = r.values[n : n+1 : n+1]
	}
	method := http.MethodGet
	if _, withBody := r.Header["Content-Length"]; withBody {
		method = http.MethodPost
	}
	return r.Method == method && r.Host != ""
}

// plainField reports whether a request with this field is still plain, as the field asks nothing of
// the server itself.
func (r *plainRequest) plainField(name, value string) bool {
	switch name {
	case "Content-Length":
		var ok bool
		r.ContentLength, ok = parseLength(value)
		return ok
	case "Connection":
		return strings.EqualFold(value, "keep-alive")
	case "Transfer-Encoding", "Trailer", "Te", "Expect", "Upgrade", "Prefer":
		return false
	}
	return true
}

// Read reads the body. At the end of the body the input buffer goes back to the pool, before the
// wait for the log.
func (r *plainRequest) Read(p []byte) (int, error) {
	n := copy(p, r.body)
	r.body = r.body[n:]
	if len(r.body) == 0 {
		r.body = nil
		r.conn.release()
		return n, io.EOF
	}
	return n, nil
}

func (r *plainRequest) Close() error { return nil }

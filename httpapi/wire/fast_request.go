package wire

import (
	"bytes"
	"io"
	"net/http"
	"net/textproto"
	"net/url"
	"strings"

	"github.com/julienschmidt/httprouter"
	"golang.org/x/net/http/httpguts"
)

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

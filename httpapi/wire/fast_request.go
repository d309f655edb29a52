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

const maxFastPathHeaders = 24 // in a head; requests with more are unusual, and go to net/http

// fastRequest is reused for the connection's next request: a handler may keep its strings, but
// nothing else of it.
type fastRequest struct {
	http.Request
	conn         *fastConn
	handle       httprouter.Handle
	params       httprouter.Params
	size         int // of the whole request; 0 until its head has arrived
	url          url.URL
	headerValues [maxFastPathHeaders]string // the slices in the header are cut from this array
	unreadBody   []byte                     // what the handler has not read yet, a part of conn's input
}

func (r *fastRequest) init(c *fastConn, remoteAddr string) {
	r.conn = c
	request := http.Request{
		URL:        &r.url,
		Proto:      "HTTP/1.1",
		ProtoMajor: 1,
		ProtoMinor: 1,
		Header:     make(http.Header, 8),
		Body:       r,
		RemoteAddr: remoteAddr,
	}
	r.Request = *request.WithContext(c.server.abortCtx)
}

// reset drops the request's strings, so that the text they are parts of can be freed.
func (r *fastRequest) reset() {
	clear(r.Header)
	clear(r.headerValues[:])
	r.Host, r.RequestURI, r.url.Path = "", "", ""
	r.params, r.unreadBody = nil, nil
}

// parse takes a request from what was read. It reports as plain whether the request can be served
// without net/http, as far as is known, and nothing follows it; and as whole whether all of it has
// arrived.
//
// A request is plain if Config.Plain has a handler for it, and its head asks nothing of the server
// itself: it has no transfer coding, no expectation, no wish for another protocol or for a wait,
// and no field twice. What net/http would refuse is never plain.
func (r *fastRequest) parse(b []byte) (eligible, complete bool) {
	r.size = 0
	headersEnd := bytes.Index(b, []byte("\r\n\r\n"))
	if headersEnd < 0 {
		return false, false
	}
	// All strings that the handler may keep are parts of this one copy.
	line, headers, _ := strings.Cut(string(b[:headersEnd+2]), "\r\n")
	if !r.parseRequestLine(line) || !r.parseHeaders(headers) {
		return false, true
	}
	r.size = headersEnd + len("\r\n\r\n") + int(r.ContentLength)
	if len(b) < r.size {
		return true, false
	}
	r.unreadBody = b[headersEnd+len("\r\n\r\n"):]
	return len(b) == r.size, true
}

func (r *fastRequest) parseRequestLine(line string) bool {
	method, rest, _ := strings.Cut(line, " ")
	path, ok := strings.CutSuffix(rest, " HTTP/1.1")
	if !ok {
		return false
	}
	r.handle, r.params = r.conn.server.cfg.LookupFastPath(method, path)
	if r.handle == nil {
		return false
	}
	r.Method, r.RequestURI, r.url.Path = method, path, path
	return true
}

// parseHeaders takes the header, each line of which ends with CRLF. It reports whether the request is
// still plain.
func (r *fastRequest) parseHeaders(headers string) bool {
	clear(r.Header)
	r.Host, r.ContentLength = "", 0
	for n := 0; headers != ""; n++ {
		var line string
		line, headers, _ = strings.Cut(headers, "\r\n")
		name, value, ok := strings.Cut(line, ":")
		value = strings.Trim(value, " \t")
		valid := httpguts.ValidHeaderFieldName(name) && httpguts.ValidHeaderFieldValue(value)
		if !ok || !valid || n == maxFastPathHeaders {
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
		if _, duplicate := r.Header[name]; duplicate || !r.acceptHeader(name, value) {
			return false
		}
		r.headerValues[n] = value
		r.Header[name] = r.headerValues[n : n+1 : n+1]
	}
	wantMethod := http.MethodGet
	if _, hasBody := r.Header["Content-Length"]; hasBody {
		wantMethod = http.MethodPost
	}
	return r.Method == wantMethod && r.Host != ""
}

// acceptHeader reports whether a request with this field is still plain, as the field asks nothing of
// the server itself.
func (r *fastRequest) acceptHeader(name, value string) bool {
	switch name {
	case "Content-Length":
		var ok bool
		r.ContentLength, ok = parseContentLength(value)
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
func (r *fastRequest) Read(p []byte) (int, error) {
	n := copy(p, r.unreadBody)
	r.unreadBody = r.unreadBody[n:]
	if len(r.unreadBody) == 0 {
		r.unreadBody = nil
		r.conn.releaseReadBuffer()
		return n, io.EOF
	}
	return n, nil
}

func (r *fastRequest) Close() error { return nil }

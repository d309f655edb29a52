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

const maxFastPathHeaders = 24 // requests with more header fields are rare and go to net/http

// fastPathRequest is an http.Request that was parsed on the fast path. The struct is reused for the
// connection's next request. A handler may keep strings from the request, but must not keep the
// request itself or its maps and slices.
type fastPathRequest struct {
	http.Request
	conn         *fastPathConn
	handle       httprouter.Handle
	params       httprouter.Params
	size         int // bytes of headers and body; 0 until the headers are complete
	url          url.URL
	headerValues [maxFastPathHeaders]string // backing array for the value slices in Header
	unreadBody   []byte                     // the body bytes not yet read; points into conn.readBuf
}

func (r *fastPathRequest) init(c *fastPathConn, remoteAddr string) {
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

// reset clears the request's strings. They point into the raw header text and would otherwise keep
// that text from being garbage collected.
func (r *fastPathRequest) reset() {
	clear(r.Header)
	clear(r.headerValues[:])
	r.Host, r.RequestURI, r.url.Path = "", "", ""
	r.params, r.unreadBody = nil, nil
}

// parse parses the request in b. fastPathEligible is true if the request qualifies for the fast
// path and no further bytes follow the request. isComplete is true if the request is eligible and
// has arrived in full.
//
// A request qualifies if all of the following hold:
//   - Its headers have arrived in full.
//   - Router.LookupFastPathHandler returns a handler for it.
//   - It has no Transfer-Encoding, Expect, Upgrade or Prefer header, and no repeated header. These
//     need special handling by the server.
//   - net/http would not reject it.
func (r *fastPathRequest) parse(b []byte) (fastPathEligible, isComplete bool) {
	r.size = 0
	headersEnd := bytes.Index(b, []byte("\r\n\r\n"))
	if headersEnd < 0 {
		return false, false
	}
	// Copy the headers once. Every string that the handler may retain is a substring of this copy.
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

func (r *fastPathRequest) parseRequestLine(line string) bool {
	method, rest, _ := strings.Cut(line, " ")
	path, ok := strings.CutSuffix(rest, " HTTP/1.1")
	if !ok {
		return false
	}
	r.handle, r.params = r.conn.server.cfg.Router.LookupFastPathHandler(method, path)
	if r.handle == nil {
		return false
	}
	r.Method, r.RequestURI, r.url.Path = method, path, path
	return true
}

// parseHeaders parses the CRLF-terminated header lines and reports whether the request is still
// eligible for the fast path.
func (r *fastPathRequest) parseHeaders(headers string) bool {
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

		if _, duplicate := r.Header[name]; duplicate || !r.tryParseHeaderField(name, value) {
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

// tryParseHeaderField reports whether a request with this header field is eligible for the fast
// path. For Content-Length, it also sets r.ContentLength.
func (r *fastPathRequest) tryParseHeaderField(name, value string) bool {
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

// Read reads the request body. Once the whole body has been read, Read returns the connection's
// read buffer to the pool. The buffer is therefore not held while the request waits for the WAL.
func (r *fastPathRequest) Read(p []byte) (int, error) {
	n := copy(p, r.unreadBody)
	r.unreadBody = r.unreadBody[n:]
	if len(r.unreadBody) == 0 {
		r.unreadBody = nil
		r.conn.releaseReadBuffer()
		return n, io.EOF
	}
	return n, nil
}

func (r *fastPathRequest) Close() error { return nil }

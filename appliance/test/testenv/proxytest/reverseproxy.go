package proxytest

import (
	"bytes"
	"io"
	"net/http/httputil"
	"net/url"
	"testing/iotest"
)

// NewReverseProxy returns a proxy to target for tests that inject faults. Like nginx, it reads a
// request's body before it forwards the request.
//
// Without that, the proxy occasionally cuts off a streamed response: net/http closes the request's
// body when the response starts, and the transport drops its connection if it has not yet read the
// body's EOF. See http.ResponseController.EnableFullDuplex.
func NewReverseProxy(target *url.URL) *httputil.ReverseProxy {
	return &httputil.ReverseProxy{Rewrite: func(r *httputil.ProxyRequest) {
		r.SetURL(target)
		r.SetXForwarded()
		r.Out.Host = r.In.Host
		if r.Out.Body != nil {
			r.Out.Body = bufferBody(r.Out.Body)
		}
	}}
}

// bufferBody reads body to its end. The result yields the same bytes, and the same error.
func bufferBody(body io.ReadCloser) io.ReadCloser {
	data, err := io.ReadAll(body)
	if err != nil {
		return io.NopCloser(io.MultiReader(bytes.NewReader(data), iotest.ErrReader(err)))
	}
	return io.NopCloser(bytes.NewReader(data))
}

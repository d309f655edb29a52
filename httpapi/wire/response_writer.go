package wire

import (
	"cmp"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// FastResponseWriter is the http.ResponseWriter of a request on the fast path. Unlike with
// net/http, the handler may return before the response is ready. Once the response is ready,
// SendOrAbort or SendOrAbortAfter must be called exactly once.
type FastResponseWriter struct {
	server             *Server
	conn               *fastPathConn
	header             http.Header
	status             int     // 0 until WriteHeader is called
	buf                *[]byte // the serialized response; nil until Write is called
	closeAfterResponse bool    // close the connection after this response
}

const maxPooledResponseSize = 16 << 10 // in bytes; larger buffers are not returned to the pool

// responseBufferPool holds response buffers. A request takes a buffer only when it writes its
// response, so requests that are waiting for the WAL hold no buffers.
var responseBufferPool = sync.Pool{New: func() any { return new(make([]byte, 0, 1<<10)) }}

func (w *FastResponseWriter) reset() {
	clear(w.header)
	if w.buf != nil && cap(*w.buf) <= maxPooledResponseSize {
		responseBufferPool.Put(w.buf)
	}
	w.status, w.buf = 0, nil
}

// SendOrAbort sends the response or, if abort is true, closes the connection without sending it.
func (w *FastResponseWriter) SendOrAbort(abort bool) { w.conn.sendResponse(abort) }

// SendOrAbortAfter schedules SendOrAbort, and does not wait for the delay. During the delay, the
// connection does not count as busy. It may be evicted, in which case the response is lost.
func (w *FastResponseWriter) SendOrAbortAfter(delay time.Duration, abort bool) {
	if delay <= 0 {
		w.SendOrAbort(abort)
		return
	}
	w.conn.releaseReadBuffer()
	tracker := &w.conn.httpConn.idleTracker
	status := tracker.markResponseDelayed()
	time.AfterFunc(delay, func() {
		if tracker.markBusyIfUnchanged(status) {
			w.SendOrAbort(abort)
		}
	})
}

// Go runs the rest of a handler in a new goroutine. A handler that often blocks must use Go,
// because all connections share the event loop's few workers. If handle panics, the connection is
// closed.
func (w *FastResponseWriter) Go(handle func()) {
	w.server.connGoroutines.Go(func() {
		defer w.conn.recoverPanic()
		handle()
	})
}

// Header implements http.ResponseWriter.
func (w *FastResponseWriter) Header() http.Header { return w.header }

// WriteHeader implements http.ResponseWriter. Only the first call has an effect.
func (w *FastResponseWriter) WriteHeader(status int) { w.status = cmp.Or(w.status, status) }

// Write implements http.ResponseWriter. It must be called at most once, with the whole body.
func (w *FastResponseWriter) Write(body []byte) (int, error) {
	w.WriteHeader(http.StatusOK)
	w.closeAfterResponse = w.server.shutdownCtx.Err() != nil ||
		strings.EqualFold(w.header.Get("Connection"), "close")
	if w.closeAfterResponse {
		w.header["Connection"] = []string{"close"}
	}
	w.buf = responseBufferPool.Get().(*[]byte)
	*w.buf = append(w.appendHeaders((*w.buf)[:0], len(body)), body...)
	return len(body), nil
}

func (w *FastResponseWriter) appendHeaders(b []byte, contentLength int) []byte {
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
	b = append(b, currentDate()...)
	b = append(b, "\r\nContent-Length: "...)
	b = strconv.AppendInt(b, int64(contentLength), 10)
	return append(b, "\r\n\r\n"...)
}

// formattedDate is the value of the Date header during one second.
type formattedDate struct {
	unixSeconds int64
	text        string
}

var latestDate atomic.Pointer[formattedDate]

// currentDate returns the value of the Date header, which it formats only once a second.
func currentDate() string {
	now, date := time.Now(), latestDate.Load()
	if date == nil || date.unixSeconds != now.Unix() {
		date = &formattedDate{now.Unix(), now.UTC().Format(http.TimeFormat)}
		latestDate.Store(date)
	}
	return date.text
}

package wire

import (
	"cmp"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"time"
)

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

func (w *Answer) Send(abort bool) { w.conn.send(abort) }

func (w *Answer) Header() http.Header { return w.header }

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

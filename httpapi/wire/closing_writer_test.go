package wire

import (
	"io"
	"net/http"
	"testing"
	"time"

	"forebay/appliance/test/testenv/sim"
)

// If shutdown begins while a handler is running, the response has the header "Connection: close".
// This holds whichever ResponseWriter method causes the headers to be written.
func TestResponseDuringShutdownClosesConnection(t *testing.T) {
	for name, respond := range map[string]func(http.ResponseWriter){
		"WriteHeader": func(w http.ResponseWriter) { w.WriteHeader(http.StatusOK) },
		"Write":       func(w http.ResponseWriter) { _, _ = io.WriteString(w, "ok") },
		"Flush":       func(w http.ResponseWriter) { _ = http.NewResponseController(w).Flush() },
		"no call":     func(http.ResponseWriter) {},
	} {
		t.Run(name, func(t *testing.T) {
			sim.Run(t, func(t *testing.T) {
				s, conn := startServerAndConnect(t)
				var wait func()
				s.Handler = http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
					wait = beginShutdown(t, s, time.Hour)
					respond(w)
				})
				checkResponseClosesConn(t, conn, "GET / HTTP/1.1\r\nHost: x\r\n\r\n")
				wait()
			})
		})
	}
}

//go:build system

package wire

import (
	"crypto/tls"
	"io"
	"net"
	"net/http"
	"testing"
	"time"
)

// If a client does not read, the kernel must buffer only a small part of the response. With the
// default socket settings, the kernel would buffer 4 MiB.
func TestKernelSendBufferIsLimitedForClientThatDoesNotRead(t *testing.T) {
	t.Parallel()
	for name, encrypted := range map[string]bool{"plaintext": false, "TLS": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			writtenBytes := make(chan int, 1)
			conn := dialServer(t, encrypted, func(w http.ResponseWriter, _ *http.Request) {
				_ = http.NewResponseController(w).SetWriteDeadline(time.Now().Add(time.Second))
				n, _ := w.Write(make([]byte, 16<<20))
				writtenBytes <- n
			})
			if _, err := io.WriteString(conn, "GET / HTTP/1.1\r\nHost: x\r\n\r\n"); err != nil {
				t.Fatal(err)
			}
			// The limit of 1 MiB includes the data that the client's receive buffer holds.
			if n := <-writtenBytes; n > 1<<20 {
				t.Errorf("the kernel buffered %d KiB, want at most 1 MiB", n>>10)
			}
		})
	}
}

// dialServer starts a server with the given handler and returns a connection to it.
func dialServer(t *testing.T, encrypted bool, handle http.HandlerFunc) net.Conn {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	conn, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	if encrypted {
		l = newTLSListener(l)
		conn = tls.Client(conn, &tls.Config{InsecureSkipVerify: true})
	}
	s := newServer(io.Discard, func(c *Config, _ *ConnLimits) { c.Handler = handle })
	serveErr := make(chan error)
	go func() { serveErr <- s.Serve(l) }()
	t.Cleanup(func() {
		conn.Close()
		s.Close()
		<-serveErr
	})
	return conn
}

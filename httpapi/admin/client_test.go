package admin

import (
	"bufio"
	"context"
	"io"
	"net"
	"net/http"
	"testing"
	"testing/synctest"
	"time"
)

func TestClientClosesIdleConnectionBeforeServerDoes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		clientConn, serverConn := net.Pipe()
		defer serverConn.Close()
		c := NewSocketClient("admin.sock")
		c.Dial = func(context.Context, string, string) (net.Conn, error) { return clientConn, nil }
		go func() {
			if _, err := http.ReadRequest(bufio.NewReader(serverConn)); err == nil {
				io.WriteString(serverConn, "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}")
			}
		}()
		if _, err := Call[any](t.Context(), c, "GET /status", nil); err != nil {
			t.Fatal(err)
		}

		serverConn.SetReadDeadline(time.Now().Add(idleTimeout - time.Second))
		if _, err := serverConn.Read(make([]byte, 1)); err != io.EOF {
			t.Errorf("just before the server's idle timeout: got %v, want EOF", err)
		}
	})
}

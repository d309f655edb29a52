//go:build system

package outbound

import (
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

// postUnread posts size bytes over a real socket, to a server that responds without reading them.
// It returns the server's end.
func postUnread(t *testing.T, transport *Transport, account string, size int) net.Conn {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	accepted := make(chan net.Conn, 1)
	respond := func(httptrace.WroteRequestInfo) {
		server, _ := listener.Accept()
		_, _ = io.WriteString(server, "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
		accepted <- server
	}
	ctx := httptrace.WithClientTrace(WithAccount(t.Context(), account),
		&httptrace.ClientTrace{WroteRequest: respond})
	req, _ := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+listener.Addr().String(),
		strings.NewReader(strings.Repeat("x", size)))
	resp, err := transport.RoundTrip(req)
	if err != nil {
		t.Fatal(err)
	}
	resp.Body.Close()
	server := <-accepted
	t.Cleanup(func() { server.Close() })
	return server
}

func TestUnreadRequestStaysChargedAndIsThenReset(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size = 512 << 10 // between the default receive and send buffers on loopback
		transport := (&Dialer{Resolver: &Resolver{}}).NewTransport(nil)
		defer transport.Close()
		pool := transport.Pool
		pool.SetLimit(3 * size / flushBytesPerConnection) // an account's share is one request
		wantEnd := func(name string, server net.Conn, size int64, want error) {
			t.Helper()
			n, err := io.Copy(io.Discard, server)
			if !errors.Is(err, want) || (n > size) != (want == nil) {
				t.Errorf("%s: read %d bytes and got %v, want %v", name, n, err, want)
			}
		}
		stalled := postUnread(t, transport, "eve", size)
		if charged := pool.flushing.TotalInUse(); charged < size/2 {
			t.Fatalf("%d bytes are charged, want most of the request", charged)
		}
		wantEnd("beyond the share", postUnread(t, transport, "eve", size), size, syscall.ECONNRESET)
		slow := postUnread(t, transport, "ann", size)
		ordinary := postUnread(t, transport, "eve", 100)
		transport.Close()
		wantEnd("ordinary", ordinary, 100, nil)
		time.Sleep(flushTimeout - time.Millisecond)
		_, _ = io.WriteString(slow, "WINDOW_UPDATE")
		wantEnd("slow", slow, size, nil)
		_, _ = io.WriteString(slow, "WINDOW_UPDATE") // a delayed ACK would take real time
		time.Sleep(2 * time.Millisecond)
		if _, err := slow.Write(nil); err != nil {
			t.Errorf("the slow server's connection was reset: %v", err)
		}
		wantEnd("stalled", stalled, size, syscall.ECONNRESET)
		if leaked := pool.ChargedBytes() + int(pool.flushing.TotalInUse()); leaked != 0 {
			t.Errorf("%d bytes are still charged", leaked)
		}
	})
}

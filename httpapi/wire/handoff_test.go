package wire

import (
	"bufio"
	"io"
	"net"
	"net/http"
	"testing"
	"time"

	"forebay/appliance/testenv/sim"
)

// onBothPaths runs test for the event loop on real time, and for net/http on virtual time.
func onBothPaths(t *testing.T, test func(t *testing.T)) {
	t.Run("event_loop", test)
	t.Run("net_http", func(t *testing.T) { sim.Run(t, test) })
}

// startWithConnection starts a server for the path that t runs on, and returns once it has accepted a connection.
func startWithConnection(t *testing.T, linger time.Duration) (*Server, net.Conn) {
	t.Helper()
	s := newServer(io.Discard, func(c *Config, _ *Limits) { c.NoEventLoop, c.ShutdownIdleGrace = sim.NetworkOf(t) != nil, linger })
	l, served := sim.Listen(t), make(chan error, 1)
	go func() { served <- s.Serve(l) }()
	t.Cleanup(func() {
		_ = s.Close()
		if err := <-served; err != http.ErrServerClosed {
			t.Error(err)
		}
	})
	conn := sim.Dial(t, l.Addr().String())
	_ = conn.SetDeadline(time.Now().Add(time.Minute))
	eventually(t, "the connection is accepted", func() bool { return s.OpenConns() == 1 })
	return s, conn
}

// beginShutdown returns once the shutdown has begun. The function that it returns waits for the end.
func beginShutdown(t *testing.T, s *Server) (wait func()) {
	stopped := make(chan error, 1)
	go func() { stopped <- s.Shutdown(t.Context()) }()
	<-s.shutdownCtx.Done()
	return func() {
		t.Helper()
		if err := <-stopped; err != nil {
			t.Errorf("shut down: %v", err)
		}
	}
}

// checkLastResponse sends text, expects 200 with Connection: close, and closes the connection.
func checkLastResponse(t *testing.T, conn net.Conn, text string) {
	t.Helper()
	defer conn.Close()
	if _, err := io.WriteString(conn, text); err != nil {
		t.Fatal(err)
	}
	if resp, err := http.ReadResponse(bufio.NewReader(conn), nil); err != nil || resp.StatusCode != http.StatusOK || !resp.Close {
		t.Errorf("got %+v, %v; want 200 and Connection: close", resp, err)
	}
}

// TestShutdownDoesNotWaitForReserve: a connection that has sent nothing delays a shutdown by Config.Linger, and not by
// its read timeout.
func TestShutdownDoesNotWaitForReserve(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		const linger = 2*shutdownPollInterval + time.Millisecond
		s, conn := startWithConnection(t, linger)
		start := time.Now()
		wait := beginShutdown(t, s)
		if _, err := conn.Read(make([]byte, 1)); err != io.EOF {
			t.Fatalf("got %v, want the connection to be closed", err)
		}
		wait()
		want := linger + shutdownPollInterval
		if took := time.Since(start); took < want || took > want && sim.NetworkOf(t) != nil {
			t.Errorf("the shutdown took %v, want %v", took, want)
		}
	})
}

// TestShutdownServesRequestsWhileItLingers: a request may be on its way when the shutdown begins.
func TestShutdownServesRequestsWhileItLingers(t *testing.T) {
	for _, path := range []string{"plain", "other"} {
		t.Run(path, func(t *testing.T) {
			onBothPaths(t, func(t *testing.T) {
				s, conn := startWithConnection(t, time.Hour)
				wait := beginShutdown(t, s)
				checkLastResponse(t, conn, "GET /"+path+" HTTP/1.1\r\nHost: x\r\n\r\n")
				wait()
			})
		})
	}
}

// TestSlowRequestMovesToNetHTTPDuringShutdown: net/http still takes connections from the event loop after the listener
// is closed.
func TestSlowRequestMovesToNetHTTPDuringShutdown(t *testing.T) {
	s, conn := startWithConnection(t, time.Hour)
	wait := beginShutdown(t, s)
	s.acceptLoopWG.Wait()
	waiting, _ := s.idleConns()
	if _, err := io.WriteString(conn, "POST /plain HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\na"); err != nil {
		t.Fatal(err)
	}
	eventually(t, "the connection leaves the event loop", func() bool { return waiting[0].conn.idle.socket.Load() == nil })
	checkLastResponse(t, conn, "b")
	wait()
}

package wire

import (
	"bufio"
	"context"
	"io"
	"net"
	"net/http"
	"testing"
	"time"

	"forebay/appliance/test/testenv/sim"
)

// runOnEventLoopAndNetHTTP runs test twice: against the event loop with the real clock, and against net/http
// alone with a virtual clock.
func runOnEventLoopAndNetHTTP(t *testing.T, test func(t *testing.T)) {
	t.Run("event_loop", test)
	t.Run("net_http", func(t *testing.T) { sim.Run(t, test) })
}

// startServerAndConnect starts a server, and returns once the server has accepted a connection. If
// the test runs in a simulation, the server's event loop is disabled.
func startServerAndConnect(t *testing.T) (*Server, net.Conn) {
	t.Helper()
	s := newServer(io.Discard, func(c *Config, _ *ConnLimits) {
		c.NoEventLoop = sim.NetworkOf(t) != nil
	})
	l, serveErr := sim.Listen(t), make(chan error, 1)
	go func() { serveErr <- s.Serve(l) }()
	t.Cleanup(func() {
		_ = s.Close()
		if err := <-serveErr; err != http.ErrServerClosed {
			t.Error(err)
		}
	})
	conn := sim.Dial(t, l.Addr().String())
	_ = conn.SetDeadline(time.Now().Add(time.Minute))
	eventually(t, "the connection is accepted", func() bool { return s.OpenConns() == 1 })
	return s, conn
}

// beginShutdown calls DrainConns for idleGrace and then Shutdown, in the background. It returns once
// the shutdown has begun. The returned function waits for Shutdown to finish.
func beginShutdown(t *testing.T, s *Server, idleGrace time.Duration) (wait func()) {
	stopped := make(chan error, 1)
	go func() {
		ctx, cancel := context.WithTimeout(t.Context(), idleGrace)
		defer cancel()
		s.DrainConns(ctx)
		stopped <- s.Shutdown(t.Context())
	}()
	<-s.shutdownCtx.Done()
	return func() {
		t.Helper()
		if err := <-stopped; err != nil {
			t.Errorf("shut down: %v", err)
		}
	}
}

// checkResponseClosesConn writes text to conn and expects a 200 response with the header
// "Connection: close". It then closes conn.
func checkResponseClosesConn(t *testing.T, conn net.Conn, text string) {
	t.Helper()
	defer conn.Close()
	if _, err := io.WriteString(conn, text); err != nil {
		t.Fatal(err)
	}
	if resp, err := http.ReadResponse(bufio.NewReader(conn), nil); err != nil || resp.StatusCode != http.StatusOK ||
		!resp.Close {
		t.Errorf("got %+v, %v; want 200 and Connection: close", resp, err)
	}
}

// A connection on which the client has sent nothing delays shutdown only until the deadline of
// DrainConns. Shutdown does not wait for the connection's read timeout.
func TestShutdownClosesUnusedConnectionAfterGracePeriod(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		const idleGrace = 2*shutdownPollInterval + time.Millisecond
		s, conn := startServerAndConnect(t)
		start := time.Now()
		wait := beginShutdown(t, s, idleGrace)
		if _, err := conn.Read(make([]byte, 1)); err != io.EOF {
			t.Fatalf("got %v, want the connection to be closed", err)
		}
		if elapsed := time.Since(start); elapsed < idleGrace || elapsed > idleGrace && sim.NetworkOf(t) != nil {
			t.Errorf("the connection was closed after %v, want %v", elapsed, idleGrace)
		}
		wait()
	})
}

// A request that is in transit when shutdown begins must still be served.
func TestShutdownServesRequestsDuringGracePeriod(t *testing.T) {
	for _, path := range []string{"fast", "other"} {
		t.Run(path, func(t *testing.T) {
			runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
				s, conn := startServerAndConnect(t)
				wait := beginShutdown(t, s, time.Hour)
				checkResponseClosesConn(t, conn, "GET /"+path+" HTTP/1.1\r\nHost: x\r\n\r\n")
				wait()
			})
		})
	}
}

// The event loop can still hand connections off to net/http after the listener is closed.
func TestSlowRequestIsHandedOffToNetHTTPDuringShutdown(t *testing.T) {
	s, conn := startServerAndConnect(t)
	wait := beginShutdown(t, s, time.Hour)
	s.acceptLoopWG.Wait()
	idleConns, _ := s.idleConns()
	if _, err := io.WriteString(conn, "POST /fast HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\na"); err != nil {
		t.Fatal(err)
	}
	eventually(t, "the connection leaves the event loop", func() bool {
		return idleConns[0].conn.idleTracker.socket.Load() == nil
	})
	checkResponseClosesConn(t, conn, "b")
	wait()
}

//go:build linux

package wire

import (
	"bufio"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"sync/atomic"
	"testing"
	"time"

	"github.com/julienschmidt/httprouter"
	"golang.org/x/sys/unix"
)

// stallingListener lets Accept take only a given number of connections, as if the accept loop
// then got no CPU time.
type stallingListener struct {
	*net.TCPListener
	acceptsLeft atomic.Int64
	stalled     chan struct{} // closed when the loop stalls
	server      *Server
}

func (l *stallingListener) Accept() (net.Conn, error) {
	if l.acceptsLeft.Add(-1) < 0 {
		close(l.stalled)
		<-l.server.shutdownCtx.Done()
		return nil, net.ErrClosed
	}
	return l.TCPListener.Accept()
}

func (l *stallingListener) dial(t *testing.T, count int) (conns []net.Conn) {
	for range count {
		conn, err := net.Dial("tcp", l.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })
		_ = conn.SetDeadline(time.Now().Add(time.Minute))
		conns = append(conns, conn)
	}
	return conns
}

// serveQueuedConns starts s once count connections are queued, and returns when the accept loop
// has called Accept once and stalls in the second call.
func serveQueuedConns(t *testing.T, s *Server, address string, count int) (*stallingListener, []net.Conn) {
	tcp, err := net.Listen("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	l := &stallingListener{TCPListener: tcp.(*net.TCPListener), stalled: make(chan struct{}), server: s}
	l.acceptsLeft.Store(1)
	conns := l.dial(t, count)
	done := make(chan error)
	go func() { done <- s.Serve(l) }()
	t.Cleanup(func() { _ = s.Close(); <-done })
	<-l.stalled
	return l, conns
}

func TestQueuedConnectionsGoStraightOntoEventLoop(t *testing.T) {
	addresses := []string{"127.0.0.1:0"}
	if l, err := net.Listen("tcp", "[::1]:0"); err == nil { // many containers lack IPv6
		l.Close()
		addresses = append(addresses, "[::1]:0")
	}
	for _, address := range addresses {
		s := newServer(io.Discard, func(c *Config, _ *ConnLimits) {
			c.Router = fastRoutes(func(_, target string) (httprouter.Handle, httprouter.Params) {
				if target != "/fast" {
					return nil, nil
				}
				return func(w http.ResponseWriter, r *http.Request, _ httprouter.Params) {
					fast := w.(*FastResponseWriter)
					fd := fast.conn.transport.socket.FD()
					noDelay, _ := unix.GetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_NODELAY)
					maxUnsent, _ := unix.GetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_NOTSENT_LOWAT)
					if noDelay == 0 || maxUnsent != maxUnsentBytes {
						t.Errorf("TCP_NODELAY is %d, and TCP_NOTSENT_LOWAT %d", noDelay, maxUnsent)
					}
					_, _ = fmt.Fprint(w, r.RemoteAddr, " to ", fast.conn.httpConn.LocalAddr())
					fast.SendOrAbort(false)
				}, nil
			})
		})
		_, conns := serveQueuedConns(t, s, address, 20)
		for _, conn := range conns {
			_, _ = io.WriteString(conn, fastRequest)
			response, err := http.ReadResponse(bufio.NewReader(conn), nil)
			if err != nil {
				t.Fatal(err)
			}
			want := fmt.Sprint(conn.LocalAddr(), " to ", conn.RemoteAddr())
			if got, _ := io.ReadAll(response.Body); string(got) != want {
				t.Errorf("the handler saw a connection from %s, want %s", got, want)
			}
			if status := responseStatus(t, conn, otherRequest); status != http.StatusOK {
				t.Errorf("net/http responded with %d", status)
			}
		}
	}
}

func TestQueuedConnectionsCountTowardLimitsAndAreServedAtShutdown(t *testing.T) {
	const limit = 5
	for name, setLimit := range map[string]func(*Config, *ConnLimits){
		"connections": func(_ *Config, l *ConnLimits) { l.MaxConnections = limit },
		"memory":      func(_ *Config, l *ConnLimits) { l.MaxMemory = limit * MinConnBytes },
	} {
		t.Run(name, func(t *testing.T) {
			s := newServer(io.Discard, setLimit)
			_, conns := serveQueuedConns(t, s, "127.0.0.1:0", 4*limit)
			if n, charged := s.OpenConns(), s.chargedBytes.Load(); n != limit || charged != limit*MinConnBytes {
				t.Errorf("%d connections are open and charged %d bytes, want %d", n, charged, limit)
			}
			defer beginShutdown(t, s, time.Minute)()
			for _, conn := range conns[:limit] {
				checkResponseClosesConn(t, conn, fastRequest)
			}
		})
	}
}

func TestWorkersHelpAcceptLoopThatFallsBehind(t *testing.T) {
	s := newServer(io.Discard)
	l, conns := serveQueuedConns(t, s, "127.0.0.1:0", 2)
	conns = append(conns, l.dial(t, 3*acceptsPerRead)...)
	for _, conn := range conns {
		if status := responseStatus(t, conn, fastRequest); status != http.StatusOK {
			t.Errorf("got %d", status)
		}
	}
}

func TestBacklogCountsRequestsButNotSilentConnections(t *testing.T) {
	const count, speaking = 50, 30
	release := make(chan struct{})
	s := newServer(io.Discard, func(c *Config, _ *ConnLimits) {
		routes := c.Router
		c.Router = fastRoutes(func(method, target string) (httprouter.Handle, httprouter.Params) {
			<-release
			return routes.LookupFastPathHandler(method, target)
		})
	})
	_, conns := serveQueuedConns(t, s, "127.0.0.1:0", count)
	expect := func(wantUnread int, wantRead uint64) {
		eventually(t, fmt.Sprintf("%d requests are unread, and %d read", wantUnread, wantRead), func() bool {
			unread, read := s.Backlog()
			return unread == wantUnread && read >= wantRead
		})
	}
	for _, conn := range conns[:speaking] {
		_, _ = io.WriteString(conn, fastRequest)
	}
	func() {
		defer close(release)
		expect(speaking, 0)
	}()
	expect(0, speaking)
}

// Off the event loop, a connection would hold a goroutine, and a shutdown would close it unread.
func TestTLSConnectionAwaitsFirstRequestOnEventLoop(t *testing.T) {
	s, addr := startTLSServer(t, func(_ *Config, l *ConnLimits) { l.ReadTimeout = time.Minute })
	conn, err := tls.Dial("tcp", addr, &tls.Config{InsecureSkipVerify: true})
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	eventually(t, "the connection is on the event loop", func() bool {
		idle, _ := s.idleConns()
		return len(idle) == 1 && idle[0].conn.idleTracker.socket.Load() != nil
	})
	if charged := s.chargedBytes.Load(); charged != MinConnBytes {
		t.Errorf("the connection is charged %d bytes, want %d", charged, MinConnBytes)
	}
}

func TestSurgeExtendsWaitForFirstRequestOnEventLoop(t *testing.T) {
	const timeout = 100 * time.Millisecond
	s, addr := startTLSServer(t, func(_ *Config, l *ConnLimits) { l.ReadTimeout = timeout })
	s.lastHandshakeWait.Store(new(time.Now().Add(time.Hour)))
	start := time.Now()
	conn, err := net.Dial("tcp", addr)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	_ = conn.SetDeadline(start.Add(time.Minute))
	_, err = io.Copy(io.Discard, newTLSClient(conn))
	if d := time.Since(start); d < maxHandshakeTimeoutFactor*timeout || os.IsTimeout(err) {
		t.Errorf("the silent connection ended after %v with %v, want it closed after three timeouts", d, err)
	}
}

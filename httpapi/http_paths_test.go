package httpapi

import (
	"bufio"
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi/wire"
)

// The server has two HTTP implementations, called paths. One is the event loop of package wire. The
// other is net/http. Most tests of this package run against both paths, as subtests:
//
//   - "event_loop" uses real sockets and the real clock, because a virtual clock cannot advance
//     while a goroutine waits in epoll. The timeouts are so long that they never expire. Tests that
//     need a timeout to expire on this path have the build tag "system". As in production, the
//     event loop passes any request that it cannot serve to net/http.
//   - "net_http" has the event loop turned off, and uses a virtual clock and an in-memory network.
//
// Each path runs a second time over TLS, as "event_loop_tls" and "net_http_tls".
//
// To run one path: go test -run '/event_loop' (or '//event_loop' for table-driven subtests).

// runOnEventLoopAndNetHTTP runs test against the event loop and against net/http. The test must not
// call t.Run or t.Parallel.
func runOnEventLoopAndNetHTTP(t *testing.T, test func(t *testing.T)) {
	t.Helper()
	runOnEventLoop(t, test)
	runOnNetHTTP(t, test)
}

// runOnEventLoop runs the function test with the real clock instead of virtual time. With the real
// clock, newFixture enables the event loop.
func runOnEventLoop(t *testing.T, test func(t *testing.T)) {
	t.Helper()
	t.Run("event_loop", test)
	t.Run("event_loop_tls", test)
}

// runOnNetHTTP runs the given test function with a virtual clock. Under a virtual clock, newFixture
// disables the event loop, so net/http serves all requests. Some timeouts, such as those of
// batches, exist only under net/http. To test them, use runOnNetHTTP instead of
// runOnEventLoopAndNetHTTP.
func runOnNetHTTP(t *testing.T, test func(t *testing.T)) {
	t.Helper()
	t.Run("net_http", func(t *testing.T) { sim.Run(t, test) })
	t.Run("net_http_tls", func(t *testing.T) { sim.Run(t, test) })
}

// TestSuiteCoversEventLoopAndNetHTTP checks that runOnEventLoop really serves a request on the
// event loop, and runOnNetHTTP on net/http.
func TestSuiteCoversEventLoopAndNetHTTP(t *testing.T) {
	for want, run := range []func(*testing.T, func(*testing.T)){runOnEventLoop, runOnNetHTTP} {
		run(t, func(t *testing.T) {
			f := newFixture(t)
			netHTTPRequestCount := f.countNetHTTPRequests()
			if rec := f.do("POST", "/v1/messages", validMessage); rec.Code != http.StatusAccepted ||
				netHTTPRequestCount.Load() != int64(want) {
				t.Errorf("got %d, and net/http served %d requests; want 202 and %d",
					rec.Code, netHTTPRequestCount.Load(), want)
			}
		})
	}
}

// countNetHTTPRequests counts the requests that reach the handler through net/http. Call it before serve.
func (f *fixture) countNetHTTPRequests() *atomic.Int64 {
	var count atomic.Int64
	f.middleware = func(h http.Handler) http.Handler {
		return http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
			count.Add(1)
			h.ServeHTTP(rw, r)
		})
	}
	return &count
}

func usesVirtualTime(t testing.TB) bool { return sim.NetworkOf(t) != nil }

func usesTLS(t testing.TB) bool { return strings.Contains(t.Name(), "_tls") }

// clientConn adds TLS to a client's connection if the test runs over TLS.
func clientConn(t testing.TB, conn net.Conn) net.Conn {
	if !usesTLS(t) {
		return conn
	}
	return tls.Client(conn, &tls.Config{InsecureSkipVerify: true, DynamicRecordSizingDisabled: true,
		CurvePreferences: []tls.CurveID{tls.X25519}})
}

// withoutTLS returns the connection that was passed to clientConn.
func withoutTLS(conn net.Conn) net.Conn {
	if tlsConn, ok := conn.(*tls.Conn); ok {
		return tlsConn.NetConn()
	}
	return conn
}

// newHTTPClient returns a client for http:// URLs that encrypts if the test runs over TLS.
func newHTTPClient(t testing.TB) *http.Client {
	client := sim.Client(t)
	transport := client.Transport.(*http.Transport)
	transport.DialContext = func(ctx context.Context, network, addr string) (net.Conn, error) {
		conn, err := sim.Dialer(t)(ctx, network, addr)
		if err != nil {
			return nil, err
		}
		if tlsConn, ok := clientConn(t, conn).(*tls.Conn); ok {
			return tlsConn, tlsConn.HandshakeContext(ctx)
		}
		return conn, nil
	}
	return client
}

type tlsListener struct {
	net.Listener
	config *tls.Config
}

func newTLSListener(t testing.TB, l net.Listener) net.Listener {
	return tlsListener{l, &tls.Config{Certificates: []tls.Certificate{selfSignedCertificate(t)}}}
}

func (l tlsListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return wire.TLSServer(conn, l.config), nil
}

// timeoutExpectedToExpire returns the value to configure for a timeout that the test will let
// expire.
func timeoutExpectedToExpire(t *testing.T) time.Duration {
	if usesVirtualTime(t) {
		return 10 * time.Second
	}
	return time.Second
}

// checkElapsed checks that the time elapsed since start equals want. With a virtual clock, the
// match must be exact. With the real clock, more time may have elapsed.
func checkElapsed(t *testing.T, start time.Time, want time.Duration) {
	t.Helper()
	if got := time.Since(start); got < want || got > want && usesVirtualTime(t) {
		t.Errorf("got elapsed time %v, want %v", got, want)
	}
}

// advanceClock waits until the server's goroutines are blocked and advances the virtual clock, so
// that later events get later timestamps. It does nothing if the test uses the real clock.
func advanceClock(t *testing.T) {
	if usesVirtualTime(t) {
		time.Sleep(time.Millisecond)
		synctest.Wait()
	}
}

// eventually polls until ok returns true, and fails the test after a timeout. On a virtual clock,
// eventually gives up before any of the server's read timeouts expire. Otherwise a test could pass
// merely because the server timed out a connection.
func eventually(t testing.TB, description string, ok func() bool) {
	t.Helper()
	timeout := time.Minute
	if usesVirtualTime(t) {
		timeout = 5 * time.Second
	}
	for deadline := time.Now().Add(timeout); !ok(); time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("timed out waiting until %s", description)
		}
	}
}

// hangTimeout is the deadline of client connections. It only guards against hangs.
const hangTimeout = 2 * time.Minute

// dial opens a connection that is closed when the test ends.
func dial(t testing.TB, addr string) net.Conn {
	t.Helper()
	conn := clientConn(t, sim.Dial(t, addr))
	_ = conn.SetDeadline(time.Now().Add(hangTimeout))
	return conn
}

// halfCloser is a real or an in-memory TCP connection.
type halfCloser interface {
	net.Conn
	CloseWrite() error
}

// pausableListener lets a test prepare a connection before the server accepts it.
type pausableListener struct {
	net.Listener
	// acceptSemaphore is a semaphore that Accept waits for. It is a channel rather than a mutex,
	// because the synctest clock cannot advance while a goroutine is blocked on a mutex.
	acceptSemaphore chan struct{}
	// sourceIPs maps a client's in-memory address to the IP address that the listener reports for
	// that client. It is guarded by acceptSemaphore.
	sourceIPs map[string]net.IP
	// defaultSourceIP, if set, is reported for all other clients. It is guarded in the same way.
	defaultSourceIP net.IP
	// localIP is reported as the server's address on those connections. It is guarded likewise.
	localIP net.IP
}

func (l *pausableListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	defer l.pause()()
	ip, ok := l.sourceIPs[conn.RemoteAddr().String()]
	if !ok {
		ip = l.defaultSourceIP
	}
	if ip != nil {
		remote := &net.TCPAddr{IP: ip, Port: conn.RemoteAddr().(*net.TCPAddr).Port}
		return remoteAddrConn{conn.(halfCloser), remote, &net.TCPAddr{IP: l.localIP}}, nil
	}
	return conn, nil
}

// pause keeps Accept from returning new connections until resume is called.
func (l *pausableListener) pause() (resume func()) {
	l.acceptSemaphore <- struct{}{}
	return func() { <-l.acceptSemaphore }
}

// remoteAddrConn overrides the remote address of a connection.
type remoteAddrConn struct {
	halfCloser
	remote, local net.Addr
}

func (c remoteAddrConn) RemoteAddr() net.Addr { return c.remote }
func (c remoteAddrConn) LocalAddr() net.Addr  { return c.local }

// SyscallConn lets the event loop take a real connection.
func (c remoteAddrConn) SyscallConn() (syscall.RawConn, error) {
	if socket, ok := c.halfCloser.(syscall.Conn); ok {
		return socket.SyscallConn()
	}
	return nil, errors.ErrUnsupported
}

// serve starts the fixture's server if it is not running yet, and returns the server's address. The
// server is closed when the test ends.
func (f *fixture) serve(t testing.TB) string {
	t.Helper()
	if f.listener != nil {
		return f.listener.Addr().String()
	}
	f.listener = &pausableListener{
		Listener: sim.Listen(t), acceptSemaphore: make(chan struct{}, 1), sourceIPs: map[string]net.IP{},
	}
	server := f.Server()
	if f.middleware != nil {
		server.Handler = f.middleware(server.Handler)
	}
	var listener net.Listener = f.listener
	if usesTLS(t) {
		listener = newTLSListener(t, listener)
	}
	done := make(chan error, 1)
	go func() { done <- server.Serve(listener) }()
	t.Cleanup(func() {
		_ = server.Close()
		if err := <-done; err != http.ErrServerClosed {
			t.Errorf("serve: %v", err)
		}
		_ = f.listener.Close() // Serve leaves the listener open if the server was closed before Serve started.
		eventually(t, "every connection is closed", func() bool { return server.OpenConns() == 0 })
	})
	return f.listener.Addr().String()
}

// dialAndSend opens a connection and writes text before the server accepts the connection. A short
// read timeout therefore cannot expire before the text is sent, however slow the machine is. With
// TLS, the text can only follow the handshake.
func (f *fixture) dialAndSend(t *testing.T, text string) net.Conn {
	t.Helper()
	addr := f.serve(t)
	if !usesTLS(t) {
		defer f.listener.pause()()
	}
	conn := dial(t, addr)
	if _, err := io.WriteString(conn, text); err != nil {
		t.Fatal(err)
	}
	return conn
}

// do sends a request to the fixture's server. See newRequest for the arguments.
func (f *fixture) do(method, target, body string, header ...string) *httptest.ResponseRecorder {
	f.t.Helper()
	rec := httptest.NewRecorder()
	f.roundTrip(rec, newRequest(method, target, body, header...))
	return rec
}

// roundTrip sends r to the fixture's server and records the response. Each request gets a new
// connection, so that the request can reach the event loop. A reused connection might have been
// handed off to net/http, and would then never return to the event loop.
func (f *fixture) roundTrip(rec *httptest.ResponseRecorder, r *http.Request) {
	t := f.t
	t.Helper()
	body, err := io.ReadAll(r.Body)
	if err != nil {
		t.Fatal(err)
	}
	var text bytes.Buffer
	fmt.Fprintf(&text, "%s %s HTTP/1.1\r\nHost: %s\r\n", r.Method, r.RequestURI, r.Host)
	_ = r.Header.Write(&text)
	if len(body) > 0 || r.Method == http.MethodPost {
		fmt.Fprintf(&text, "Content-Length: %d\r\n", len(body))
	}
	text.WriteString("\r\n")
	text.Write(body)

	conn := dial(t, f.serve(t))
	defer conn.Close()
	_, _ = conn.Write(text.Bytes()) // the server may reject the request before it has read all of it
	resp, err := http.ReadResponse(bufio.NewReader(conn), r)
	if err != nil {
		t.Fatalf("%s %s: %v", r.Method, r.RequestURI, err)
	}
	for name, values := range resp.Header {
		rec.Header()[name] = values
	}
	if resp.Close { // ReadResponse replaces the Connection: close header with this flag
		rec.Header().Set("Connection", "close")
	}
	rec.WriteHeader(resp.StatusCode)
	if _, err := io.Copy(rec.Body, resp.Body); err != nil {
		t.Fatalf("%s %s: read the response: %v", r.Method, r.RequestURI, err)
	}
}

package httpapi

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/testenv/sim"
)

// The server has two HTTP paths: the event loop of package wire, and net/http, which serves every TLS connection. The
// tests of this package are one conformance suite for both.
//
//   - The subtest "event_loop" uses real sockets and real time, because epoll stops a virtual clock. Its timeouts are
//     out of reach, so it waits for events only. Tests in which a timeout expires are in the system tier for this path.
//     As in production, the event loop passes the requests that it does not serve itself on to net/http.
//   - The subtest "net_http" has the event loop turned off, and runs on virtual time with an in-memory network.
//
// To run one path: go test -run '/event_loop' (or '//event_loop' for the rows of tables).

// onBothPaths runs test once for each HTTP path. The test must not call t.Run or t.Parallel.
func onBothPaths(t *testing.T, test func(t *testing.T)) {
	t.Helper()
	onEventLoop(t, test)
	onNetHTTP(t, test)
}

// onEventLoop runs test on real time, where newWorld turns the event loop on.
func onEventLoop(t *testing.T, test func(t *testing.T)) {
	t.Helper()
	t.Run("event_loop", test)
}

// onNetHTTP runs test on virtual time, where newWorld turns the event loop off. It is used on its own for timeouts that
// exist only behind net/http, such as those of batches and streams.
func onNetHTTP(t *testing.T, test func(t *testing.T)) {
	t.Helper()
	t.Run("net_http", func(t *testing.T) { sim.Run(t, test) })
}

// TestSuiteCoversBothPaths checks that the subtests reach the code that they are named after.
func TestSuiteCoversBothPaths(t *testing.T) {
	for want, run := range []func(*testing.T, func(*testing.T)){onEventLoop, onNetHTTP} {
		run(t, func(t *testing.T) {
			w := newWorld(t)
			handled := w.countNetHTTPRequests()
			if rec := w.do("POST", "/v1/messages", hello); rec.Code != http.StatusAccepted || handled.Load() != int64(want) {
				t.Errorf("got %d, and net/http served %d requests; want 202 and %d", rec.Code, handled.Load(), want)
			}
		})
	}
}

// countNetHTTPRequests counts the requests that reach the handler through net/http. Call it before serve.
func (w *world) countNetHTTPRequests() *atomic.Int64 {
	var count atomic.Int64
	w.wrap = func(h http.Handler) http.Handler {
		return http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
			count.Add(1)
			h.ServeHTTP(rw, r)
		})
	}
	return &count
}

func onVirtualTime(t testing.TB) bool { return sim.NetworkOf(t) != nil }

// expiringTimeout returns a timeout for a test that waits until the timeout expires.
func expiringTimeout(t *testing.T) time.Duration {
	if onVirtualTime(t) {
		return 10 * time.Second
	}
	return time.Second
}

// checkElapsed checks the time since start: exactly on virtual time, and as a lower bound on real time.
func checkElapsed(t *testing.T, start time.Time, want time.Duration) {
	t.Helper()
	if got := time.Since(start); got < want || got > want && onVirtualTime(t) {
		t.Errorf("%v have passed, want %v", got, want)
	}
}

// advanceClock lets the server finish what it can do, and makes later events have later timestamps. It does nothing on
// real time.
func advanceClock(t *testing.T) {
	if onVirtualTime(t) {
		time.Sleep(time.Millisecond)
		synctest.Wait()
	}
}

// eventually polls until ok. On real time, its limit only guards against hangs. On virtual time, the limit is shorter
// than the read timeouts, so that none of those can make ok true.
func eventually(t testing.TB, what string, ok func() bool) {
	t.Helper()
	limit := time.Minute
	if onVirtualTime(t) {
		limit = 5 * time.Second
	}
	for deadline := time.Now().Add(limit); !ok(); time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("never happened: %s", what)
		}
	}
}

// hangGuard is the deadline of client connections.
const hangGuard = 2 * time.Minute

// dial opens a connection that is closed when the test ends.
func dial(t testing.TB, addr string) net.Conn {
	t.Helper()
	conn := sim.Dial(t, addr)
	_ = conn.SetDeadline(time.Now().Add(hangGuard))
	return conn
}

// halfCloser is a real or an in-memory TCP connection.
type halfCloser interface {
	net.Conn
	CloseWrite() error
}

// gatedListener lets a test prepare a connection before the server sees it.
type gatedListener struct {
	net.Listener
	gate    chan struct{}     // a lock that Accept waits for; a mutex would stop the virtual clock
	sources map[string]net.IP // replaces the IP of in-memory clients, by their address; guarded by gate
}

func (l *gatedListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	defer l.hold()()
	if ip, ok := l.sources[conn.RemoteAddr().String()]; ok {
		return connFrom{conn.(halfCloser), &net.TCPAddr{IP: ip, Port: conn.RemoteAddr().(*net.TCPAddr).Port}}, nil
	}
	return conn, nil
}

// hold keeps new connections from the server until release is called.
func (l *gatedListener) hold() (release func()) {
	l.gate <- struct{}{}
	return func() { <-l.gate }
}

type connFrom struct {
	halfCloser
	remote net.Addr
}

func (c connFrom) RemoteAddr() net.Addr { return c.remote }

// serve starts the world's server unless it is running, and returns its address. The server is closed when the test ends.
func (w *world) serve(t testing.TB) string {
	t.Helper()
	if w.listener != nil {
		return w.listener.Addr().String()
	}
	w.listener = &gatedListener{Listener: sim.Listen(t), gate: make(chan struct{}, 1), sources: map[string]net.IP{}}
	server := w.Server()
	if w.wrap != nil {
		server.Handler = w.wrap(server.Handler)
	}
	done := make(chan error, 1)
	go func() { done <- server.Serve(w.listener) }()
	t.Cleanup(func() {
		_ = server.Close()
		if err := <-done; err != http.ErrServerClosed {
			t.Errorf("serve: %v", err)
		}
		_ = w.listener.Close() // Serve leaves it open if Close came first
		eventually(t, "every connection is closed", func() bool { return server.OpenConns() == 0 })
	})
	return w.listener.Addr().String()
}

// dialAndSend opens a connection on which text has already arrived when the server accepts it. So a short read timeout
// cannot expire before the text is sent, however slow the machine is.
func (w *world) dialAndSend(t *testing.T, text string) net.Conn {
	t.Helper()
	addr := w.serve(t)
	defer w.listener.hold()()
	conn := dial(t, addr)
	if _, err := io.WriteString(conn, text); err != nil {
		t.Fatal(err)
	}
	return conn
}

// do sends a request to the world's server. See request for the arguments.
func (w *world) do(method, target, body string, header ...string) *httptest.ResponseRecorder {
	w.t.Helper()
	rec := httptest.NewRecorder()
	w.roundTrip(rec, request(method, target, body, header...))
	return rec
}

// roundTrip sends r to the world's server and records the response. Each request gets a new connection, because a
// connection that has moved to net/http never returns to the event loop.
func (w *world) roundTrip(rec *httptest.ResponseRecorder, r *http.Request) {
	t := w.t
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

	conn := dial(t, w.serve(t))
	defer conn.Close()
	_, _ = conn.Write(text.Bytes()) // the server may reject the request before it has read all of it
	resp, err := http.ReadResponse(bufio.NewReader(conn), r)
	if err != nil {
		t.Fatalf("%s %s: %v", r.Method, r.RequestURI, err)
	}
	for name, values := range resp.Header {
		rec.Header()[name] = values
	}
	if resp.Close { // ReadResponse removes this header
		rec.Header().Set("Connection", "close")
	}
	rec.WriteHeader(resp.StatusCode)
	if _, err := io.Copy(rec.Body, resp.Body); err != nil {
		t.Fatalf("%s %s: read the response: %v", r.Method, r.RequestURI, err)
	}
}

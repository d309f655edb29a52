package wire

import (
	"bufio"
	"bytes"
	"crypto/tls"
	"errors"
	"io"
	"log/slog"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/julienschmidt/httprouter"
	"go.uber.org/goleak"

	"forebay/httpapi/problem"
)

func TestMain(m *testing.M) {
	// net/http sleeps in closeWriteAndWait for half a second after closing a connection, which is
	// not a leak.
	goleak.VerifyTestMain(m, goleak.IgnoreAnyFunction("net/http.(*conn).closeWriteAndWait"))
}

// newServer returns a server that responds to every request with 200. Requests for /fast use the
// fast path.
func newServer(logs io.Writer, options ...func(*Config, *ConnLimits)) *Server {
	respondOK := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { w.WriteHeader(http.StatusOK) })
	var fastRouter httprouter.Router
	for _, method := range []string{http.MethodGet, http.MethodPost} {
		fastRouter.Handle(method, "/fast", func(w http.ResponseWriter, r *http.Request, _ httprouter.Params) {
			_, _ = io.Copy(io.Discard, r.Body)
			respondOK(w, r)
			w.(*FastResponseWriter).SendOrAbort(false)
		})
	}
	cfg := Config{Handler: respondOK,
		Router: fastRoutes(func(method, target string) (httprouter.Handle, httprouter.Params) {
			handle, params, _ := fastRouter.Lookup(method, target)
			return handle, params
		}),
		OnReject: func(problem.Code) {}, OnEvict: func() {},
		MaxHandlerDuration: time.Minute, Logger: slog.New(slog.NewTextHandler(logs, nil))}
	limits := ConnLimits{MaxConnections: 100, ReadTimeout: time.Hour, IdleTimeout: time.Hour}
	for _, option := range options {
		option(&cfg, &limits)
	}
	s := New(cfg)
	s.SetLimits(limits)
	return s
}

// fastRoutes is a Router that exempts no request from the connection limit.
type fastRoutes func(method, target string) (httprouter.Handle, httprouter.Params)

func (fastRoutes) IsExemptFromConnLimit(*http.Request) bool { return false }

func (f fastRoutes) LookupFastPathHandler(method, target string) (httprouter.Handle, httprouter.Params) {
	return f(method, target)
}

// eventually polls until ok returns true, and fails the test after a minute.
func eventually(t *testing.T, description string, ok func() bool) {
	t.Helper()
	deadline := time.Now().Add(time.Minute)
	for !ok() {
		if time.Now().After(deadline) {
			t.Fatalf("timed out waiting until %s", description)
		}
		time.Sleep(2 * time.Millisecond)
	}
}

// FuzzFastPathRequest checks that the three HTTP parsers agree. If the fast path accepts an input,
// net/http and framingScanner must parse it as the same single request.
func FuzzFastPathRequest(f *testing.F) {
	for _, s := range []string{
		"POST /fast HTTP/1.1\r\nHost: x\r\nConnection: keep-alive\r\nX: \xff\t.\r\nContent-Length: 2\r\n\r\nab",
		"POST /fast HTTP/1.1\r\nHost: x\r\nX: y\nContent-Length: 2\r\n\r\nab",
		"POST /fast HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\nContent-Length: 2\r\n\r\nab",
		"POST /fast HTTP/1.1\r\nHost: x\r\n x: y\r\nContent-Length: 2\r\n\r\nab",
		"GET /fast HTTP/1.1\r\nhost: [::1]:80\r\n\r\n",
	} {
		f.Add([]byte(s))
	}
	c := &fastPathConn{server: newServer(io.Discard)}
	f.Fuzz(func(t *testing.T, in []byte) {
		var got fastPathRequest
		got.init(c, "")
		eligible, isComplete := got.parse(in)
		if !eligible {
			return
		}
		if !isComplete {
			in = append(bytes.Clone(in), make([]byte, got.size-len(in))...)
		}
		if eligible, isComplete = got.parse(in); !eligible || !isComplete || got.size != len(in) {
			t.Fatalf("%q with its body: got eligible %v, complete %v, size %d", in, eligible, isComplete, got.size)
		}
		var scanner framingScanner
		if n := scanner.scan(in); n < len(in) || !scanner.isBetweenRequests() {
			t.Fatalf("the scanner accepted %d bytes of %q and is in state %d", n, in, scanner.state)
		}
		want, err := http.ReadRequest(bufio.NewReader(bytes.NewReader(in)))
		if err != nil {
			t.Fatalf("net/http rejects %q: %v", in, err)
		}
		if got.Method != want.Method || got.URL.Path != want.URL.Path || got.URL.RawQuery != want.URL.RawQuery ||
			got.Host != want.Host ||
			got.ContentLength != want.ContentLength || want.Close || len(want.TransferEncoding) > 0 ||
			!maps.EqualFunc(got.Header, want.Header, slices.Equal) {
			t.Fatalf("the parsers disagree on %q\nfast path: %+v\nnet/http:  %+v", in, got.Request, want)
		}
	})
}

// invalidReadCountConn causes a panic in its caller: its first Read reports more bytes than the
// buffer holds.
type invalidReadCountConn struct {
	net.Conn
	firstReadDone bool
}

func (c *invalidReadCountConn) Read(p []byte) (int, error) {
	if c.firstReadDone {
		return c.Conn.Read(p)
	}
	c.firstReadDone = true
	return len(p) + 1, nil
}

// CloseWrite half-closes the underlying connection. If invalidReadCountConn lacked this method, the
// server could not half-close, and would wait a second before closing the connection.
func (c *invalidReadCountConn) CloseWrite() error { return closeWrite(c.Conn) }

type invalidReadCountListener struct{ net.Listener }

func (l invalidReadCountListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &invalidReadCountConn{Conn: conn}, nil
}

// A panic while reading a request closes only the affected connection, and is logged.
func TestPanicClosesOnlyOneConnection(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		wrap           func(net.Listener) net.Listener
		lookupFastPath func(method, target string) (httprouter.Handle, httprouter.Params)
	}{
		"net/http path": {func(l net.Listener) net.Listener {
			return invalidReadCountListener{l}
		}, func(string, string) (httprouter.Handle, httprouter.Params) { return nil, nil }},
		"fast path": {func(l net.Listener) net.Listener {
			return l
		}, func(_, target string) (httprouter.Handle, httprouter.Params) { panic("on purpose, for " + target) }},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			tcpListener, err := net.Listen("tcp", "127.0.0.1:0")
			if err != nil {
				t.Fatal(err)
			}
			var logs bytes.Buffer
			server := newServer(&logs, func(c *Config, _ *ConnLimits) { c.Router = fastRoutes(test.lookupFastPath) })
			serveErr := make(chan error)
			go func() { serveErr <- server.Serve(test.wrap(tcpListener)) }()
			conn, err := net.Dial("tcp", tcpListener.Addr().String())
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()
			_, _ = io.WriteString(conn, "GET /fast HTTP/1.1\r\nHost: x\r\n\r\n")
			_ = conn.SetReadDeadline(time.Now().Add(time.Minute))
			if response, err := io.ReadAll(conn); len(response) > 0 || errors.Is(err, os.ErrDeadlineExceeded) {
				t.Errorf("got %q, %v; want the connection closed without a response", response, err)
			}
			conn.Close()
			server.Close()
			<-serveErr
			if n := strings.Count(logs.String(), "closed after a panic"); n != 1 {
				t.Errorf("%d panics were logged, want 1: %s", n, &logs)
			}
		})
	}
}

type tlsListener struct {
	net.Listener
	config *tls.Config
}

// newTLSListener adds TLS to l, with the certificate of package httptest.
func newTLSListener(l net.Listener) net.Listener {
	server := httptest.NewTLSServer(nil)
	server.Close()
	server.TLS.GetConfigForClient = AdmitClientHello
	return tlsListener{l, server.TLS}
}

func (l tlsListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return TLSServer(conn, l.config), nil
}

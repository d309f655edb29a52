package wire

import (
	"bufio"
	"bytes"
	"errors"
	"io"
	"log/slog"
	"maps"
	"net"
	"net/http"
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
	goleak.VerifyTestMain(m, goleak.IgnoreAnyFunction("net/http.(*conn).closeWriteAndWait")) // for half a second
}

// newServer returns a server whose handler says 200 to everything. Requests for /plain are
// plain.
func newServer(logs io.Writer, options ...func(*Config, *Limits)) *Server {
	ok := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { w.WriteHeader(http.StatusOK) })
	var plain httprouter.Router
	for _, method := range []string{http.MethodGet, http.MethodPost} {
		plain.Handle(method, "/plain", func(w http.ResponseWriter, r *http.Request, _ httprouter.Params) {
			_, _ = io.Copy(io.Discard, r.Body)
			ok(w, r)
			w.(*FastResponseWriter).Send(false)
		})
	}
	cfg := Config{Handler: ok,
		LookupFastPath: func(method, target string) (httprouter.Handle, httprouter.Params) {
			handle, params, _ := plain.Lookup(method, target)
			return handle, params
		},
		IsExemptFromLimit: func(*http.Request) bool { return false }, OnReject: func(problem.Code) {}, OnEvict: func() {},
		MaxHandlerDuration: time.Minute, ShutdownIdleGrace: 250 * time.Millisecond, Logger: slog.New(slog.NewTextHandler(logs, nil))}
	limits := Limits{MaxConnections: 100, ReadTimeout: time.Hour, IdleTimeout: time.Hour}
	for _, o := range options {
		o(&cfg, &limits)
	}
	s := New(cfg)
	s.SetLimits(limits)
	return s
}

// eventually polls until ok, for at most a minute.
func eventually(t *testing.T, what string, ok func() bool) {
	t.Helper()
	deadline := time.Now().Add(time.Minute)
	for !ok() {
		if time.Now().After(deadline) {
			t.Fatalf("never happened: %s", what)
		}
		time.Sleep(2 * time.Millisecond)
	}
}

// FuzzPlainRequest: what is served without net/http, that and the guard would read as the
// same one request.
func FuzzPlainRequest(f *testing.F) {
	for _, s := range []string{
		"POST /plain HTTP/1.1\r\nHost: x\r\nConnection: keep-alive\r\nX: \xff\t.\r\nContent-Length: 2\r\n\r\nab",
		"POST /plain HTTP/1.1\r\nHost: x\r\nX: y\nContent-Length: 2\r\n\r\nab", "POST /plain HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\nContent-Length: 2\r\n\r\nab",
		"POST /plain HTTP/1.1\r\nHost: x\r\n x: y\r\nContent-Length: 2\r\n\r\nab", "GET /plain HTTP/1.1\r\nhost: [::1]:80\r\n\r\n",
	} {
		f.Add([]byte(s))
	}
	c := &fastConn{server: newServer(io.Discard)}
	f.Fuzz(func(t *testing.T, in []byte) {
		var got fastRequest
		got.init(c, "")
		plain, whole := got.parse(in)
		if !plain {
			return
		}
		if !whole {
			in = append(bytes.Clone(in), make([]byte, got.size-len(in))...)
		}
		if plain, whole = got.parse(in); !plain || !whole || got.size != len(in) {
			t.Fatalf("%q with its body: plain %v, whole %v, %d bytes", in, plain, whole, got.size)
		}
		var guard framingScanner
		if n := guard.scan(in); n < len(in) || !guard.isBetweenRequests() {
			t.Fatalf("the guard takes %d bytes of %q, and is in state %d", n, in, guard.state)
		}
		want, err := http.ReadRequest(bufio.NewReader(bytes.NewReader(in)))
		if err != nil {
			t.Fatalf("net/http refuses %q: %v", in, err)
		}
		if got.Method != want.Method || got.URL.Path != want.URL.Path || got.URL.RawQuery != want.URL.RawQuery || got.Host != want.Host ||
			got.ContentLength != want.ContentLength || want.Close || len(want.TransferEncoding) > 0 || !maps.EqualFunc(got.Header, want.Header, slices.Equal) {
			t.Fatalf("of %q\nhere:     %+v\nnet/http: %+v", in, got.Request, want)
		}
	})
}

// wildConn says once that it has read more than it was asked for.
type wildConn struct {
	net.Conn
	done bool
}

func (c *wildConn) Read(p []byte) (int, error) {
	if c.done {
		return c.Conn.Read(p)
	}
	c.done = true
	return len(p) + 1, nil
}

// CloseWrite spares the test the second for which the server would wait before it closes the connection.
func (c *wildConn) CloseWrite() error { return closeWrite(c.Conn) }

type wildListener struct{ net.Listener }

func (l wildListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &wildConn{Conn: conn}, nil
}

// TestPanicEndsOneConnection: a fault in what reads requests costs the connection that it
// is found with, and no other.
func TestPanicEndsOneConnection(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		wrap  func(net.Listener) net.Listener
		plain func(method, target string) (httprouter.Handle, httprouter.Params)
	}{
		"net/http reads":       {func(l net.Listener) net.Listener { return wildListener{l} }, func(string, string) (httprouter.Handle, httprouter.Params) { return nil, nil }},
		"the event loop reads": {func(l net.Listener) net.Listener { return l }, func(_, target string) (httprouter.Handle, httprouter.Params) { panic("on purpose, for " + target) }},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			inner, err := net.Listen("tcp", "127.0.0.1:0")
			if err != nil {
				t.Fatal(err)
			}
			var logs bytes.Buffer
			server := newServer(&logs, func(c *Config, _ *Limits) { c.LookupFastPath = test.plain })
			served := make(chan error)
			go func() { served <- server.Serve(test.wrap(inner)) }()
			conn, err := net.Dial("tcp", inner.Addr().String())
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()
			_, _ = io.WriteString(conn, "GET /plain HTTP/1.1\r\nHost: x\r\n\r\n")
			_ = conn.SetReadDeadline(time.Now().Add(time.Minute))
			if answer, err := io.ReadAll(conn); len(answer) > 0 || errors.Is(err, os.ErrDeadlineExceeded) {
				t.Errorf("got %q, %v; want no answer, and the end", answer, err)
			}
			conn.Close()
			server.Close()
			<-served
			if n := strings.Count(logs.String(), "ended by a panic"); n != 1 {
				t.Errorf("%d panics are logged, want 1: %s", n, &logs)
			}
		})
	}
}

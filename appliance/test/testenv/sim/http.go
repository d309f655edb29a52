package sim

import (
	"context"
	"net"
	"net/http"
	"net/http/httptest"
	"testing"
)

// Names of the simulated hosts on which the test's own clients and servers run.
const (
	// ClientHost is the host from which the test sends its own requests. It can still reach a host
	// that Network.Isolate has cut off.
	ClientHost = "client"
	ServerHost = "server" // runs the fake webhook receivers and providers
)

// Listen listens on a free port of 127.0.0.1, on ServerHost. The caller closes the listener.
func Listen(tb testing.TB) net.Listener {
	tb.Helper()
	listen := net.Listen
	if network := NetworkOf(tb); network != nil {
		listen = network.Host(ServerHost).Listen
	}
	l, err := listen("tcp", "127.0.0.1:0")
	if err != nil {
		tb.Fatalf("listen: %v", err)
	}
	return l
}

// Dialer returns the DialContext function of ClientHost.
func Dialer(tb testing.TB) func(ctx context.Context, network, address string) (net.Conn, error) {
	if network := NetworkOf(tb); network != nil {
		return network.Host(ClientHost).DialContext
	}
	return new(net.Dialer).DialContext
}

// Dial opens a TCP connection from ClientHost, and closes it when the test ends.
func Dial(tb testing.TB, address string) net.Conn {
	tb.Helper()
	conn, err := Dialer(tb)(context.Background(), "tcp", address)
	if err != nil {
		tb.Fatalf("connect: %v", err)
	}
	tb.Cleanup(func() { _ = conn.Close() })
	return conn
}

// Client returns a new HTTP client on ClientHost. Its Transport is an *http.Transport.
func Client(tb testing.TB) *http.Client {
	transport := &http.Transport{DialContext: Dialer(tb), MaxIdleConnsPerHost: 1000}
	tb.Cleanup(transport.CloseIdleConnections)
	return &http.Client{Transport: transport}
}

// NewUnstartedServer is like httptest.NewUnstartedServer, but the server listens on ServerHost. The
// server is closed when the test ends. Do not use the server's Client method, which returns a
// client for the real network. Use this package's [Client] instead.
func NewUnstartedServer(tb testing.TB, handler http.Handler) *httptest.Server {
	tb.Helper()
	server := &httptest.Server{Listener: Listen(tb), Config: &http.Server{Handler: handler}}
	tb.Cleanup(server.Close)
	return server
}

// NewServer is like httptest.NewServer, but runs the server on the host ServerHost. The server is
// closed when the test ends.
func NewServer(tb testing.TB, handler http.Handler) *httptest.Server {
	tb.Helper()
	server := NewUnstartedServer(tb, handler)
	server.Start()
	server.Client().Transport.(*http.Transport).DialContext = Dialer(tb)
	return server
}

// NewTLSServer is httptest.NewTLSServer on ServerHost. The server is closed when the test ends.
func NewTLSServer(tb testing.TB, handler http.Handler) *httptest.Server {
	tb.Helper()
	server := NewUnstartedServer(tb, handler)
	server.StartTLS()
	server.Client().Transport.(*http.Transport).DialContext = Dialer(tb)
	return server
}

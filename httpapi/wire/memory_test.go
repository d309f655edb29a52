package wire

import (
	"bufio"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv/sim"
)

func headerFields(count, valueBytes int) string {
	var b strings.Builder
	for i := range count {
		fmt.Fprintf(&b, "%x:%s\r\n", i, strings.Repeat("v", valueBytes))
	}
	return b.String()
}

// unfinishedClientHello returns TLS records with the first size bytes of a 64 KiB ClientHello.
func unfinishedClientHello(size, recordSize int) (records []byte) {
	for part := range slices.Chunk(append([]byte{1, 1, 0, 0}, make([]byte, size)...), recordSize) {
		records = append(append(records, 22, 3, 1, byte(len(part)>>8), byte(len(part))), part...)
	}
	return records
}

// serveSimulated starts a server on the simulated network. Its handler reads the body. A request
// for /busy counts as authenticated.
func serveSimulated(t *testing.T, config *tls.Config, maxMemory int64) (s *Server, addr string) {
	s = newServer(io.Discard, func(c *Config, l *ConnLimits) {
		c.NoEventLoop, l.MaxConnections, l.MaxMemory = true, 1000, maxMemory
		// Each connection counts as a client of its own.
		l.TrustedProxies = []netip.Prefix{netip.MustParsePrefix("127.0.0.0/8")}
		c.Handler = http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/busy" {
				ProtectFromEviction(r.Context())
			}
			_, _ = io.CopyBuffer(struct{ io.Writer }{io.Discard}, r.Body, make([]byte, 4<<10))
		})
	})
	l, done := sim.Listen(t), make(chan error)
	if config != nil {
		l = tlsListener{l, config}
	}
	go func() { done <- s.Serve(l) }()
	t.Cleanup(func() { _ = s.Close(); <-done })
	return s, l.Addr().String()
}

func responseStatus(t *testing.T, conn net.Conn, request string) int {
	t.Helper()
	_, _ = io.WriteString(conn, request)
	response, err := http.ReadResponse(bufio.NewReader(conn), nil)
	if err != nil {
		t.Fatal(err)
	}
	return response.StatusCode
}

const plainRequest = "GET / HTTP/1.1\r\nHost: x\r\n\r\n"

func TestOldestConnectionsAreEvictedAtTheMemoryLimit(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		const limit = 20 * MinConnBytes
		s, addr := serveSimulated(t, nil, limit)
		for range 50 {
			_, _ = io.WriteString(sim.Dial(t, addr), "GET /"+strings.Repeat("x", 19_000))
			time.Sleep(time.Millisecond)
		}
		if n := s.chargedBytes.Load(); n > limit || n < limit*3/4 || s.OpenConns() > 10 {
			t.Errorf("%d connections are charged %d bytes, want nearly %d", s.OpenConns(), n, limit)
		}
		// A real client is served even if it costs more than each of the others.
		request := "GET / HTTP/1.1\r\nHost: x\r\n" + headerFields(99, 190) + "\r\n"
		if status := responseStatus(t, sim.Dial(t, addr), request); status != http.StatusOK {
			t.Errorf("a new connection got %d", status)
		}
		_ = s.Close()
		synctest.Wait()
		if n := s.chargedBytes.Load(); n != 0 {
			t.Errorf("%d bytes are still charged", n)
		}
	})
}

// net/http waits for half a second before it closes a connection with a large unread body.
func TestEvictedConnectionIsNoLongerCounted(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		const limit = 4
		s, addr := serveSimulated(t, nil, limit*MinConnBytes)
		for range 5 * limit {
			_, _ = io.WriteString(sim.Dial(t, addr), "POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 900000\r\n\r\nx")
			time.Sleep(time.Millisecond)
		}
		if open, busy := s.OpenConns(), s.BusyConnCount(); open != limit || busy != 0 {
			t.Errorf("got %d open and %d busy connections, want %d and 0", open, busy, limit)
		}
		time.Sleep(time.Second)
	})
}

func TestBusyConnectionsKeepTheirMemory(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		s, addr := serveSimulated(t, nil, MinConnBytes)
		busy := sim.Dial(t, addr)
		_, _ = io.WriteString(busy, "POST /busy HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\n")
		for range 2 * maxOverLimitConns {
			synctest.Wait()
			sim.Dial(t, addr)
		}
		synctest.Wait()
		if open := s.OpenConns(); open != 1+maxOverLimitConns {
			t.Errorf("%d connections are open", open)
		}
		if status := responseStatus(t, sim.Dial(t, addr), plainRequest); status != 503 {
			t.Errorf("a new connection got %d, want 503", status)
		}
		if status := responseStatus(t, busy, "x"); status != http.StatusOK {
			t.Errorf("the busy connection got %d", status)
		}
	})
}

func TestHeaderFieldsAreLimitedForEachRequest(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		_, addr := serveSimulated(t, nil, 0)
		conn := sim.Dial(t, addr)
		for _, c := range []struct{ fields, want int }{{100, 200}, {100, 200}, {101, 431}} {
			request := "GET / HTTP/1.1\r\nHost: x\r\n" + headerFields(c.fields-1, 1) + "\r\n"
			if status := responseStatus(t, conn, request); status != c.want {
				t.Errorf("%d fields: got %d, want %d", c.fields, status, c.want)
			}
		}
	})
}

func TestOversizedHandshakeClosesTheConnection(t *testing.T) {
	config := newTLSListener(nil).(tlsListener).config
	sim.Run(t, func(t *testing.T) {
		s, addr := serveSimulated(t, config, 0)
		_, _ = sim.Dial(t, addr).Write(unfinishedClientHello(maxTLSBytesWithoutData, 16<<10))
		synctest.Wait()
		if s.OpenConns() != 0 {
			t.Error("the connection is still open")
		}
	})
}

func TestLongALPNListFailsTheHandshake(t *testing.T) {
	config := newTLSListener(nil).(tlsListener).config
	sim.Run(t, func(t *testing.T) {
		_, addr := serveSimulated(t, config, 0)
		for _, count := range []int{maxALPNProtocols, maxALPNProtocols + 1} {
			err := tls.Client(sim.Dial(t, addr), &tls.Config{InsecureSkipVerify: true,
				NextProtos: slices.Repeat([]string{"http/1.1"}, count)}).Handshake()
			if (err == nil) != (count == maxALPNProtocols) {
				t.Errorf("%d protocols: got %v", count, err)
			}
		}
	})
}

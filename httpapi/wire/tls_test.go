//go:build linux

package wire

import (
	"bufio"
	"bytes"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/julienschmidt/httprouter"

	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi/wire/reactor"
)

const (
	fastRequest  = "POST /fast HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\nab"
	otherRequest = "GET /other HTTP/1.1\r\nHost: x\r\n\r\n"
)

// largeBody does not fit in the kernel's socket buffers.
var largeBody = strings.Repeat("0123456789", 700_000)

// startTLSServer starts a server whose responses name the path that served the request. The
// response to /large is largeBody.
func startTLSServer(t *testing.T, options ...func(*Config, *ConnLimits)) (s *Server, addr string) {
	respond := func(w http.ResponseWriter, r *http.Request, body string) {
		if r.TLS == nil || !r.TLS.HandshakeComplete {
			t.Errorf("Request.TLS is %v", r.TLS)
		}
		_, _ = io.WriteString(w, body)
	}
	s = newServer(io.Discard, append(options, func(c *Config, _ *ConnLimits) {
		c.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			respond(w, r, "net/http")
		})
		c.Router = fastRoutes(func(_, target string) (httprouter.Handle, httprouter.Params) {
			body, ok := map[string]string{"/fast": "fast path", "/large": largeBody}[target]
			if !ok {
				return nil, nil
			}
			return func(w http.ResponseWriter, r *http.Request, _ httprouter.Params) {
				respond(w, r, body)
				w.(*FastResponseWriter).SendOrAbort(false)
			}, nil
		})
	})...)
	l, done := newTLSListener(sim.Listen(t)), make(chan error)
	go func() { done <- s.Serve(l) }()
	t.Cleanup(func() { _ = s.Close(); <-done })
	return s, l.Addr().String()
}

// corkedConn delays writes until the next read, so that several TLS records arrive together.
type corkedConn struct {
	net.Conn
	pending bytes.Buffer
	sawEOF  bool
}

func (c *corkedConn) Write(p []byte) (int, error) { return c.pending.Write(p) }

func (c *corkedConn) Read(p []byte) (int, error) {
	_, _ = c.pending.WriteTo(c.Conn)
	n, err := c.Conn.Read(p)
	c.sawEOF = err == io.EOF
	return n, err
}

// SetWriteDeadline does nothing, so that records can still be sent after tls.Conn.CloseWrite.
func (c *corkedConn) SetWriteDeadline(time.Time) error { return nil }

type tlsClient struct {
	*tls.Conn
	t      *testing.T
	raw    *corkedConn
	reader *bufio.Reader
}

func dialTLS(t *testing.T, addr string, version uint16) *tlsClient {
	raw := &corkedConn{Conn: sim.Dial(t, addr)}
	_ = raw.SetDeadline(time.Now().Add(time.Minute))
	conn := tls.Client(raw, &tls.Config{InsecureSkipVerify: true, MaxVersion: version})
	return &tlsClient{conn, t, raw, bufio.NewReader(conn)}
}

func (c *tlsClient) queue(records ...string) {
	c.t.Helper()
	for _, record := range records {
		if _, err := io.WriteString(c, record); err != nil {
			c.t.Fatal(err)
		}
	}
}

func (c *tlsClient) expect(bodies ...string) {
	c.t.Helper()
	for _, want := range bodies {
		resp, err := http.ReadResponse(c.reader, nil)
		if err != nil {
			c.t.Fatal(err)
		}
		if got, err := io.ReadAll(resp.Body); err != nil || string(got) != want {
			c.t.Fatalf("got %.40q, %v; want %.40q", got, err, want)
		}
	}
}

func (c *tlsClient) expectCloseNotify() {
	c.t.Helper()
	if _, err := c.reader.ReadByte(); err != io.EOF || c.raw.sawEOF {
		c.t.Errorf("got %v, end of the TCP stream %v; want close_notify", err, c.raw.sawEOF)
	}
}

func TestTLSOnEventLoop(t *testing.T) {
	for name, test := range map[string]func(*Server, *tlsClient){
		"one record for each byte": func(_ *Server, c *tlsClient) {
			c.queue(strings.Split(fastRequest, "")...)
			c.expect("fast path")
		},
		"record cut at every offset": func(_ *Server, c *tlsClient) {
			for offset := range len(fastRequest) + 20 {
				c.queue(fastRequest, fastRequest)
				records := c.raw.pending.Bytes()
				cut := len(records)/2 + offset
				rest := bytes.Clone(records[cut:])
				c.raw.pending.Truncate(cut)
				c.expect("fast path")
				c.raw.pending.Write(rest)
				c.expect("fast path")
			}
		},
		"handoff with buffered records": func(_ *Server, c *tlsClient) {
			const count = 2 * readBufferSize / len(otherRequest)
			c.queue(strings.Repeat(otherRequest, count))
			for range count {
				c.expect("net/http")
			}
		},
		"partial write": func(_ *Server, c *tlsClient) {
			c.queue("GET /large HTTP/1.1\r\nHost: x\r\n\r\n")
			c.expect(largeBody)
			c.queue(otherRequest)
			c.expect("net/http")
		},
		"close_notify follows the request": func(_ *Server, c *tlsClient) {
			c.queue(fastRequest)
			_ = c.CloseWrite()
			c.expect("net/http")
			c.expectCloseNotify()
		},
		"shutdown sends close_notify": func(s *Server, c *tlsClient) {
			defer beginShutdown(c.t, s, 250*time.Millisecond)()
			c.expectCloseNotify()
		},
		"corrupt record": func(s *Server, c *tlsClient) {
			c.queue(fastRequest)
			c.raw.pending.Bytes()[20]++
			if _, err := c.reader.ReadByte(); !strings.Contains(fmt.Sprint(err), "bad record MAC") {
				c.t.Errorf("got %v, want an alert", err)
			}
			eventually(c.t, "the connection is closed", func() bool { return s.OpenConns() == 0 })
		},
	} {
		for _, version := range []uint16{tls.VersionTLS12, tls.VersionTLS13} {
			t.Run(name+"/"+tls.VersionName(version), func(t *testing.T) {
				t.Parallel()
				s, addr := startTLSServer(t)
				c := dialTLS(t, addr, version)
				c.queue(fastRequest) // in TLS 1.3, this arrives with the end of the handshake
				c.expect("fast path")
				test(s, c)
			})
		}
	}
}

func TestTrickledTLSRecordDoesNotExtendIdleTimeout(t *testing.T) {
	t.Parallel()
	s, addr := startTLSServer(t, func(_ *Config, l *ConnLimits) {
		l.IdleTimeout = 100 * time.Millisecond
	})
	c := dialTLS(t, addr, tls.VersionTLS13)
	c.queue(fastRequest)
	c.expect("fast path")
	c.queue(strings.Repeat("x", 1000))
	eventually(t, "the connection is closed", func() bool {
		if c.raw.pending.Len() == 1 {
			t.Fatal("the connection stayed open for the whole record")
		}
		_, _ = c.raw.Conn.Write(c.raw.pending.Next(1))
		time.Sleep(20 * time.Millisecond)
		return s.OpenConns() == 0
	})
}

func TestStalledHandshakeEnds(t *testing.T) {
	for _, cause := range []string{"timeout", "eviction", "shutdown", "close"} {
		t.Run(cause, func(t *testing.T) {
			t.Parallel()
			s, addr := startTLSServer(t, func(_ *Config, l *ConnLimits) {
				l.MaxConnections = 1
				if cause == "timeout" {
					l.ReadTimeout = time.Millisecond
				}
			})
			conn := dialTLS(t, addr, 0).raw.Conn
			_, _ = conn.Write([]byte{22, 3, 1}) // the start of a handshake record
			eventually(t, "the connection is accepted", func() bool {
				return cause == "timeout" || s.OpenConns() == 1
			})
			switch cause {
			case "eviction":
				sim.Dial(t, addr)
			case "shutdown":
				beginShutdown(t, s, 0)()
			case "close":
				_ = s.Close()
			}
			if _, err := io.ReadAll(conn); errors.Is(err, os.ErrDeadlineExceeded) {
				t.Error("the connection is still open")
			}
		})
	}
}

func TestPlaintextOnTLSPortIsRejected(t *testing.T) {
	_, addr := startTLSServer(t)
	conn := dialTLS(t, addr, 0).raw.Conn
	_, _ = io.WriteString(conn, fastRequest)
	if got, err := io.ReadAll(conn); !bytes.Contains(got, []byte("This port requires TLS")) {
		t.Errorf("got %q, %v", got, err)
	}
}

// A tls.Conn writes while it reads, in response to key updates. If the client does not read, the
// transport stops reading too. What has been written still precedes any later write.
func TestTransportLimitsAndOrdersUnsentBytes(t *testing.T) {
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	l := sim.Listen(t)
	defer l.Close()
	client := sim.Dial(t, l.Addr().String())
	conn, err := l.Accept()
	check(err)
	r, err := reactor.Open()
	check(err)
	defer r.Close()
	socket, err := r.Add(conn)
	check(err)
	server := &transport{Conn: conn, socket: socket}
	_, _ = io.WriteString(server, largeBody)
	if _, err := server.Read(make([]byte, 1)); !errors.Is(err, errClientNotReading) {
		t.Errorf("got %v, want %v", err, errClientNotReading)
	}
	check(server.detach())
	go func() {
		_, _ = io.WriteString(server, "end")
		_ = server.Close()
	}()
	if got, err := io.ReadAll(client); string(got) != largeBody+"end" {
		t.Errorf("got %d bytes, %v; want both writes in order", len(got), err)
	}
}

// The timer of a delayed response and an eviction compete for the socket. Only one may get it.
func TestEvictionRacesWithDelayedResponse(t *testing.T) {
	delayed := make(chan *httpConn)
	s := newServer(io.Discard, func(c *Config, _ *ConnLimits) {
		c.Router = fastRoutes(func(_, _ string) (httprouter.Handle, httprouter.Params) {
			return func(w http.ResponseWriter, _ *http.Request, _ httprouter.Params) {
				fast := w.(*FastResponseWriter)
				fast.Go(func() {
					fast.SendOrAbortAfter(10*time.Microsecond, false)
					delayed <- fast.conn.httpConn
				})
			}, nil
		})
	})
	l, done := newTLSListener(sim.Listen(t)), make(chan error)
	go func() { done <- s.Serve(l) }()
	t.Cleanup(func() { _ = s.Close(); <-done })
	for range 50 {
		c := dialTLS(t, l.Addr().String(), tls.VersionTLS13)
		c.queue(fastRequest)
		_, _ = c.raw.pending.WriteTo(c.raw.Conn)
		conn := <-delayed
		status := conn.idleTracker.currentStatus()
		if status.state == idleStateResponseDelayed && conn.closeIfStillIdle(status) {
			c.expectCloseNotify()
		} else {
			c.expect("")
		}
		_ = c.raw.Close()
	}
	eventually(t, "all connections are closed", func() bool { return s.OpenConns() == 0 })
}

func TestTLSConnectionsOnEventLoopAreChargedForTheirRecords(t *testing.T) {
	const count = 10
	s, addr := startTLSServer(t, func(_ *Config, l *ConnLimits) { l.MaxMemory = count * MinConnBytes })
	var clients []*tlsClient
	for range count - 1 {
		c := dialTLS(t, addr, tls.VersionTLS13)
		c.queue(fastRequest)
		c.expect("fast path")
		clients = append(clients, c)
	}
	if n := s.chargedBytes.Load(); n != (count-1)*MinConnBytes {
		t.Errorf("ordinary connections are charged %d bytes", n)
	}
	for _, c := range clients {
		_, _ = c.raw.Conn.Write(append([]byte{23, 3, 3, 64, 0}, make([]byte, 16_000)...))
	}
	eventually(t, "connections are evicted", func() bool {
		return s.OpenConns() < count-1 && s.chargedBytes.Load() <= count*MinConnBytes
	})
}

package httpapi

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"

	"forebay/httpapi/body"
	"forebay/wal/message"
)

// keepAliveConn is a client connection that is reused for several requests.
type keepAliveConn struct {
	net.Conn
	*bufio.Reader
}

func (f *fixture) dialKeepAlive(t *testing.T, addr string) keepAliveConn {
	t.Helper()
	return f.dialFrom(t, "127.0.0.1", addr)
}

// dialFrom connects to addr, with the given loopback IP address as the source address.
func (f *fixture) dialFrom(t *testing.T, from, addr string) keepAliveConn {
	t.Helper()
	// The in-memory network has only one IP address, so the listener fakes the client's address.
	if usesVirtualTime(t) {
		defer f.listener.pause()()
		conn := dial(t, addr)
		f.listener.sourceIPs[conn.LocalAddr().String()] = net.ParseIP(from)
		return keepAliveConn{conn, bufio.NewReader(conn)}
	}
	conn, err := (&net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(from)}}).Dial("tcp", addr)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	_ = conn.SetDeadline(time.Now().Add(hangTimeout))
	conn = clientConn(t, conn)
	return keepAliveConn{conn, bufio.NewReader(conn)}
}

// send writes a raw request and returns the response status, or 0 if the connection has ended.
func (c keepAliveConn) send(t *testing.T, request string) int {
	t.Helper()
	_, _ = io.WriteString(c.Conn, request)
	resp, err := http.ReadResponse(c.Reader, nil)
	if err != nil {
		return 0
	}
	_, _ = io.Copy(io.Discard, resp.Body)
	if resp.StatusCode >= 200 && resp.Header.Get("X-Request-Id") == "" {
		t.Errorf("the %d response has no X-Request-Id", resp.StatusCode)
	}
	return resp.StatusCode
}

// waitForClose waits until a byte arrives or the connection ends. It reports whether the server
// closed the connection.
func (c keepAliveConn) waitForClose() bool {
	_, err := c.Peek(1)
	return errors.Is(err, io.EOF)
}

// waitForInFlightRequests waits until exactly n requests are in flight. The fixture's limiter must
// be a *concurrencyLimiter.
//
// Both the limiter's count of requests and the server's count of busy connections must equal n. The
// server's count alone could reach n too early, because a connection also counts as busy while the
// event loop is handing it to net/http.
func (f *fixture) waitForInFlightRequests(t *testing.T, n int) {
	t.Helper()
	eventually(t, fmt.Sprint(n, " requests are in flight"), func() bool {
		inFlight, _, _ := f.concurrencyLimiter().usageCounts()
		return inFlight == n && f.Server().BusyConnCount() == n
	})
	advanceClock(t)
}

// At the connection limit, the server closes the connection that has been idle longest to admit a
// new one. It never closes a connection with a request in flight.
func TestLongestIdleConnectionIsEvicted(t *testing.T) {
	t.Parallel()
	for name, request := range map[string]string{
		"fast path": rawPost(validMessage), "not eligible for the fast path": rawPost(validMessage, "Te: trailers\r\n"),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
				const limit = 4
				f := newFixture(t, func(c *Config) {
					c.MaxConnections, c.Limiter = limit, &concurrencyLimiter{limit: 100}
				})
				addr := f.serve(t)
				inFlightCount := 0
				startRequest := func(c keepAliveConn) {
					_, _ = io.WriteString(c.Conn, request[:len(request)-1])
					inFlightCount++
					f.waitForInFlightRequests(t, inFlightCount)
				}
				completeRequest := func(c keepAliveConn) {
					t.Helper()
					if got := c.send(t, request); got != 202 {
						t.Fatalf("got %d, want 202", got)
					}
					f.waitForInFlightRequests(t, inFlightCount)
				}
				waitForConnsAtLimit := func() {
					eventually(t, "closed connections are no longer counted", func() bool {
						return f.Server().OpenConns() == limit
					})
				}
				busyConn := f.dialKeepAlive(t, addr) // the oldest connection, with a request in flight
				startRequest(busyConn)
				unusedConn := f.dialKeepAlive(t, addr) // this connection never sends a request
				advanceClock(t)
				connUsedTwice, connUsedOnce := f.dialKeepAlive(t, addr), f.dialKeepAlive(t, addr)
				completeRequest(connUsedTwice)
				completeRequest(connUsedOnce)
				completeRequest(connUsedTwice)
				for i, wantEvicted := range []keepAliveConn{unusedConn, connUsedOnce, connUsedTwice} {
					newConn := f.dialKeepAlive(t, addr)
					completeRequest(newConn)
					if !wantEvicted.waitForClose() {
						t.Fatalf("new connection %d: the connection that was idle longest is still open", i)
					}
					waitForConnsAtLimit()
					startRequest(newConn)
				}
				rejectedConn := f.dialKeepAlive(t, addr)
				if got := rejectedConn.send(t, request); got != http.StatusServiceUnavailable {
					t.Errorf("with a request on every connection: got %d, want 503", got)
				}
				rejectedConn.Close()
				waitForConnsAtLimit()
				if got := busyConn.send(t, request[len(request)-1:]); got != 202 {
					t.Errorf("request in flight: got %d, want 202", got)
				}
				inFlightCount--
				f.waitForInFlightRequests(t, inFlightCount)
				// The connection whose request has just finished is idle now, so the server can
				// evict it to accept a new connection.
				completeRequest(f.dialKeepAlive(t, addr))
				eventually(t, "four evictions are counted", func() bool {
					return testutil.ToFloat64(f.responder.metrics.evictedConns) == 4
				})
			})
		})
	}
}

// At the connection limit, the server can evict connections with incomplete or unauthenticated
// requests, just as it evicts idle connections. It evicts a connection of the IP address that has
// the most connections, even if another address has older connections. Each connection from a
// trusted proxy counts as a separate client, because the proxy carries requests from many clients.
func TestUnauthenticatedConnectionsAreEvictedFirst(t *testing.T) {
	t.Parallel()
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		const attackerIP, proxyIP = "127.0.0.2", "127.0.1.1"
		f := newFixture(t, func(c *Config) {
			c.MaxConnections = 12
			c.TrustedProxies = []netip.Prefix{netip.MustParsePrefix("127.0.1.0/24")}
		})
		netHTTPRequestCount := f.countNetHTTPRequests()
		addr := f.serve(t)
		var authenticatedConns []keepAliveConn
		for _, from := range []string{"127.0.0.1", proxyIP, proxyIP, proxyIP, proxyIP} {
			c := f.dialFrom(t, from, addr)
			if got := c.send(t, rawPost(validMessage)); got != 202 {
				t.Fatalf("got %d, want 202", got)
			}
			authenticatedConns = append(authenticatedConns, c)
		}
		handledBefore := netHTTPRequestCount.Load()
		for n := range 40 {
			incompleteRequestConn := f.dialFrom(t, attackerIP, addr)
			_, _ = io.WriteString(incompleteRequestConn.Conn, []string{"GET /healthz HTTP/1.1\r\nHo",
				"POST /hooks/whatsapp HTTP/1.1\r\nHost: x\r\nX-Hub-Signature-256: sha256=00\r\n" +
					"Content-Length: 9\r\n\r\nx"}[n%2])
			// The server cannot close a connection to make room while the event loop is passing
			// that connection to net/http, so wait until net/http has it. Every second request in
			// this loop is a POST to /hooks/whatsapp. Once that route's handler has been called,
			// net/http has the request's connection.
			eventually(t, "the hook's handler runs", func() bool {
				return netHTTPRequestCount.Load()-handledBefore == int64(n+1)/2
			})
			advanceClock(t)
		}
		eventually(t, "incomplete requests do not count as busy", func() bool {
			return f.Server().BusyConnCount() == 0
		})
		newConn := f.dialKeepAlive(t, addr)
		if got := newConn.send(t, rawPost(validMessage)); got != 202 {
			t.Errorf("new connection: got %d, want 202", got)
		}
		for i, c := range authenticatedConns {
			if got := c.send(t, rawPost(validMessage)); got != 202 {
				t.Errorf("connection %d: got %d, want 202", i, got)
			}
		}
	})
}

// When the server is at its connection limit, a new connection can evict an idle one. The client
// that already has the most connections must not be able to evict another client's connection in
// this way.
func TestClientWithMostConnectionsCannotEvictOthers(t *testing.T) {
	t.Parallel()
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t, func(c *Config) { c.MaxConnections, c.Limiter = 4, &concurrencyLimiter{limit: 100} })
		addr := f.serve(t)
		idleConn := f.dialKeepAlive(t, addr)
		if got := idleConn.send(t, rawPost(validMessage)); got != 202 {
			t.Fatalf("got %d, want 202", got)
		}
		f.waitForInFlightRequests(t, 0)
		for n := range 3 {
			busyConn := f.dialFrom(t, "127.0.0.2", addr)
			_, _ = io.WriteString(busyConn.Conn, rawPost(validMessage)[:len(rawPost(validMessage))-1])
			f.waitForInFlightRequests(t, n+1)
		}
		if got := f.dialFrom(t, "127.0.0.2", addr).send(t, rawPost(validMessage)); got != 503 {
			t.Errorf("client with three requests in flight: got %d for a fourth, want 503", got)
		}
		if got := idleConn.send(t, rawPost(validMessage)); got != 202 {
			t.Errorf("idle client: got %d, want 202", got)
		}
	})
}

// The server is at its connection limit, and every connection has a request in flight. Health
// checks and provider hooks must still be served, even while many connections beyond the limit are
// open.
func TestExemptRoutesAreServedAtConnectionLimit(t *testing.T) {
	t.Parallel()
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t, func(c *Config) {
			c.MaxConnections, c.Limiter, c.Hooks = 2, &concurrencyLimiter{limit: 100}, &fakeHookHandler{}
		})
		addr := f.serve(t)
		for n := range 2 {
			c := f.dialKeepAlive(t, addr)
			_, _ = io.WriteString(c.Conn, rawPost(validMessage)[:len(rawPost(validMessage))-1])
			f.waitForInFlightRequests(t, n+1)
		}
		for range 100 {
			f.dialFrom(t, "127.0.0.2", addr)
		}
		advanceClock(t)
		for request, want := range map[string]int{rawPost(validMessage): 503, rawHealthzRequest(""): 200,
			"GET /readyz HTTP/1.1\r\nHost: x\r\n\r\n":                               200,
			"POST /hooks/whatsapp HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n": 403} {
			if got := f.dialKeepAlive(t, addr).send(t, request); got != want {
				t.Errorf("%.30q: got %d, want %d", request, got, want)
			}
		}
	})
}

// The time that a request body waits for memory does not count against the client's read timeout.
func TestWaitForMemoryDoesNotCountAgainstReadTimeout(t *testing.T) {
	t.Parallel()
	runOnNetHTTP(t, func(t *testing.T) {
		const readTimeout = 10 * time.Second
		f := newFixture(t, func(c *Config) { c.ReadTimeout, c.MaxBufferedBytes = readTimeout, 40<<10 })
		addr := f.serve(t)
		reservation := body.Reservation{Bytes: 24 << 10, Owner: "others"}
		if !f.intake.bodyBudget.Reserve(t.Context(), reservation) {
			t.Fatal("cannot reserve memory for the test")
		}
		time.AfterFunc(3*readTimeout, func() { f.intake.bodyBudget.Release(reservation) })
		start := time.Now()
		c := f.dialKeepAlive(t, addr)
		if got := c.send(t, rawPost(`{"channel":"archive","body":"`+strings.Repeat("x", 7<<10)+`"}`)); got != 202 {
			t.Errorf("got %d, want 202", got)
		}
		checkElapsed(t, start, 3*readTimeout)
	})
}

// A rejected request does not close the connection. Rejections tend to come in bursts, and closing
// would cause a burst of reconnects.
func TestRejectionKeepsConnectionAlive(t *testing.T) {
	t.Parallel()
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		_, connect := newFixture(t).startServer(t)
		const headers, fixedLength, chunked = "POST /v1/messages HTTP/1.1\r\nHost: x\r\n" +
			"Content-Type: application/json\r\n", "Content-Length: 2\r\n\r\n{}",
			"Transfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n"
		for _, body := range []string{fixedLength, chunked} {
			conn := connect()
			reader := bufio.NewReader(conn)
			for range 2 {
				if _, err := io.WriteString(conn, headers+body); err != nil {
					t.Fatal(err)
				}
				resp, err := http.ReadResponse(reader, nil)
				if err != nil {
					t.Fatal(err)
				}
				_, _ = io.Copy(io.Discard, resp.Body)
				if resp.StatusCode != http.StatusUnauthorized || resp.Close {
					t.Errorf("%q: got %d, close %v; want 401 and an open connection", body, resp.StatusCode, resp.Close)
				}
			}
		}
	})
}

// A client may send empty lines before a request, but doing so does not extend the request's read
// timeout.
func TestEmptyLinesDoNotExtendReadTimeout(t *testing.T) {
	runOnNetHTTP(t, testEmptyLinesDoNotExtendReadTimeout)
}

func testEmptyLinesDoNotExtendReadTimeout(t *testing.T) {
	timeout, start := timeoutExpectedToExpire(t), time.Now()
	conn := newFixture(t, func(c *Config) { c.ReadTimeout = timeout }).dialAndSend(t, "\r\n")
	var sender sync.WaitGroup
	sender.Go(func() {
		for err := error(nil); err == nil; _, err = io.WriteString(conn, "\r\n") {
			time.Sleep(timeout / 7)
		}
	})
	defer sender.Wait()
	defer conn.Close()
	if got, err := io.ReadAll(conn); len(got) > 0 || errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("got %q, %v; want the connection to be closed", got, err)
	}
	checkElapsed(t, start, timeout)
}

// A pipelined request does not time out while it waits behind a previous request, even if the
// previous request takes longer than the read timeout.
func TestPipelinedRequestDoesNotTimeOut(t *testing.T) {
	t.Parallel()
	runOnNetHTTP(t, func(t *testing.T) {
		const readTimeout = 10 * time.Second
		f := newFixture(t, func(c *Config) { c.ReadTimeout = readTimeout })
		f.wal.beforeAppend = func([]*message.Message) { time.Sleep(2 * readTimeout) }
		c := f.dialKeepAlive(t, f.serve(t))
		if _, err := io.WriteString(c.Conn, rawPost(validMessage)); err != nil {
			t.Fatal(err)
		}
		time.Sleep(readTimeout / 3) // the second request must arrive while the first is in flight
		if got := c.send(t, rawPost(validMessage)); got != 202 {
			t.Errorf("first request: got %d, want 202", got)
		}
		if got := c.send(t, ""); got != 202 {
			t.Errorf("second request: got %d, want 202", got)
		}
	})
}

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

// client is a connection that is used again and again.
type client struct {
	net.Conn
	*bufio.Reader
}

func (w *world) dial(t *testing.T, addr string) client {
	t.Helper()
	return w.dialFrom(t, "127.0.0.1", addr)
}

// dialFrom connects from one of this machine's addresses.
func (w *world) dialFrom(t *testing.T, from, addr string) client {
	t.Helper()
	if onVirtualTime(t) { // all hosts of the in-memory network have the same IP
		defer w.listener.hold()()
		conn := dial(t, addr)
		w.listener.sources[conn.LocalAddr().String()] = net.ParseIP(from)
		return client{conn, bufio.NewReader(conn)}
	}
	conn, err := (&net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(from)}}).Dial("tcp", addr)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	_ = conn.SetDeadline(time.Now().Add(hangGuard))
	return client{conn, bufio.NewReader(conn)}
}

// ask sends a request and returns the answer's status; 0 means the connection has ended.
func (c client) ask(t *testing.T, request string) int {
	t.Helper()
	_, _ = io.WriteString(c.Conn, request)
	resp, err := http.ReadResponse(c.Reader, nil)
	if err != nil {
		return 0
	}
	_, _ = io.Copy(io.Discard, resp.Body)
	return resp.StatusCode
}

// closed waits for the next byte, and reports whether the server has closed the connection instead.
func (c client) closed() bool {
	_, err := c.Peek(1)
	return errors.Is(err, io.EOF)
}

// waitForRequests waits until exactly n connections are busy, each with a request that the limiter has admitted. Busy
// alone would also count a connection that is moving from the event loop to net/http. The limiter must be a *places.
func (w *world) waitForRequests(t *testing.T, n int) {
	t.Helper()
	eventually(t, fmt.Sprint(n, " requests are in flight"), func() bool {
		flying, _, _ := w.places().count()
		return flying == n && w.Server().BusyConns() == n
	})
	advanceClock(t)
}

// TestIdleConnectionsMakeRoom: when all connections are taken, the one that has waited longest for a
// request is closed for a new one, whoever serves it, and never one with a request.
func TestIdleConnectionsMakeRoom(t *testing.T) {
	t.Parallel()
	for name, request := range map[string]string{"fast path": post(hello), "not eligible for the fast path": post(hello, "Te: trailers\r\n")} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			onBothPaths(t, func(t *testing.T) {
				const limit = 4
				w := newWorld(t, func(c *Config) { c.MaxConnections, c.Limiter = limit, &places{limit: 100} })
				addr := w.serve(t)
				begun := 0
				begin := func(c client) {
					_, _ = io.WriteString(c.Conn, request[:len(request)-1])
					begun++
					w.waitForRequests(t, begun)
				}
				ask := func(c client) {
					t.Helper()
					if got := c.ask(t, request); got != 202 {
						t.Fatalf("got %d, want 202", got)
					}
					w.waitForRequests(t, begun)
				}
				waitForLimit := func() {
					eventually(t, "closed connections are forgotten", func() bool { return w.Server().OpenConns() == limit })
				}
				busy := w.dial(t, addr) // has begun a request, and is the oldest
				begin(busy)
				fresh := w.dial(t, addr) // never had one
				advanceClock(t)
				used, again := w.dial(t, addr), w.dial(t, addr)
				ask(used)
				ask(again)
				ask(used)
				for i, next := range []client{fresh, again, used} {
					newcomer := w.dial(t, addr)
					ask(newcomer)
					if !next.closed() {
						t.Fatalf("newcomer %d: the connection that was idle longest is still open", i)
					}
					waitForLimit()
					begin(newcomer)
				}
				rejected := w.dial(t, addr)
				if got := rejected.ask(t, request); got != http.StatusServiceUnavailable {
					t.Errorf("with a request on every connection: got %d, want 503", got)
				}
				rejected.Close()
				waitForLimit()
				if got := busy.ask(t, request[len(request)-1:]); got != 202 {
					t.Errorf("the request that had begun: got %d", got)
				}
				begun--
				w.waitForRequests(t, begun)
				ask(w.dial(t, addr)) // there is room again
				eventually(t, "four evictions are counted", func() bool { return testutil.ToFloat64(w.responder.metrics.evictedConns) == 4 })
			})
		})
	}
}

// TestStrangersHoldOnlyWhatIsLeft: half of a request is no load, nor is one that anybody may send. Whoever has most connections without
// a right to them loses them first, even to those who come later; but a proxy's are many clients'.
func TestStrangersHoldOnlyWhatIsLeft(t *testing.T) {
	t.Parallel()
	onBothPaths(t, func(t *testing.T) {
		const stranger, proxy = "127.0.0.2", "127.0.1.1"
		w := newWorld(t, func(c *Config) {
			c.MaxConnections = 12
			c.TrustedProxies = []netip.Prefix{netip.MustParsePrefix("127.0.1.0/24")}
		})
		handled := w.countNetHTTPRequests()
		addr := w.serve(t)
		var kept []client
		for _, from := range []string{"127.0.0.1", proxy, proxy, proxy, proxy} {
			c := w.dialFrom(t, from, addr)
			if got := c.ask(t, post(hello)); got != 202 {
				t.Fatalf("got %d, want 202", got)
			}
			kept = append(kept, c)
		}
		before := handled.Load()
		for n := range 40 {
			half := w.dialFrom(t, stranger, addr)
			_, _ = io.WriteString(half.Conn, []string{"GET /healthz HTTP/1.1\r\nHo",
				"POST /hooks/whatsapp HTTP/1.1\r\nHost: x\r\nX-Hub-Signature-256: sha256=00\r\nContent-Length: 9\r\n\r\nx"}[n%2])
			// A connection cannot be evicted while it moves from the event loop to net/http, so let each pair arrive there.
			eventually(t, "the hook's handler runs", func() bool { return handled.Load()-before == int64(n+1)/2 })
			advanceClock(t)
		}
		eventually(t, "half of a request is no load", func() bool { return w.Server().BusyConns() == 0 })
		newcomer := w.dial(t, addr)
		if got := newcomer.ask(t, post(hello)); got != 202 {
			t.Errorf("a newcomer gets %d, want 202", got)
		}
		for i, c := range kept {
			if got := c.ask(t, post(hello)); got != 202 {
				t.Errorf("connection %d: got %d, want 202", i, got)
			}
		}
	})
}

// TestBusyTakesNoRoomFromOthers: whoever has most connections, all with a request, gets no more at the cost of others.
func TestBusyTakesNoRoomFromOthers(t *testing.T) {
	t.Parallel()
	onBothPaths(t, func(t *testing.T) {
		w := newWorld(t, func(c *Config) { c.MaxConnections, c.Limiter = 4, &places{limit: 100} })
		addr := w.serve(t)
		quiet := w.dial(t, addr)
		if got := quiet.ask(t, post(hello)); got != 202 {
			t.Fatalf("got %d, want 202", got)
		}
		w.waitForRequests(t, 0)
		for n := range 3 {
			busy := w.dialFrom(t, "127.0.0.2", addr)
			_, _ = io.WriteString(busy.Conn, post(hello)[:len(post(hello))-1])
			w.waitForRequests(t, n+1)
		}
		if got := w.dialFrom(t, "127.0.0.2", addr).ask(t, post(hello)); got != 503 {
			t.Errorf("who has three requests on the way gets %d for another, want 503", got)
		}
		if got := quiet.ask(t, post(hello)); got != 202 {
			t.Errorf("who was idle gets %d, want 202", got)
		}
	})
}

// TestSomeAreAlwaysServed: when requests are in progress on all connections, load balancers and
// WhatsApp still get their answers, whoever else waits to be refused.
func TestSomeAreAlwaysServed(t *testing.T) {
	t.Parallel()
	onBothPaths(t, func(t *testing.T) {
		w := newWorld(t, func(c *Config) { c.MaxConnections, c.Limiter = 2, &places{limit: 100} })
		addr := w.serve(t)
		for n := range 2 {
			c := w.dial(t, addr)
			_, _ = io.WriteString(c.Conn, post(hello)[:len(post(hello))-1])
			w.waitForRequests(t, n+1)
		}
		for range 100 {
			w.dialFrom(t, "127.0.0.2", addr)
		}
		advanceClock(t)
		for request, want := range map[string]int{post(hello): 503, healthz(""): 200, "GET /readyz HTTP/1.1\r\nHost: x\r\n\r\n": 200,
			"POST /hooks/whatsapp HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n": 403} {
			if got := w.dial(t, addr).ask(t, request); got != want {
				t.Errorf("%.30q: got %d, want %d", request, got, want)
			}
		}
	})
}

// TestWaitingForRoomIsNoSlowness: a client whose body has to wait for room longer than it may
// take to send it still gets all of its time.
func TestWaitingForRoomIsNoSlowness(t *testing.T) {
	t.Parallel()
	onNetHTTP(t, func(t *testing.T) {
		const readTime = 10 * time.Second
		w := newWorld(t, func(c *Config) { c.ReadTimeout, c.MaxBufferedBytes = readTime, 40<<10 })
		addr := w.serve(t)
		taken := body.Reservation{Bytes: 24 << 10, Owner: "others"}
		if !w.intake.bodies.Reserve(t.Context(), taken) {
			t.Fatal("there is no room to take")
		}
		time.AfterFunc(3*readTime, func() { w.intake.bodies.Release(taken) })
		start := time.Now()
		c := w.dial(t, addr)
		if got := c.ask(t, post(`{"channel":"archive","body":"`+strings.Repeat("x", 7<<10)+`"}`)); got != 202 {
			t.Errorf("got %d, want 202", got)
		}
		checkElapsed(t, start, 3*readTime)
	})
}

// TestWhoIsRefusedKeepsTheConnection: refusals come in crowds, and so would new connections.
func TestWhoIsRefusedKeepsTheConnection(t *testing.T) {
	t.Parallel()
	onBothPaths(t, func(t *testing.T) {
		_, connect := newWorld(t).begin(t)
		const head, plain, chunked = "POST /v1/messages HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n", "Content-Length: 2\r\n\r\n{}", "Transfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n"
		for _, body := range []string{plain, chunked} {
			conn := connect()
			answers := bufio.NewReader(conn)
			for range 2 {
				if _, err := io.WriteString(conn, head+body); err != nil {
					t.Fatal(err)
				}
				answer, err := http.ReadResponse(answers, nil)
				if err != nil {
					t.Fatal(err)
				}
				_, _ = io.Copy(io.Discard, answer.Body)
				if answer.StatusCode != http.StatusUnauthorized || answer.Close {
					t.Errorf("%q: %d, and the connection ends: %v; want 401, and that it goes on", body, answer.StatusCode, answer.Close)
				}
			}
		}
	})
}

// TestEmptyLinesHoldNoConnection: they may come before a request, but count to its time.
func TestEmptyLinesHoldNoConnection(t *testing.T) { onNetHTTP(t, testEmptyLinesHoldNoConnection) }

func testEmptyLinesHoldNoConnection(t *testing.T) {
	timeout, start := expiringTimeout(t), time.Now()
	conn := newWorld(t, func(c *Config) { c.ReadTimeout = timeout }).dialAndSend(t, "\r\n")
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

// TestAPipelinedRequestIsInTime: one that came while another was answered for longer than a head
// may take is answered, too.
func TestAPipelinedRequestIsInTime(t *testing.T) {
	t.Parallel()
	onNetHTTP(t, func(t *testing.T) {
		const readTime = 10 * time.Second
		w := newWorld(t, func(c *Config) { c.ReadTimeout = readTime })
		w.log.before = func([]*message.Message) { time.Sleep(2 * readTime) }
		c := w.dial(t, w.serve(t))
		if _, err := io.WriteString(c.Conn, post(hello)); err != nil {
			t.Fatal(err)
		}
		time.Sleep(readTime / 3) // so that it is read while the first is answered
		if got := c.ask(t, post(hello)); got != 202 {
			t.Errorf("the first is answered %d, want 202", got)
		}
		if got := c.ask(t, ""); got != 202 {
			t.Errorf("the second is answered %d, want 202", got)
		}
	})
}

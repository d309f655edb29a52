package outbound

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httptrace"
	"net/netip"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv/sim"
	"forebay/sink"
)

const testURL = "https://example.com/"

var deadAddr = netip.MustParseAddr("192.0.2.99") // never responds

// fixture is a Transport, and a network in which all addresses lead to one HTTPS server. The server
// takes as long to respond as the URL's query says, such as "?1s".
type fixture struct {
	sink.Network
	t         *testing.T
	server    *httptest.Server
	dialer    *Dialer
	transport *Transport
	usesHTTP2 bool
	resolve   func(host string) []netip.Addr
	handle    http.HandlerFunc // optional
	// proxyListener, if not nil, gets the connections to port 3128.
	proxyListener net.Listener
	failWrite     atomic.Bool // makes the next write fail

	mu      sync.Mutex
	sockets socketCounts
}

type socketCounts struct {
	dialed, open, peak int
	lastRequestTo      string // "address:port"
}

// newFixture calls configure, which may be nil, before it starts the server.
func newFixture(t *testing.T, configure func(*httptest.Server)) *fixture {
	f := &fixture{t: t, Network: sim.NetworkOf(t).Host("node"),
		resolve: func(string) []netip.Addr { return []netip.Addr{firstAddr} }}
	f.server = sim.NewUnstartedServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		delay, _ := time.ParseDuration(r.URL.RawQuery)
		select {
		case <-time.After(delay):
		case <-r.Context().Done():
		}
		if f.handle != nil {
			f.handle(w, r)
		}
		_, _ = fmt.Fprint(w, r.Proto, " resumed=", r.TLS.DidResume)
	}))
	f.server.TLS = &tls.Config{NextProtos: []string{"h2", "http/1.1"}}
	f.server.Config.ErrorLog = log.New(io.Discard, "", 0)
	if configure != nil {
		configure(f.server)
	}
	f.server.StartTLS()
	trustOnly(t, f.server.Certificate())
	f.dialer = &Dialer{Resolver: &Resolver{Network: f}}
	f.transport = f.dialer.NewTransport(nil)
	t.Cleanup(f.transport.Close)
	return f
}

func trustOnly(t *testing.T, certs ...*x509.Certificate) {
	pool := x509.NewCertPool()
	for _, cert := range certs {
		pool.AddCert(cert)
	}
	systemRootCAs = rootCACache{pool: pool, checkedAt: time.Now().AddDate(1, 0, 0)}
	t.Cleanup(func() { systemRootCAs = rootCACache{} })
}

func (f *fixture) LookupNetIP(_ context.Context, _, host string) ([]netip.Addr, error) {
	if addrs := f.resolve(host); addrs != nil {
		return addrs, nil
	}
	return nil, errors.New("the name server is down")
}

func (f *fixture) DialContext(ctx context.Context, _, address string) (net.Conn, error) {
	f.mu.Lock()
	f.sockets.dialed++
	f.sockets.open++
	f.sockets.peak = max(f.sockets.peak, f.sockets.open)
	f.mu.Unlock()
	conn := &fixtureConn{fixture: f, remote: netip.MustParseAddrPort(address)}
	if conn.remote.Addr() == deadAddr {
		<-ctx.Done()
		conn.uncount()
		return nil, ctx.Err()
	}
	listener := f.server.Listener
	if conn.remote.Port() == 3128 {
		listener = f.proxyListener
	}
	var err error
	conn.Conn, err = f.Network.DialContext(ctx, "tcp", listener.Addr().String())
	return conn, err
}

type fixtureConn struct {
	net.Conn
	fixture   *fixture
	remote    netip.AddrPort
	closeOnce sync.Once
}

func (c *fixtureConn) RemoteAddr() net.Addr { return net.TCPAddrFromAddrPort(c.remote) }

func (c *fixtureConn) Write(p []byte) (int, error) {
	if c.fixture.failWrite.Swap(false) {
		return 0, syscall.EPIPE
	}
	return c.Conn.Write(p)
}

func (c *fixtureConn) Close() error {
	c.closeOnce.Do(c.uncount)
	return c.Conn.Close()
}

func (c *fixtureConn) uncount() {
	c.fixture.mu.Lock()
	defer c.fixture.mu.Unlock()
	c.fixture.sockets.open--
}

func (f *fixture) counts() socketCounts {
	synctest.Wait()
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.sockets
}

func (f *fixture) wantSockets(dialed, open int) {
	f.t.Helper()
	if got := f.counts(); got.dialed != dialed || got.open != open {
		f.t.Errorf("got %d dials and %d open sockets, want %d and %d", got.dialed, got.open, dialed, open)
	}
}

// try posts a request and returns the body of the response.
func (f *fixture) try(account, url string, timeout time.Duration) (string, error) {
	ctx, cancel := context.WithTimeout(WithAccount(f.t.Context(), account), timeout)
	defer cancel()
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{GotConn: func(c httptrace.GotConnInfo) {
		f.mu.Lock()
		defer f.mu.Unlock()
		f.sockets.lastRequestTo = c.Conn.RemoteAddr().String()
	}})
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, url, strings.NewReader("body"))
	if err != nil {
		return "", err
	}
	roundTrip := f.transport.RoundTrip
	if f.usesHTTP2 {
		roundTrip = f.transport.RoundTripHTTP2
	}
	resp, err := roundTrip(req)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	return string(body), err
}

func (f *fixture) post(account, url string) string {
	f.t.Helper()
	body, err := f.try(account, url, 15*time.Second)
	if err != nil {
		f.t.Error(err)
	}
	return body
}

func (f *fixture) postConcurrently(n int, account, url string) {
	var wg sync.WaitGroup
	for range n {
		wg.Go(func() { f.post(account, url) })
	}
	wg.Wait()
}

// startProxy makes the dialer use a proxy that tunnels every connection to the server.
func (f *fixture) startProxy() {
	f.dialer.Proxy = &url.URL{Scheme: "http", Host: "proxy.example.org:3128"}
	f.proxyListener = sim.Listen(f.t)
	f.t.Cleanup(func() { f.proxyListener.Close() })
	go func() {
		for {
			client, err := f.proxyListener.Accept()
			if err != nil {
				return
			}
			server := sim.Dial(f.t, f.server.Listener.Addr().String())
			_, _ = http.ReadRequest(bufio.NewReader(client))
			_, _ = io.WriteString(client, "HTTP/1.1 200 OK\r\n\r\n")
			go func() { _, _ = io.Copy(client, server); client.Close() }()
			go func() { _, _ = io.Copy(server, client); server.Close() }()
		}
	}()
}

func runWithBothProtocols(t *testing.T, test func(t *testing.T, f *fixture)) {
	for name, usesHTTP2 := range map[string]bool{"HTTP1": false, "HTTP2": true} {
		t.Run(name, func(t *testing.T) {
			sim.Run(t, func(t *testing.T) {
				f := newFixture(t, nil)
				f.usesHTTP2 = usesHTTP2
				test(t, f)
			})
		})
	}
}

func TestConnectionIsKeptWhileItsAddressIsValid(t *testing.T) {
	for name, answer := range map[string]func(lookup int32) []netip.Addr{
		"constant": func(int32) []netip.Addr { return []netip.Addr{firstAddr} },
		"rotating": func(n int32) []netip.Addr { return [][]netip.Addr{{firstAddr}, {secondAddr}}[n%2] },
		"outage":   func(n int32) []netip.Addr { return [][]netip.Addr{{firstAddr}, nil}[min(n, 1)] },
	} {
		t.Run(name, func(t *testing.T) {
			runWithBothProtocols(t, func(t *testing.T, f *fixture) {
				var lookups atomic.Int32
				f.resolve = func(string) []netip.Addr { return answer(lookups.Add(1) - 1) }
				for range 8 * 20 {
					f.post("a", testURL+"?3s")
				}
				f.wantSockets(1, 1)
				for range 4 * 20 { // past the connection's lifetime
					f.post("a", testURL+"?3s")
				}
				f.wantSockets(2, 1)
			})
		})
	}
}

func TestDNSChangeIsFollowedWithinAMinute(t *testing.T) {
	for _, interval := range []time.Duration{time.Second, 30 * time.Second} {
		t.Run(interval.String(), func(t *testing.T) {
			runWithBothProtocols(t, func(t *testing.T, f *fixture) {
				f.post("a", testURL)
				f.resolve = func(string) []netip.Addr { return []netip.Addr{secondAddr} }
				for range time.Minute / interval {
					time.Sleep(interval)
					f.post("a", testURL)
				}
				if got := f.counts().lastRequestTo; got != secondAddr.String()+":443" {
					t.Errorf("the request went to %v, want %v", got, secondAddr)
				}
				f.wantSockets(2, 1)
			})
		})
	}
}

// If the proxy resolves the host, only a new tunnel can notice a change.
func TestTunnelsToHostNamesAreReplacedGraduallyWithinAMinute(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f := newFixture(t, nil)
		f.startProxy()
		f.resolve = func(host string) []netip.Addr {
			if host != "proxy.example.org." {
				t.Errorf("looked up %s", host)
			}
			return []netip.Addr{firstAddr}
		}
		const connections = 50
		dialed := connections
		for range 60 {
			f.postConcurrently(connections, "a", testURL+"?1s")
			before := dialed
			if dialed = f.counts().dialed; dialed-before > connections/2 {
				t.Errorf("%d connections were replaced at once", dialed-before)
			}
		}
		f.wantSockets(2*connections, connections)
	})
}

func TestTunnelToAddressFollowsHostAndProxy(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f := newFixture(t, nil)
		f.startProxy()
		f.dialer.CheckAddr = func(to netip.AddrPort, _ netip.Addr) error {
			if to.Addr().IsUnspecified() {
				return errors.New("forbidden")
			}
			return nil
		}
		var moved sync.Map
		f.resolve = func(host string) []netip.Addr {
			if _, hasMoved := moved.Load(host); hasMoved {
				return []netip.Addr{secondAddr}
			}
			return []netip.Addr{firstAddr}
		}
		for i, host := range []string{"none", "example.com.", "proxy.example.org."} {
			moved.Store(host, true)
			for range 60 {
				f.post("a", testURL+"?1s")
			}
			f.wantSockets(i+1, 1)
		}
	})
}

func TestRemovedCAInvalidatesConnectionsAndSessions(t *testing.T) {
	runWithBothProtocols(t, func(t *testing.T, f *fixture) {
		f.post("a", testURL)
		trustOnly(t)
		_, err := f.try("a", testURL, time.Second)
		if _, ok := errors.AsType[*tls.CertificateVerificationError](err); !ok {
			t.Errorf("got %v, want a certificate error", err)
		}
	})
}

func TestClosedTransportKeepsNoConnection(t *testing.T) {
	runWithBothProtocols(t, func(_ *testing.T, f *fixture) {
		var wg sync.WaitGroup
		wg.Go(func() { f.post("a", testURL+"?2s") })
		f.post("b", testURL+"?1s")
		f.transport.Close()
		f.wantSockets(2, 1)
		wg.Wait()
		f.wantSockets(2, 0)
	})
}

func TestTransportsShareNoConnectionOrSession(t *testing.T) {
	runWithBothProtocols(t, func(t *testing.T, f *fixture) {
		f.post("a", testURL)
		f.transport = f.dialer.NewTransport(f.transport.Pool)
		defer f.transport.Close()
		if got := f.post("a", testURL); isResumed(got) {
			t.Errorf("got %q, want a full handshake", got)
		}
		f.wantSockets(2, 2)
	})
}

func TestPOSTIsRepeatedOnlyIfNothingWasWritten(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f := newFixture(t, nil)
		var requests atomic.Int32
		f.handle = func(_ http.ResponseWriter, r *http.Request) {
			requests.Add(1)
			if r.URL.Path == "/abort" {
				panic(http.ErrAbortHandler)
			}
		}
		f.post("a", testURL)
		f.failWrite.Store(true)
		f.post("a", testURL)
		f.wantSockets(2, 1)
		if _, err := f.try("a", testURL+"abort", time.Second); err == nil || requests.Load() != 3 {
			t.Errorf("got error %v after %d requests, want an error after 3", err, requests.Load())
		}
	})
}

func TestDialEndsWithItsRequest(t *testing.T) {
	runWithBothProtocols(t, func(t *testing.T, f *fixture) {
		if _, err := f.try("a", "https://"+deadAddr.String(), time.Second); err == nil {
			t.Error("the request succeeded")
		}
		f.wantSockets(1, 0)
		if pool := f.transport.Pool; pool.count != 0 || len(pool.accounts) != 0 || len(pool.shared) != 0 {
			t.Errorf("the pool still counts the connection: %+v", pool)
		}
	})
}

func TestOversizedHandshakeIsRejected(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f := newFixture(t, nil)
		cert := &f.server.TLS.Certificates[0]
		for len(cert.Certificate)*len(cert.Certificate[0]) < MaxHandshakeBytes {
			cert.Certificate = append(cert.Certificate, cert.Certificate[0])
		}
		if _, err := f.try("a", testURL, time.Second); !errors.Is(err, errHandshakeTooLarge) {
			t.Errorf("got %v, want %v", err, errHandshakeTooLarge)
		}
	})
}

func TestOnlyLargeHandshakesWaitForOtherLargeOnes(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f := newFixture(t, nil)
		f.transport.DisableKeepAlives = true
		turns := &f.transport.Pool.handshakeTurns.large
		turns.SetSize(maxLargeHandshakes * unitsPerTurn)
		for i := range maxLargeHandshakes {
			turns.TryAcquire(fmt.Sprint(i), unitsPerTurn)
		}
		time.AfterFunc(time.Second, func() { turns.Release("0", unitsPerTurn) })
		start := time.Now()
		f.post("a", testURL)
		small := time.Since(start)
		f.server.TLS.Certificates[0].OCSPStaple = make([]byte, largeHandshakeBytes)
		f.post("a", "https://large.example.com")
		if large := time.Since(start); small != 0 || large != time.Second {
			t.Errorf("the small handshake took %v and the large one %v, want 0s and 1s", small, large)
		}
		if got := turns.TotalInUse() / unitsPerTurn; got != maxLargeHandshakes-1 {
			t.Errorf("%d turns are taken, want %d", got, maxLargeHandshakes-1)
		}
	})
}

// A load balancer has tied the first connection to a server that fails. The retries come too often
// for that connection to idle.
func TestConnectionThatGetsOnlyServerErrorsIsReplaced(t *testing.T) {
	for name, test := range map[string]struct {
		statuses  []int // the first connection's, in turn
		wantDials int
	}{
		"unavailable":       {[]int{503}, 2},
		"misdirected":       {[]int{421}, 2},
		"rejected messages": {[]int{400, 429}, 1},
		"some failures":     {[]int{503, 503, 200}, 1},
	} {
		for _, usesHTTP2 := range []bool{false, true} {
			t.Run(fmt.Sprint(name, ", HTTP/2: ", usesHTTP2), func(t *testing.T) {
				sim.Run(t, func(t *testing.T) {
					f := newFixture(t, nil)
					f.usesHTTP2 = usesHTTP2
					f.post("a", testURL)

					requests := 0
					f.handle = func(w http.ResponseWriter, _ *http.Request) {
						f.mu.Lock()
						defer f.mu.Unlock()
						if f.sockets.dialed == 1 {
							w.WriteHeader(test.statuses[requests%len(test.statuses)])
							requests++
						}
					}
					for range maxFailingDuration / time.Second {
						f.post("a", testURL)
						time.Sleep(time.Second)
					}
					f.wantSockets(1, 1)

					f.post("a", testURL)
					f.wantSockets(test.wantDials, 1)
				})
			})
		}
	}
}

//go:build system

package httpapi

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"forebay/appliance/test/testenv/proxytest"
	"forebay/wal/message"
)

// The tests in this file repeat this package's hostile requests behind each published proxy
// configuration. TestNoisyNeighborsBehindProxiesDoNotDelayOtherTenants does the same for load.

const (
	proxyAddress    = "127.0.0.1"
	attackerAddress = "127.0.0.2"
	honestAddress   = "127.0.0.3"
)

func trustProxy(c *Config) {
	c.TrustedProxies = []netip.Prefix{netip.MustParsePrefix(proxyAddress + "/32")}
}

// startProxy puts a proxy in front of the fixture, which stands for all nodes, and returns the
// proxy's address.
func (f *fixture) startProxy(t *testing.T, config proxytest.Config) string {
	t.Helper()
	url := "http://" + f.serve(t)
	return config.Start(t, proxytest.Node{URL: url, OpsURL: url}).Address()
}

// checkHonestClientIsServed submits enough messages on one connection to use each of the proxy's
// nodes, and its idle connections to them. Each must get its own response.
func (f *fixture) checkHonestClientIsServed(t *testing.T, addr string) {
	t.Helper()
	conn := f.dialFrom(t, honestAddress, addr)
	defer conn.Close()

	for i := range 6 {
		id := fmt.Sprint("honest-", i)
		fmt.Fprint(conn, rawPost(validMessage, "X-Request-Id: "+id+"\r\n"))
		resp, err := http.ReadResponse(conn.Reader, nil)
		if err != nil {
			t.Fatalf("the honest client got no response: %v", err)
		}
		body, _ := io.ReadAll(resp.Body)
		if resp.StatusCode != http.StatusAccepted || resp.Header.Get("X-Request-Id") != id {
			t.Fatalf("the request %s got %s %v %s", id, resp.Status, resp.Header, body)
		}
	}
}

// A proxy may reject or repair a request, so the statuses differ from the node's own. But the two
// must agree on where a request ends, because other clients reuse the connection between them.
func TestMalformedRequestsBehindProxiesHarmNoOtherClient(t *testing.T) {
	t.Parallel()
	proxytest.ForEach(t, func(t *testing.T, config proxytest.Config) {
		f := newFixture(t, trustProxy, func(c *Config) { c.ReadTimeout, c.AccessLogSampleRate = 5*time.Second, 1 })
		addr := f.startProxy(t, config)

		var attackers sync.WaitGroup
		defer attackers.Wait()
		for _, exchange := range malformedAndHostileRequests() {
			conn := f.dialFrom(t, attackerAddress, addr)
			for _, text := range exchange.rawWrites {
				fmt.Fprint(conn, text)
			}
			attackers.Go(func() {
				if _, err := conn.Peek(1); err != nil {
					t.Errorf("%s: got no response: %v", exchange.name, err)
				}
			})
			f.checkHonestClientIsServed(t, addr)
		}
		attackers.Wait()
		f.checkHonestClientIsServed(t, addr)

		// A request that the proxy took for part of another lacks X-Forwarded-For, so the node
		// attributes it to the proxy.
		hasSmuggledRequest := func() bool {
			return strings.Contains(f.logOutput.String(), `"client":"`+proxyAddress+`","method":"POST"`)
		}
		if hasSmuggledRequest() {
			t.Errorf("a request was smuggled past the proxy:\n%s", f.logOutput)
		}
		f.dialFrom(t, proxyAddress, f.serve(t)).send(t, rawPost(validMessage))
		eventually(t, "the control, which bypasses the proxy, counts as smuggled", hasSmuggledRequest)
	})
}

// A proxy that stored the request would not ask the node before the body had ended.
func TestProxiesStoreNoUploadOfStranger(t *testing.T) {
	t.Parallel()
	proxytest.ForEach(t, func(t *testing.T, config proxytest.Config) {
		f := newFixture(t)
		addr := f.startProxy(t, config)

		for _, framing := range []string{
			"Content-Length: 9000\r\n\r\n",
			"Content-Length: 1000000000000\r\n\r\n",
			"Transfer-Encoding: chunked\r\n\r\nffffff\r\n",
		} {
			for _, path := range []string{"/v1/messages", "/v1/messages/batch"} {
				request := "POST " + path + " HTTP/1.1\r\nHost: x\r\n" + framing + strings.Repeat(" ", 8000)
				if got := f.dialFrom(t, attackerAddress, addr).send(t, request); got != http.StatusUnauthorized {
					t.Fatalf("%s with %q: got %d, want 401", path, framing, got)
				}
			}
		}
		f.checkHonestClientIsServed(t, addr)
	})
}

// One account's requests fail in every way that a passive health check would count against a node.
func TestProxiesDoNotJudgeNodesByTenantRequests(t *testing.T) {
	t.Parallel()
	const wait = 5 * time.Second
	failingRequests := []struct {
		request string
		want    int
	}{
		// nginx before 1.23 sees only the first of the two headers.
		{rawPost(validMessage, "Prefer:\r\nPrefer: wait=5\r\n"), http.StatusAccepted},
		{strings.TrimSuffix(rawPost(validMessage), "}"), http.StatusRequestTimeout},
		{rawPost(validMessage, "Prefer: wait=1\r\nX-Fail: unavailable\r\n"), http.StatusServiceUnavailable},
		{rawPost(validMessage, "Prefer: wait=1\r\nX-Fail: close\r\n"), http.StatusBadGateway},
	}

	proxytest.ForEach(t, func(t *testing.T, config proxytest.Config) {
		f := newFixture(t, func(c *Config) { c.ReadTimeout = wait })
		f.messages.waitUntilStored = func(ctx context.Context, _ message.ID) (message.State, error) {
			<-ctx.Done()
			return message.State{}, ctx.Err()
		}
		f.middleware = failRequestsOnDemand
		addr := f.startProxy(t, config)

		var attackers sync.WaitGroup
		for _, test := range slices.Repeat(failingRequests, 20) {
			conn := f.dialFrom(t, attackerAddress, addr)
			attackers.Go(func() {
				fmt.Fprint(conn, test.request)
				resp, err := http.ReadResponse(conn.Reader, nil)
				if err != nil || resp.StatusCode != test.want {
					t.Errorf("%q: got %v, %v; want %d", test.request, resp, err, test.want)
				}
			})
		}
		attackers.Wait()

		f.checkHonestClientIsServed(t, addr)
	})
}

// failRequestsOnDemand lets a request's X-Fail header choose what a node does under pressure: respond
// with 503, or close the connection without a response.
func failRequestsOnDemand(h http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch r.Header.Get("X-Fail") {
		case "unavailable":
			w.WriteHeader(http.StatusServiceUnavailable)
		case "close":
			panic(http.ErrAbortHandler)
		default:
			h.ServeHTTP(w, r)
		}
	})
}

// HAProxy's limits for an address.
const (
	maxOpenConns = 500
	maxNewConns  = 2500
)

// forEachHAProxy is like proxytest.ForEach, without nginx. The period of the limit on new
// connections is an hour, so that results do not depend on the machine's speed.
func forEachHAProxy(t *testing.T, test func(*testing.T, proxytest.Config)) {
	for _, config := range proxytest.Published(t) {
		if config.Program == "haproxy" {
			t.Run(config.Name, func(t *testing.T) {
				test(t, config.Replace(t, "conn_rate(10s)", "conn_rate(1h)"))
			})
		}
	}
}

// countServedConns opens n connections from an address, one after the other, and returns how many
// of them got a response. With keepOpen, they stay open until the test ends.
func countServedConns(t *testing.T, from, addr string, n int, keepOpen bool) (served int) {
	t.Helper()
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(from)}}
	for range n {
		conn, err := dialer.Dial("tcp", addr)
		if errors.Is(err, syscall.ECONNRESET) {
			continue // HAProxy's reset has overtaken the end of the handshake
		}
		if err != nil {
			t.Fatal(err)
		}

		_ = conn.SetDeadline(time.Now().Add(hangTimeout))
		if (keepAliveConn{conn, bufio.NewReader(conn)}).send(t, rawHealthzRequest("")) == http.StatusOK {
			served++
		}

		if keepOpen {
			t.Cleanup(func() { conn.Close() })
		} else {
			conn.Close()
		}
	}
	return served
}

func TestHAProxyLimitsOpenConnectionsOfPublicAddress(t *testing.T) {
	t.Parallel()
	forEachHAProxy(t, func(t *testing.T, config proxytest.Config) {
		clients := []struct {
			address string
			want    int
		}{
			{"203.0.113.1", maxOpenConns},
			{"203.0.113.2", maxOpenConns},
			{"::ffff:203.0.113.1", 0}, // the first client, on a listener for both IPv4 and IPv6
			{"2001:db8:0:1::1", maxOpenConns},
			{"2001:db8:0:1:ffff::2", 0}, // the same /64 network
			{"2001:db8:0:2::1", maxOpenConns},
		}
		loopback := func(i int) string { return fmt.Sprint("127.0.1.", i+1) }
		for i, client := range clients {
			config = config.WithClientAddress(t, loopback(i), client.address)
		}
		addr := newFixture(t).startProxy(t, config)

		for i, client := range clients {
			if got := countServedConns(t, loopback(i), addr, maxOpenConns+10, true); got != client.want {
				t.Errorf("%s: %d connections were served, want %d", client.address, got, client.want)
			}
		}
	})
}

// With TLS, each new connection would cost HAProxy a handshake.
func TestHAProxyLimitsNewConnectionsOfPublicAddress(t *testing.T) {
	t.Parallel()
	forEachHAProxy(t, func(t *testing.T, config proxytest.Config) {
		config = config.WithClientAddress(t, attackerAddress, "2001:db8:0:1::1")
		config = config.WithClientAddress(t, honestAddress, "2001:db8:0:2::1")
		f := newFixture(t)
		addr := f.startProxy(t, config)

		if got := countServedConns(t, attackerAddress, addr, maxNewConns+10, false); got != maxNewConns {
			t.Errorf("%d connections were served, want %d", got, maxNewConns)
		}
		f.checkHonestClientIsServed(t, addr)
	})
}

// If rejected connections counted toward the rate, a provider that stays above the limit would lose
// all of its reports, instead of only the excess.
func TestHAProxyKeepsServingAddressThatStaysAboveRate(t *testing.T) {
	t.Parallel()
	forEachHAProxy(t, func(t *testing.T, config proxytest.Config) {
		const limit = 5
		config = config.Replace(t, "conn_rate(1h)", "conn_rate(1s)")
		config = config.Replace(t, fmt.Sprint(" ", maxNewConns, " }"), fmt.Sprint(" ", limit, " }"))
		addr := newFixture(t).startProxy(t, config.WithClientAddress(t, honestAddress, "203.0.113.1"))
		isServed := func() bool { return countServedConns(t, honestAddress, addr, 1, false) == 1 }

		eventually(t, "the address is rejected", func() bool { return !isServed() })
		eventually(t, "the address is served again", isServed)
	})
}

func TestHAProxyDoesNotLimitPrivateAddresses(t *testing.T) {
	t.Parallel()
	forEachHAProxy(t, func(t *testing.T, config proxytest.Config) {
		for _, address := range []string{"127.0.0.2", "10.255.0.1", "172.31.0.1", "192.168.255.1", "::1", "fd00::1"} {
			t.Run(address, func(t *testing.T) {
				// With a lower rate, the same connections exceed both limits.
				config := config.Replace(t, fmt.Sprint(" ", maxNewConns, " }"), fmt.Sprint(" ", maxOpenConns, " }"))
				addr := newFixture(t).startProxy(t, config.WithClientAddress(t, honestAddress, address))

				const want = maxOpenConns + 10
				if got := countServedConns(t, honestAddress, addr, want, true); got != want {
					t.Errorf("%d connections were served, want %d", got, want)
				}
			})
		}
	})
}

func TestClientsCannotForgeTheirAddressBehindProxies(t *testing.T) {
	t.Parallel()
	proxytest.ForEach(t, func(t *testing.T, config proxytest.Config) {
		f := newFixture(t, trustProxy, func(c *Config) {
			if config.Name == "Compose" { // its nodes trust whole networks, and so some clients
				c.TrustedProxies = []netip.Prefix{netip.MustParsePrefix("127.0.0.0/8")}
			}
		})
		f.middleware = func(http.Handler) http.Handler {
			return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				fmt.Fprint(w, f.cfg.Limits.clientIPString(r))
			})
		}
		addr := f.startProxy(t, config)

		for _, forged := range []string{
			"",
			"X-Forwarded-For: 192.0.2.1\r\n",
			"X-Forwarded-For: 192.0.2.1\r\nX-Forwarded-For: 192.0.2.2, 127.0.0.1\r\n",
			"X-Forwarded-For: unknown\r\n",
			"Forwarded: for=192.0.2.1\r\n",
			"Connection: X-Forwarded-For\r\nForwarded: for=192.0.2.1\r\n",
		} {
			conn := f.dialFrom(t, attackerAddress, addr)
			fmt.Fprint(conn, "GET /v1/limits HTTP/1.1\r\nHost: x\r\n"+forged+"\r\n")
			resp, err := http.ReadResponse(conn.Reader, nil)
			if err != nil {
				t.Fatal(err)
			}
			if got, _ := io.ReadAll(resp.Body); string(got) != attackerAddress {
				t.Errorf("with %q, the node sees the client %s, want %s", forged, got, attackerAddress)
			}
		}
	})
}

// The first upload sends its whole batch before it reads. The second pauses until the response has
// begun. The node reads more slowly than the client writes, so the proxy has to wait for it.
func TestProxiesPassLargeBatches(t *testing.T) {
	t.Parallel()
	const lines = 4000
	line := `{"channel":"archive","body":"` + strings.Repeat("x", 7000) + `"}` + "\n"
	headers := strings.NewReplacer("/v1/messages", "/v1/messages/batch", mediaTypeJSON, mediaTypeNDJSON,
		"Content-Length: 0", fmt.Sprint("Content-Length: ", lines*len(line))).Replace(rawPost(""))

	proxytest.ForEach(t, func(t *testing.T, config proxytest.Config) {
		for _, pauses := range []bool{false, true} {
			f := newFixture(t)
			f.wal.beforeAppend = func([]*message.Message) { time.Sleep(2 * time.Millisecond) }
			f.intake.batchSilenceThreshold = time.Hour
			if pauses {
				f.intake.batchSilenceThreshold = time.Millisecond
			}
			expectStall := pauses && config.Has(proxytest.StallsPausedUploads)
			if expectStall {
				f.intake.batchIOTimeout = 3 * time.Second
			}
			conn := f.dialKeepAlive(t, f.startProxy(t, config))

			fmt.Fprint(conn, headers+line)
			if pauses {
				_, _ = conn.Peek(1)
			}
			var upload sync.WaitGroup
			upload.Go(func() { fmt.Fprint(conn, strings.Repeat(line, lines-1)) })
			if !pauses {
				upload.Wait()
			}

			resp, err := http.ReadResponse(conn.Reader, nil)
			if err != nil {
				t.Fatal(err)
			}
			results, _ := io.ReadAll(resp.Body)
			conn.Close()
			upload.Wait()

			accepted := strings.Count(string(results), `"accepted"`)
			if stalled := accepted < lines; stalled != expectStall {
				t.Errorf(
					"pauses %v: %d of %d lines were accepted, want a stall: %v",
					pauses,
					accepted,
					lines,
					expectStall,
				)
			}
		}
	})
}

package outbound

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"forebay/appliance/test/testenv/sim"
	"forebay/sink"
	"forebay/sink/retry"
)

// TestDialerFallsBackToNextAddress checks that a host whose first IP address is dead is reached at
// its second address after happyEyeballsDelay.
func TestDialerFallsBackToNextAddress(t *testing.T) {
	for name, dialDead := range map[string]func(context.Context) error{
		"refused":      func(context.Context) error { return syscall.ECONNREFUSED },
		"unresponsive": func(ctx context.Context) error { return retry.Sleep(ctx, time.Hour) },
	} {
		t.Run(name, func(t *testing.T) {
			sim.Run(t, func(t *testing.T) {
				l := sim.Listen(t)
				defer l.Close()
				_, port, _ := net.SplitHostPort(l.Addr().String())
				network := deadAddressNetwork{sim.NetworkOf(t).Host("node"), "127.0.0.9:" + port, dialDead}
				d := Dialer{Resolver: &Resolver{Network: stubResolver{network,
					func(context.Context, string, string) ([]netip.Addr, error) {
						return []netip.Addr{netip.MustParseAddr("127.0.0.9"), netip.MustParseAddr("127.0.0.1")}, nil
					}}}}
				start := time.Now()
				conn, err := d.DialContext(t.Context(), "tcp", "example.org:"+port)
				if err != nil {
					t.Fatal(err)
				}
				conn.Close()
				if elapsed := time.Since(start); elapsed != happyEyeballsDelay {
					t.Errorf("connected after %v, want %v", elapsed, happyEyeballsDelay)
				}
			})
		})
	}
}

// A host with many addresses that never respond must not multiply the sockets of its dials. A host
// whose first address is dead must be reachable meanwhile.
func TestParallelDialsUseBoundedSockets(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f := newFixture(t, nil)
		const dials = 200
		f.resolve = func(host string) (addrs []netip.Addr) {
			if host == "bystander.example.com." {
				return []netip.Addr{deadAddr, firstAddr}
			}
			return slices.Repeat([]netip.Addr{deadAddr}, 50)
		}
		var wg sync.WaitGroup
		for range dials {
			wg.Go(func() { _, _ = f.dialer.DialContext(t.Context(), "tcp", "hostile.example.com:443") })
		}
		wg.Wait()
		if got, want := f.counts().peak, dials+maxExtraSockets; got != want {
			t.Errorf("got %d sockets at once, want %d", got, want)
		}
		if got := f.dialer.Resolver.extraSockets.Swap(maxExtraSockets); got != 0 {
			t.Errorf("%d extra sockets are still counted", got)
		}
		start := time.Now()
		conn, err := f.dialer.DialContext(t.Context(), "tcp", "bystander.example.com:443")
		if err != nil {
			t.Fatal(err)
		}
		conn.Close()
		if elapsed, want := time.Since(start), sequentialDialTimeout+happyEyeballsDelay; elapsed != want {
			t.Errorf("without extra sockets: connected after %v, want %v", elapsed, want)
		}
	})
}

// deadAddressNetwork is a Network in which connections to one address fail.
type deadAddressNetwork struct {
	sink.Network
	address string
	dial    func(context.Context) error
}

func (n deadAddressNetwork) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	if address == n.address {
		return nil, n.dial(ctx)
	}
	return n.Network.DialContext(ctx, network, address)
}

// TestProxyReceivesOnlyAllowedAddresses checks that the CONNECT request names the IP address that
// the dialer has validated. If the address filter allows every IP address (0.0.0.0/0), the request
// contains the host name instead. A forbidden address is never sent to the proxy.
func TestProxyReceivesOnlyAllowedAddresses(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		l := sim.Listen(t)
		defer l.Close()
		proxyRequests := make(chan string, 1)
		go func() {
			for {
				conn, err := l.Accept()
				if err != nil {
					return
				}
				if req, err := http.ReadRequest(bufio.NewReader(conn)); err == nil {
					proxyRequests <- req.Method + " " + req.Host + " " + req.Header.Get("Proxy-Authorization")
					_, _ = io.WriteString(conn, "HTTP/1.1 200 OK\r\n\r\n")
				}
				conn.Close()
			}
		}()
		resolver := &Resolver{Network: stubResolver{sim.NetworkOf(t).Host("node"),
			func(context.Context, string, string) ([]netip.Addr, error) {
				return []netip.Addr{firstAddr}, nil
			}}}
		proxy := &url.URL{Scheme: "http", Host: l.Addr().String(), User: url.UserPassword("a", "b")}
		errForbidden := errors.New("forbidden")
		for _, test := range []struct {
			allowed string
			want    string
		}{{"192.0.2.0/24", "CONNECT 192.0.2.1:443 Basic YTpi"}, {"0.0.0.0/0", "CONNECT example.org:443 Basic YTpi"},
			{"10.0.0.0/8", ""}} {
			d := Dialer{Resolver: resolver, Proxy: proxy, CheckAddr: func(a netip.AddrPort, _ netip.Addr) error {
				if !netip.MustParsePrefix(test.allowed).Contains(a.Addr()) {
					return errForbidden
				}
				return nil
			}}
			conn, err := d.DialContext(t.Context(), "tcp", "example.org:443")
			if test.want == "" {
				if !errors.Is(err, errForbidden) || len(proxyRequests) > 0 {
					t.Errorf("forbidden address: got error %v, want the filter's error and no request to the proxy",
						err)
				}
				continue
			}
			if err != nil {
				t.Fatal(err)
			}
			conn.Close()
			if got := <-proxyRequests; got != test.want {
				t.Errorf("proxy received %q, want %q", got, test.want)
			}
		}
	})
}

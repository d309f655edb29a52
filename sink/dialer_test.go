package sink

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/testenv/sim"
	"forebay/sink/retry"
)

// TestDialer: a host with a dead address is reached by another.
func TestDialer(t *testing.T) {
	for name, dialDead := range map[string]func(context.Context) error{
		"refused": func(context.Context) error { return syscall.ECONNREFUSED },
		"silent":  func(ctx context.Context) error { return retry.Wait(ctx, time.Hour) },
	} {
		t.Run(name, func(t *testing.T) {
			sim.Run(t, func(t *testing.T) {
				l := sim.Listen(t)
				defer l.Close()
				_, port, _ := net.SplitHostPort(l.Addr().String())
				network := deadAddress{sim.NetworkOf(t).Host("node"), "127.0.0.9:" + port, dialDead}
				d := Dialer{Resolver: &Resolver{Network: stubResolver{network, func(context.Context, string, string) ([]netip.Addr, error) {
					return []netip.Addr{netip.MustParseAddr("127.0.0.9"), netip.MustParseAddr("127.0.0.1")}, nil
				}}}}
				began := time.Now()
				conn, err := d.DialContext(t.Context(), "tcp", "example.org:"+port)
				if err != nil {
					t.Fatal(err)
				}
				conn.Close()
				if elapsed := time.Since(began); elapsed != happyEyeballsDelay {
					t.Errorf("connected after %v, want %v", elapsed, happyEyeballsDelay)
				}
			})
		})
	}
}

// deadAddress is a network in which connections to one address fail.
type deadAddress struct {
	Network
	address string
	dial    func(context.Context) error
}

func (n deadAddress) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	if address == n.address {
		return nil, n.dial(ctx)
	}
	return n.Network.DialContext(ctx, network, address)
}

// TestProxy: the proxy gets the address that was checked, or the name if all may be connected to. What
// is forbidden doesn't reach it.
func TestProxy(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		l := sim.Listen(t)
		defer l.Close()
		asked := make(chan string, 1)
		go func() {
			for {
				conn, err := l.Accept()
				if err != nil {
					return
				}
				if req, err := http.ReadRequest(bufio.NewReader(conn)); err == nil {
					asked <- req.Method + " " + req.Host + " " + req.Header.Get("Proxy-Authorization")
					_, _ = io.WriteString(conn, "HTTP/1.1 200 OK\r\n\r\n")
				}
				conn.Close()
			}
		}()
		names := &Resolver{Network: stubResolver{sim.NetworkOf(t).Host("node"), func(context.Context, string, string) ([]netip.Addr, error) {
			return []netip.Addr{here}, nil
		}}}
		proxy := &url.URL{Scheme: "http", Host: l.Addr().String(), User: url.UserPassword("a", "b")}
		forbidden := errors.New("forbidden")
		for _, test := range []struct {
			allowed string
			want    string
		}{{"192.0.2.0/24", "CONNECT 192.0.2.1:443 Basic YTpi"}, {"0.0.0.0/0", "CONNECT example.org:443 Basic YTpi"}, {"10.0.0.0/8", ""}} {
			d := Dialer{Resolver: names, Proxy: proxy, CheckAddr: func(a netip.AddrPort, _ netip.Addr) error {
				if !netip.MustParsePrefix(test.allowed).Contains(a.Addr()) {
					return forbidden
				}
				return nil
			}}
			conn, err := d.DialContext(t.Context(), "tcp", "example.org:443")
			if test.want == "" {
				if !errors.Is(err, forbidden) || len(asked) > 0 {
					t.Errorf("a forbidden address: error %v", err)
				}
				continue
			}
			if err != nil {
				t.Fatal(err)
			}
			conn.Close()
			if got := <-asked; got != test.want {
				t.Errorf("the proxy was asked to %q, want %q", got, test.want)
			}
		}
	})
}

// TestTransport: calls that follow one another quickly share a connection, but not for ever.
func TestTransport(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dialed := 0
		way := &RotatingTransport{New: func() *http.Transport {
			return &http.Transport{DialContext: func(context.Context, string, string) (net.Conn, error) {
				dialed++
				ours, theirs := net.Pipe()
				go func() {
					defer theirs.Close()
					for in := bufio.NewReader(theirs); ; {
						if _, err := http.ReadRequest(in); err != nil {
							return
						}
						_, _ = io.WriteString(theirs, "HTTP/1.1 204 No Content\r\n\r\n")
					}
				}()
				return ours, nil
			}}
		}}
		defer way.CloseIdleConnections()
		client := http.Client{Transport: way}
		for range 120 {
			resp, err := client.Get("http://example.org/")
			if err != nil {
				t.Fatal(err)
			}
			resp.Body.Close()
			time.Sleep(time.Second)
		}
		if dialed < 3 || dialed > 5 {
			t.Errorf("%d connections in two minutes, want 4", dialed)
		}
	})
}

package sink

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

var here, there = netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("192.0.2.2")

// TestNames: a lookup that takes longer than a call is there for the next one; a host that has moved
// is noticed within a minute; and without a new answer the old one counts.
func TestNames(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		addr, fault, asked := here, error(nil), 0
		n := namesResolvedBy(func(context.Context, string, string) ([]netip.Addr, error) {
			asked++
			list, err := []netip.Addr{addr}, fault
			time.Sleep(5 * time.Second) // the first name server is down
			if err != nil {
				list = nil
			}
			return list, err
		})
		lookup := func() netip.Addr {
			ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
			defer cancel()
			list, err := n.Lookup(ctx, "example.org")
			if err != nil {
				return netip.Addr{}
			}
			return list[0]
		}
		if got := lookup(); got.IsValid() {
			t.Errorf("got %v before there was an answer", got)
		}
		time.Sleep(3 * time.Second)
		for range 10 {
			if got := lookup(); got != here || asked != 1 {
				t.Errorf("got %v after %d lookups, want %v after one", got, asked, here)
			}
		}
		synctest.Wait() // here and below: no lookup reads what is changed
		addr = there
		for began := time.Now(); lookup() != there; time.Sleep(time.Second) {
			if time.Since(began) > 50*time.Second {
				t.Fatal("the new address is not noticed")
			}
		}
		synctest.Wait()
		fault = &net.DNSError{Err: "server misbehaving", IsTemporary: true}
		time.Sleep(time.Hour)
		if got := lookup(); got != there {
			t.Errorf("got %v while no name server answers, want the last answer", got)
		}
		synctest.Wait()
		fault = &net.DNSError{Err: "no such host", IsNotFound: true}
		time.Sleep(time.Hour)
		lookup()
		time.Sleep(10 * time.Second)
		if got := lookup(); got.IsValid() {
			t.Errorf("got %v for a host that is no more", got)
		}
		time.Sleep(time.Minute) // until the last lookup has ended
	})
}

// TestSearchDomains: the machine's own domains complete only names that can't be public. The resolver here tries them first, as in
// Kubernetes, and its domain has a wildcard.
func TestSearchDomains(t *testing.T) {
	n := namesResolvedBy(func(_ context.Context, _, host string) ([]netip.Addr, error) {
		switch {
		case !strings.HasSuffix(host, "."):
			return []netip.Addr{there}, nil
		case host == "hooks.acme.example.":
			return []netip.Addr{here}, nil
		}
		return nil, &net.DNSError{Err: "no such host", Name: host, IsNotFound: true}
	})
	for host, want := range map[string]netip.Addr{"hooks.acme.example": here, "hooks.acme.com": {}, "acme.github.io": {},
		"relay": there, "relay.mail": there, "orders.shop.svc": there, "localhost": there} {
		list, err := n.Lookup(t.Context(), host)
		if got := append(list, netip.Addr{})[0]; got != want || (err == nil) != want.IsValid() {
			t.Errorf("%s: got %v, %v, want %v", host, got, err, want)
		}
	}
}

// TestTranslated: the address that is checked is the one that a translated address leads to, also by a
// prefix that only this network has.
func TestTranslated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ours := netip.MustParseAddr("2001:db8:64::c000:aa")
		n := namesResolvedBy(func(_ context.Context, _, host string) ([]netip.Addr, error) {
			if host == "ipv4only.arpa." {
				return []netip.Addr{ours}, nil
			}
			return nil, errors.New("asked for " + host)
		})
		for _, test := range [][2]string{
			{"[64:ff9b::5db8:d822]:443", "93.184.216.34:443"}, {"[64:ff9b:1::a00:1]:443", "10.0.0.1:443"}, {"[2001:db8:64::a00:1]:443", "10.0.0.1:443"},
			{"[2001:db8:65::a00:1]:443", "[2001:db8:65::a00:1]:443"}, {"93.184.216.34:443", "93.184.216.34:443"},
		} {
			var checked netip.AddrPort
			var written netip.Addr
			d := Dialer{Resolver: n, CheckAddr: func(a netip.AddrPort, dialed netip.Addr) error {
				checked, written = a, dialed
				return nil
			}}
			if _, err := d.resolveAllowed(t.Context(), test[0]); err != nil || checked.String() != test[1] || netip.AddrPortFrom(written, 443).String() != test[0] {
				t.Errorf("%s: checked %s, error %v, want %s", test[0], checked, err, test[1])
			}
		}
		for _, test := range []struct {
			addr string
			bits int
		}{{"2001:db8:c000:221::", 32}, {"2001:db8:1c0:2:21::", 40}, {"2001:db8:122:c000:2:2100::", 48}, {"2001:db8:122:3c0:0:221::", 56},
			{"2001:db8:122:344:c0:2:2100::", 64}, {"2001:db8:122:344::192.0.2.33", 96}} { // RFC 6052 §2.4
			if got := embeddedIPv4(netip.MustParseAddr(test.addr), test.bits); got != netip.MustParseAddr("192.0.2.33") {
				t.Errorf("%s: got %s", test.addr, got)
			}
		}
	})
}

// namesResolvedBy returns Names on the real network, but with another resolver.
func namesResolvedBy(lookup lookupFunc) *Resolver {
	return &Resolver{Network: stubResolver{new(Resolver).network(), lookup}}
}

type lookupFunc func(ctx context.Context, network, host string) ([]netip.Addr, error)

type stubResolver struct {
	Network
	lookup lookupFunc
}

func (r stubResolver) LookupNetIP(ctx context.Context, network, host string) ([]netip.Addr, error) {
	return r.lookup(ctx, network, host)
}

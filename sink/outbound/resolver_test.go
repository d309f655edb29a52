package outbound

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/dns/dnsmessage"

	"forebay/sink"
)

var firstAddr, secondAddr = netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("192.0.2.2")

// TestResolverCachesRefreshesAndServesStale checks three things:
//   - If a DNS lookup finishes after its caller has given up, the result is cached for the next
//     caller.
//   - When a host's address changes, the resolver returns the new address within a minute.
//   - While the name servers fail, the resolver keeps returning the last address that it got.
func TestResolverCachesRefreshesAndServesStale(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		addr, lookupErr, lookupCount := firstAddr, error(nil), 0
		resolver := newStubbedResolver(func(context.Context, string, string) ([]netip.Addr, error) {
			lookupCount++
			addrs, err := []netip.Addr{addr}, lookupErr
			time.Sleep(5 * time.Second) // simulate a slow lookup, as when the first name server is down
			if err != nil {
				addrs = nil
			}
			return addrs, err
		})
		lookup := func() netip.Addr {
			ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
			defer cancel()
			addrs, err := resolver.Lookup(ctx, "example.org")
			if err != nil {
				return netip.Addr{}
			}
			return addrs[0]
		}
		if got := lookup(); got.IsValid() {
			t.Errorf("got %v before the first lookup finished, want an error", got)
		}
		time.Sleep(3 * time.Second)
		for range 10 {
			if got := lookup(); got != firstAddr || lookupCount != 1 {
				t.Errorf("got %v after %d lookups, want %v after one", got, lookupCount, firstAddr)
			}
		}
		synctest.Wait() // wait until the background lookup is blocked, so that changing addr does not race with it
		addr = secondAddr
		for start := time.Now(); lookup() != secondAddr; time.Sleep(time.Second) {
			if time.Since(start) > 50*time.Second {
				t.Fatal("the new address was not picked up within 50 s")
			}
		}
		synctest.Wait()
		lookupErr = &net.DNSError{Err: "server misbehaving", IsTemporary: true}
		time.Sleep(time.Hour)
		if got := lookup(); got != secondAddr {
			t.Errorf("got %v while the name servers fail, want the stale address", got)
		}
		synctest.Wait()
		lookupErr = &net.DNSError{Err: "no such host", IsNotFound: true}
		time.Sleep(time.Hour)
		lookup()
		time.Sleep(10 * time.Second)
		if got := lookup(); got.IsValid() {
			t.Errorf("got %v for a host that no longer exists, want an error", got)
		}
		time.Sleep(time.Minute) // let the last background lookup finish
	})
}

// TestSearchDomainsApplyOnlyToPrivateNames checks that DNS search domains are used only for host
// names that cannot exist in the public DNS. Like a resolver in Kubernetes, the stub resolver tries
// search domains first. The stub's search domain has a wildcard record.
func TestSearchDomainsApplyOnlyToPrivateNames(t *testing.T) {
	resolver := newStubbedResolver(func(_ context.Context, _, host string) ([]netip.Addr, error) {
		switch {
		case !strings.HasSuffix(host, "."):
			return []netip.Addr{secondAddr}, nil
		case host == "hooks.acme.example.":
			return []netip.Addr{firstAddr}, nil
		}
		return nil, &net.DNSError{Err: "no such host", Name: host, IsNotFound: true}
	})
	for host, want := range map[string]netip.Addr{"hooks.acme.example": firstAddr, "hooks.acme.com": {},
		"acme.github.io": {},
		"relay":          secondAddr, "relay.mail": secondAddr, "orders.shop.svc": secondAddr,
		"localhost": secondAddr} {
		addrs, err := resolver.Lookup(t.Context(), host)
		if got := append(addrs, netip.Addr{})[0]; got != want || (err == nil) != want.IsValid() {
			t.Errorf("%s: got %v, %v, want %v", host, got, err, want)
		}
	}
}

// TestDialerChecksIPv4AddressBehindNAT64 checks that CheckAddr receives the IPv4 address embedded
// in a NAT64 address, for both well-known and network-specific prefixes.
func TestDialerChecksIPv4AddressBehindNAT64(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		localNAT64Addr := netip.MustParseAddr("2001:db8:64::c000:aa")
		resolver := newStubbedResolver(func(_ context.Context, _, host string) ([]netip.Addr, error) {
			if host == "ipv4only.arpa." {
				return []netip.Addr{localNAT64Addr}, nil
			}
			return nil, errors.New("unexpected lookup of " + host)
		})
		for _, test := range [][2]string{
			{"[64:ff9b::5db8:d822]:443", "93.184.216.34:443"}, {"[64:ff9b:1::a00:1]:443", "10.0.0.1:443"},
			{"[2001:db8:64::a00:1]:443", "10.0.0.1:443"},
			{"[2001:db8:65::a00:1]:443", "[2001:db8:65::a00:1]:443"}, {"93.184.216.34:443", "93.184.216.34:443"},
		} {
			var checkedAddr netip.AddrPort
			var dialedAddr netip.Addr
			d := Dialer{Resolver: resolver, CheckAddr: func(a netip.AddrPort, dialTarget netip.Addr) error {
				checkedAddr, dialedAddr = a, dialTarget
				return nil
			}}
			if _, err := d.resolveAllowedAddrs(t.Context(), test[0]); err != nil || checkedAddr.String() != test[1] ||
				netip.AddrPortFrom(dialedAddr, 443).String() != test[0] {
				t.Errorf("%s: checked %s, error %v, want %s", test[0], checkedAddr, err, test[1])
			}
		}
		for _, test := range []struct {
			addr       string
			prefixBits int
		}{{"2001:db8:c000:221::", 32}, {"2001:db8:1c0:2:21::", 40}, {"2001:db8:122:c000:2:2100::", 48},
			{"2001:db8:122:3c0:0:221::", 56},
			// The examples are from RFC 6052 §2.4.
			{"2001:db8:122:344:c0:2:2100::", 64}, {"2001:db8:122:344::192.0.2.33", 96}} {
			if got := embeddedIPv4(netip.MustParseAddr(test.addr),
				test.prefixBits); got != netip.MustParseAddr("192.0.2.33") {
				t.Errorf("%s: got %s", test.addr, got)
			}
		}
	})
}

// newStubbedResolver returns a Resolver that makes real network connections, but resolves host
// names with the function lookup.
func newStubbedResolver(lookup lookupFunc) *Resolver {
	return &Resolver{Network: stubResolver{new(Resolver).network(), lookup}}
}

type lookupFunc func(ctx context.Context, network, host string) ([]netip.Addr, error)

type stubResolver struct {
	sink.Network
	lookup lookupFunc
}

func (r stubResolver) LookupNetIP(ctx context.Context, network, host string) ([]netip.Addr, error) {
	return r.lookup(ctx, network, host)
}

func TestManyHostsDoNotEvictBystandersAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var lookupErr error
		resolver := newStubbedResolver(func(context.Context, string, string) ([]netip.Addr, error) {
			if lookupErr != nil {
				return nil, lookupErr
			}
			return []netip.Addr{firstAddr}, nil
		})
		lookup := func(account, host string) {
			if _, err := resolver.Lookup(WithAccount(t.Context(), account), host); err != nil {
				t.Fatalf("%s: %v", host, err)
			}
		}
		lookup("bystander", "example.org")
		for i := range maxCachedHosts + 10 {
			lookup("hostile", fmt.Sprintf("host%d.example.org", i))
		}
		lookupErr = errors.New("the name server is down")
		lookup("bystander", "example.org")
		if len(resolver.cache) != maxCachedHosts {
			t.Errorf("got %d entries, want %d", len(resolver.cache), maxCachedHosts)
		}
	})
}

// The test uses Go's own resolver, with a name server at the other end of a stream.
func TestLargeAnswersAreShortenedAndHugeOnesRejected(t *testing.T) {
	defer func(r *net.Resolver) { net.DefaultResolver = r }(net.DefaultResolver)
	for count, wantErr := range map[int]string{250: "", 4000: "the name server's answer exceeds 8 KiB"} {
		net.DefaultResolver = &net.Resolver{PreferGo: true,
			Dial: func(context.Context, string, string) (net.Conn, error) {
				client, server := net.Pipe()
				go answerWithAddrs(server, count)
				return client, nil
			}}
		addrs, err := new(Resolver).Lookup(t.Context(), "example.org")
		if wantErr != "" {
			if err == nil || !strings.Contains(err.Error(), wantErr) {
				t.Errorf("%d addresses: got %v, want %q", count, err, wantErr)
			}
		} else if len(addrs) != 2*maxAddrsPerFamily {
			t.Errorf("%d addresses: got %d and error %v, want %d", count, len(addrs), err, 2*maxAddrsPerFamily)
		}
	}
}

// answerWithAddrs answers one query with count addresses, or with as many as fit (RFC 1035 §4.2.2).
func answerWithAddrs(conn net.Conn, count int) {
	defer conn.Close()
	query := make([]byte, 1024)
	n, _ := conn.Read(query)
	var m dnsmessage.Message
	if m.Unpack(query[2:max(n, 2)]) != nil {
		return
	}
	m.Response, m.RecursionAvailable, m.Additionals = true, true, nil
	for i := range min(count, 2000) {
		var body dnsmessage.ResourceBody = &dnsmessage.AResource{A: [4]byte{127, 1, byte(i >> 8), byte(i)}}
		if m.Questions[0].Type == dnsmessage.TypeAAAA {
			body = &dnsmessage.AAAAResource{AAAA: netip.IPv6Loopback().As16()}
		}
		header := dnsmessage.ResourceHeader{Name: m.Questions[0].Name, Class: dnsmessage.ClassINET}
		m.Answers = append(m.Answers, dnsmessage.Resource{Header: header, Body: body})
	}
	answer, _ := m.Pack()
	_, _ = conn.Write(append(binary.BigEndian.AppendUint16(nil, uint16(len(answer))), answer...))
}

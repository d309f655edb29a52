package webhook

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// guardOf is a guard on a machine with these addresses, and their networks.
func guardOf(allow, deny []netip.Prefix, own ...string) *ssrfFilter {
	g := newSSRFFilter(allow, deny, false)
	g.localNetworks.interfaceAddrs = func() (list []net.Addr, err error) {
		for _, text := range own {
			ip, network, err := net.ParseCIDR(text)
			if err != nil {
				return nil, err
			}
			list = append(list, &net.IPNet{IP: ip, Mask: network.Mask})
		}
		return list, nil
	}
	return g
}

func allows(g *ssrfFilter, address string) bool {
	to := netip.MustParseAddrPort(address)
	return g.checkAddr(to, to.Addr()) == nil
}

// written returns all forms in which an IPv4 address may be written as an IPv6 address that leads to it.
func written(v4 netip.Addr) map[string]netip.Addr {
	b := v4.As4()
	low := fmt.Sprintf("%x:%x", uint(b[0])<<8|uint(b[1]), uint(b[2])<<8|uint(b[3]))
	return map[string]netip.Addr{"plain": v4, "mapped": netip.MustParseAddr("::ffff:" + low), "compatible": netip.MustParseAddr("::" + low),
		"NAT64": netip.MustParseAddr("64:ff9b::" + low), "local NAT64": netip.MustParseAddr("64:ff9b:1::" + low),
		"SIIT": netip.MustParseAddr("::ffff:0:" + low), "6to4": netip.MustParseAddr("2002:" + low + "::"), "Teredo": netip.MustParseAddr("2001:0:" + low + "::")}
}

// TestGuardInside: no webhook reaches this machine, the networks that it is in, the services of a cloud inside, or what an
// operator denies, however the address is written. What an operator allows is reached.
func TestGuardInside(t *testing.T) {
	own := []string{"8.8.4.7/24", "1.0.0.1/32", "10.0.0.5/8", "2a00:1450:4001::7/64"}
	denied := netip.MustParsePrefix("9.9.9.0/24")
	inner := []string{"8.8.4.7", "8.8.4.1", "8.8.4.255", "1.0.0.1", "9.9.9.9",
		"169.254.169.254", "169.254.170.2", "100.100.100.200", "192.0.0.192", "168.63.129.16", "161.26.0.10", "166.9.14.170"} // AWS and many others, ECS, Alibaba, Oracle, Azure, IBM
	g := guardOf(nil, []netip.Prefix{denied}, own...)
	for _, text := range inner {
		addr := netip.MustParseAddr(text)
		only := guardOf([]netip.Prefix{netip.PrefixFrom(addr, 32)}, []netip.Prefix{denied}, own...)
		for form, a := range written(addr) {
			to := netip.AddrPortFrom(a, 443).String()
			if allows(g, to) {
				t.Errorf("%s, %s: %s is allowed", text, form, to)
			}
			if form == "plain" && !allows(only, to) {
				t.Errorf("%s is denied although an operator allows it", text)
			}
		}
	}
	for _, text := range []string{"2a00:1450:4001::7", "2a00:1450:4001::1", "fd00:ec2::254", "fd20:ce::254", "fe80::a9fe:a9fe"} {
		if allows(g, "["+text+"]:443") {
			t.Errorf("%s is allowed", text)
		}
	}
	for _, to := range []string{"8.8.8.8:443", "1.0.0.2:443", "[2a00:1450:4002::7]:443", "[64:ff9b::808:808]:443"} {
		if !allows(g, to) {
			t.Errorf("%s is denied", to)
		}
	}
	// A prefix by which this network translates addresses may cover a network of its own.
	if g.checkAddr(netip.MustParseAddrPort("8.8.8.8:443"), netip.MustParseAddr("2a00:1450:4001::8")) == nil {
		t.Error("an address of this network is allowed, as if it were translated")
	}
}

// TestGuardOfThisMachine: its addresses are known, and what is known follows their changes.
func TestGuardOfThisMachine(t *testing.T) {
	addrs, err := net.InterfaceAddrs()
	if err != nil || len(addrs) == 0 {
		t.Fatal(addrs, err)
	}
	near, err := newSSRFFilter(nil, nil, false).localNetworks.list()
	for _, a := range addrs {
		if own := netip.MustParsePrefix(a.String()); err != nil || !containsAddr(near, own.Addr()) {
			t.Errorf("%s is not known: %v, %v", own, near, err)
		}
	}
	synctest.Test(t, func(t *testing.T) {
		g := guardOf(nil, nil)
		if !allows(g, "8.8.8.8:443") {
			t.Fatal("8.8.8.8 is denied")
		}
		g.localNetworks.interfaceAddrs = guardOf(nil, nil, "8.8.8.7/24").localNetworks.interfaceAddrs
		time.Sleep(localNetworkCacheTTL)
		if allows(g, "8.8.8.8:443") {
			t.Error("a network that was attached later is allowed")
		}
		g.localNetworks.interfaceAddrs = func() ([]net.Addr, error) { return nil, errors.New("no netlink") }
		time.Sleep(localNetworkCacheTTL)
		if to := netip.MustParseAddrPort("8.8.8.8:443"); g.checkAddr(to, to.Addr()) == nil || errors.Is(g.checkAddr(to, to.Addr()), errAddressForbidden) {
			t.Error("without knowledge of the machine's networks, calls must wait")
		}
	})
}

func TestGuard(t *testing.T) {
	closed := guardOf(nil, nil)
	open := guardOf([]netip.Prefix{netip.MustParsePrefix("10.1.0.0/16"), netip.MustParsePrefix("fd00::/8")}, nil)
	for address, want := range map[string]struct{ closed, open bool }{
		"93.184.215.14:443":              {true, true},
		"93.184.215.14:8443":             {true, true},
		"93.184.215.14:25":               {false, false},
		"93.184.215.14:80":               {false, false}, // plain HTTP is not allowed here
		"[2606:4700::1111]:443":          {true, true},
		"127.0.0.1:443":                  {false, false},
		"127.8.9.1:443":                  {false, false},
		"0.0.0.0:443":                    {false, false},
		"10.1.2.3:443":                   {false, true},
		"10.1.2.3:22":                    {false, true},
		"10.2.2.3:443":                   {false, false},
		"172.16.0.1:443":                 {false, false},
		"192.168.1.1:443":                {false, false},
		"100.64.0.1:443":                 {false, false},
		"169.254.169.254:80":             {false, false},
		"224.0.0.1:443":                  {false, false},
		"255.255.255.255:443":            {false, false},
		"[::1]:443":                      {false, false},
		"[::]:443":                       {false, false},
		"[::ffff:127.0.0.1]:443":         {false, false},
		"[::ffff:10.1.2.3]:443":          {false, true}, // the same host as 10.1.2.3
		"[::ffff:169.254.169.254]:443":   {false, false},
		"[64:ff9b::7f00:1]:443":          {false, false},
		"[64:ff9b::5db8:d70e]:443":       {true, true}, // 93.184.215.14, by NAT64
		"[64:ff9b:1::a01:203]:443":       {false, true},
		"[2002:7f00:1::]:443":            {false, false}, // 6to4 of 127.0.0.1
		"[2001:0:7f00:1::]:443":          {false, false}, // Teredo
		"[fe80::1%eth0]:443":             {false, false},
		"[fd00:ec2::254]:443":            {false, true},
		"[fc00::1]:443":                  {false, false},
		"[ff02::1]:443":                  {false, false},
		"[::ffff:93.184.215.14]:443":     {true, true},
		"[0:0:0:0:0:ffff:7f00:0001]:443": {false, false},
	} {
		for name, test := range map[string]struct {
			g    *ssrfFilter
			want bool
		}{"closed": {closed, want.closed}, "open": {open, want.open}} {
			if got := allows(test.g, address); got != test.want {
				t.Errorf("%s, %s: allowed %v, want %v", address, name, got, test.want)
			}
		}
	}
}

func TestCheckAndService(t *testing.T) {
	c := newChannel(t, Config{}, oldSecret)
	for to, want := range map[string]struct {
		good    bool
		service string
	}{
		"https://Example.org/a?b=c":        {true, "webhook:example.org:443"},
		"https://example.org.:8443":        {true, "webhook:https:example.org:8443"},
		"http://example.org/":              {false, "webhook:example.org:80"},
		"https://user:pass@example.org/":   {false, "webhook"},
		"https:///path":                    {false, "webhook"},
		"ftp://example.org/":               {false, "webhook"},
		"https://127.0.0.1/":               {false, "webhook:127.0.0.1:443"},
		"https://[::ffff:10.0.0.1]/":       {false, "webhook:10.0.0.1:443"},
		"https://[2606:4700::1111]:444/":   {true, "webhook:https:[2606:4700::1111]:444"},
		"https://example.org:0443/":        {true, "webhook:example.org:443"}, // the same host as ever
		"https://EXAMPLE.org.:/":           {true, "webhook:example.org:443"},
		"https://bücher.example/":          {true, "webhook:xn--bcher-kva.example:443"},
		"https://BÜCHER.example/":          {true, "webhook:xn--bcher-kva.example:443"},
		"https://xn--bcher-kva.example/":   {true, "webhook:xn--bcher-kva.example:443"},
		"https://[2606:4700:0::1111]/":     {true, "webhook:[2606:4700::1111]:443"},
		"https://[::ffff:1.1.1.1]/":        {true, "webhook:1.1.1.1:443"},
		"https://a_b.example.org/":         {true, "webhook:a_b.example.org:443"},
		"https://example.org:0/":           {false, "webhook"},
		"https://example.org:65536/":       {false, "webhook"},
		"https://example.org:443443443/":   {false, "webhook"},
		"https://./":                       {false, "webhook"},
		"https://exa mple.org/":            {false, "webhook"},
		"https://169.254.169.254/metadata": {false, "webhook:169.254.169.254:443"},
		"":                                 {false, "webhook"},
	} {
		m := &message.Message{To: to}
		if got := c.Validate(m) == nil; got != want.good {
			t.Errorf("%q: good %v, want %v", to, got, want.good)
		}
		if got := sink.ServiceOf(Destination(to)); got != want.service {
			t.Errorf("%q: service %s, want %s", to, got, want.service)
		}
	}
	c = newChannel(t, Config{Settings: Settings{AllowHTTP: true}}, oldSecret)
	if f := c.Validate(&message.Message{To: "http://example.org/"}); f != nil {
		t.Errorf("allow_http has no effect: %v", f)
	}
}

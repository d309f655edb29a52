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

// newTestFilter returns an SSRF filter for a machine whose interfaces have the given addresses, in
// CIDR notation.
func newTestFilter(allow, deny []netip.Prefix, localAddrs ...string) *ssrfFilter {
	filter := newSSRFFilter(allow, deny, false)
	filter.localNetworks.interfaceAddrs = func() (list []net.Addr, err error) {
		for _, text := range localAddrs {
			ip, network, err := net.ParseCIDR(text)
			if err != nil {
				return nil, err
			}
			list = append(list, &net.IPNet{IP: ip, Mask: network.Mask})
		}
		return list, nil
	}
	return filter
}

func isAddressAllowed(filter *ssrfFilter, address string) bool {
	to := netip.MustParseAddrPort(address)
	return filter.checkAddr(to, to.Addr()) == nil
}

// ipv4EncodingsByName returns an IPv4 address in its plain form and in every IPv6 form that embeds
// it, keyed by the name of the form.
func ipv4EncodingsByName(v4 netip.Addr) map[string]netip.Addr {
	b := v4.As4()
	hexGroups := fmt.Sprintf("%x:%x", uint(b[0])<<8|uint(b[1]), uint(b[2])<<8|uint(b[3]))
	return map[string]netip.Addr{"plain": v4, "mapped": netip.MustParseAddr("::ffff:" + hexGroups),
		"compatible":  netip.MustParseAddr("::" + hexGroups),
		"NAT64":       netip.MustParseAddr("64:ff9b::" + hexGroups),
		"local NAT64": netip.MustParseAddr("64:ff9b:1::" + hexGroups),
		"SIIT":        netip.MustParseAddr("::ffff:0:" + hexGroups),
		"6to4":        netip.MustParseAddr("2002:" + hexGroups + "::"),
		"Teredo":      netip.MustParseAddr("2001:0:" + hexGroups + "::")}
}

// The SSRF filter blocks addresses that belong to this machine, its local networks or cloud
// metadata services, and addresses on the operator's deny list. The notation of an address makes no
// difference. The operator's allow list overrides all of these rules.
func TestSSRFFilterBlocksInternalAddresses(t *testing.T) {
	localAddrs := []string{"8.8.4.7/24", "1.0.0.1/32", "10.0.0.5/8", "2a00:1450:4001::7/64"}
	denied := netip.MustParsePrefix("9.9.9.0/24")
	blockedAddrs := []string{"8.8.4.7", "8.8.4.1", "8.8.4.255", "1.0.0.1", "9.9.9.9",
		// These are the addresses of cloud metadata services: AWS (shared by other clouds), ECS,
		// Alibaba, Oracle, Azure and IBM.
		"169.254.169.254", "169.254.170.2", "100.100.100.200", "192.0.0.192", "168.63.129.16", "161.26.0.10",
		"166.9.14.170"}
	filter := newTestFilter(nil, []netip.Prefix{denied}, localAddrs...)
	for _, text := range blockedAddrs {
		addr := netip.MustParseAddr(text)
		allowListFilter := newTestFilter([]netip.Prefix{netip.PrefixFrom(addr, 32)}, []netip.Prefix{denied},
			localAddrs...)
		for form, a := range ipv4EncodingsByName(addr) {
			to := netip.AddrPortFrom(a, 443).String()
			if isAddressAllowed(filter, to) {
				t.Errorf("%s, %s: %s is allowed", text, form, to)
			}
			if form == "plain" && !isAddressAllowed(allowListFilter, to) {
				t.Errorf("%s is denied although it is in the allow list", text)
			}
		}
	}
	for _, text := range []string{
		"2a00:1450:4001::7", "2a00:1450:4001::1", "fd00:ec2::254", "fd20:ce::254", "fe80::a9fe:a9fe",
	} {
		if isAddressAllowed(filter, "["+text+"]:443") {
			t.Errorf("%s is allowed", text)
		}
	}
	for _, to := range []string{"8.8.8.8:443", "1.0.0.2:443", "[2a00:1450:4002::7]:443", "[64:ff9b::808:808]:443"} {
		if !isAddressAllowed(filter, to) {
			t.Errorf("%s is denied", to)
		}
	}
	// With NAT64, a public IPv4 target is dialed through an IPv6 address, which may be in a local
	// network. The filter must therefore check the dialed address as well as the target.
	if filter.checkAddr(netip.MustParseAddrPort("8.8.8.8:443"), netip.MustParseAddr("2a00:1450:4001::8")) == nil {
		t.Error("a public target was allowed although the dialed address is in a local network")
	}
}

// The SSRF filter must know the networks of this machine's interfaces, and must notice when those
// networks change.
func TestSSRFFilterTracksLocalNetworks(t *testing.T) {
	addrs, err := net.InterfaceAddrs()
	if err != nil || len(addrs) == 0 {
		t.Fatal(addrs, err)
	}
	networks, err := newSSRFFilter(nil, nil, false).localNetworks.currentPrefixes()
	for _, a := range addrs {
		if localAddrs := netip.MustParsePrefix(a.String()); err != nil || !containsAddr(networks, localAddrs.Addr()) {
			t.Errorf("%s is not in the local networks %v (error %v)", localAddrs, networks, err)
		}
	}
	synctest.Test(t, func(t *testing.T) {
		filter := newTestFilter(nil, nil)
		if !isAddressAllowed(filter, "8.8.8.8:443") {
			t.Fatal("8.8.8.8 is denied")
		}
		filter.localNetworks.interfaceAddrs = newTestFilter(nil, nil, "8.8.8.7/24").localNetworks.interfaceAddrs
		time.Sleep(localNetworkCacheTTL)
		if isAddressAllowed(filter, "8.8.8.8:443") {
			t.Error("a network that was attached later is allowed")
		}
		filter.localNetworks.interfaceAddrs = func() ([]net.Addr, error) { return nil, errors.New("no netlink") }
		time.Sleep(localNetworkCacheTTL)
		if to := netip.MustParseAddrPort("8.8.8.8:443"); filter.checkAddr(to, to.Addr()) == nil ||
			errors.Is(filter.checkAddr(to, to.Addr()), errAddressForbidden) {
			t.Error("want a temporary error when the local networks cannot be listed")
		}
	})
}

func TestSSRFFilterBlocksPrivateAddressesAndLowPorts(t *testing.T) {
	defaultFilter := newTestFilter(nil, nil)
	allowListFilter := newTestFilter([]netip.Prefix{
		netip.MustParsePrefix("10.1.0.0/16"), netip.MustParsePrefix("fd00::/8"),
	}, nil)
	for address, want := range map[string]struct{ byDefault, withAllowList bool }{
		"93.184.215.14:443":              {true, true},
		"93.184.215.14:8443":             {true, true},
		"93.184.215.14:25":               {false, false},
		"93.184.215.14:80":               {false, false}, // neither filter allows port 80 (plain HTTP)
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
		"[64:ff9b::5db8:d70e]:443":       {true, true}, // the NAT64 form of 93.184.215.14
		"[64:ff9b:1::a01:203]:443":       {false, true},
		"[2002:7f00:1::]:443":            {false, false}, // the 6to4 form of 127.0.0.1
		"[2001:0:7f00:1::]:443":          {false, false}, // Teredo address that embeds 127.0.0.1
		"[fe80::1%eth0]:443":             {false, false},
		"[fd00:ec2::254]:443":            {false, true},
		"[fc00::1]:443":                  {false, false},
		"[ff02::1]:443":                  {false, false},
		"[::ffff:93.184.215.14]:443":     {true, true},
		"[0:0:0:0:0:ffff:7f00:0001]:443": {false, false},
	} {
		for name, test := range map[string]struct {
			filter *ssrfFilter
			want   bool
		}{
			"default":         {defaultFilter, want.byDefault},
			"with allow list": {allowListFilter, want.withAllowList},
		} {
			if got := isAddressAllowed(test.filter, address); got != test.want {
				t.Errorf("%s, %s: allowed %v, want %v", address, name, got, test.want)
			}
		}
	}
}

func TestURLValidationAndServiceName(t *testing.T) {
	c := newTestChannel(t, Config{}, oldSecret)
	for to, want := range map[string]struct {
		valid   bool
		service string
	}{
		"https://Example.org/a?b=c":      {true, "webhook:example.org:443"},
		"https://example.org.:8443":      {true, "webhook:https:example.org:8443"},
		"http://example.org/":            {false, "webhook:example.org:80"},
		"https://user:pass@example.org/": {false, "webhook"},
		"https:///path":                  {false, "webhook"},
		"ftp://example.org/":             {false, "webhook"},
		"https://127.0.0.1/":             {false, "webhook:127.0.0.1:443"},
		"https://[::ffff:10.0.0.1]/":     {false, "webhook:10.0.0.1:443"},
		"https://[2606:4700::1111]:444/": {true, "webhook:https:[2606:4700::1111]:444"},
		// Port 0443 is the same port as 443.
		"https://example.org:0443/":        {true, "webhook:example.org:443"},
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
		if got := c.Validate(m) == nil; got != want.valid {
			t.Errorf("%q: got valid = %v, want %v", to, got, want.valid)
		}
		if got := sink.ParseRoute(DestinationFor(to)).Service; got != want.service {
			t.Errorf("%q: service %s, want %s", to, got, want.service)
		}
	}
	c = newTestChannel(t, Config{Settings: Settings{AllowHTTP: true}}, oldSecret)
	if f := c.Validate(&message.Message{To: "http://example.org/"}); f != nil {
		t.Errorf("allow_http has no effect: %v", f)
	}
}

package webhook

import (
	"net"
	"net/netip"
	"net/url"
	"testing"
)

type connWithRemoteAddr struct {
	net.Conn
	remote string
}

func (c connWithRemoteAddr) RemoteAddr() net.Addr {
	return net.TCPAddrFromAddrPort(netip.MustParseAddrPort(c.remote))
}

func TestResponseIsPrivateOnlyIfHostMayBeInAllowCIDRs(t *testing.T) {
	internal, proxy := []netip.Prefix{netip.MustParsePrefix("10.0.0.0/8")}, &url.URL{Host: "proxy:3128"}
	for _, c := range []struct {
		allowCIDRs       []netip.Prefix
		proxy            *url.URL
		remote           string
		publicOnly, want bool
	}{
		{internal, nil, "10.1.1.1:443", false, true},
		{internal, nil, "[64:ff9b::10.1.1.1]:443", false, true},
		{internal, nil, "93.184.215.14:443", false, false},
		{internal, proxy, "192.168.0.1:3128", false, true},
		{internal, proxy, "10.1.1.1:3128", true, false},
		{nil, proxy, "10.1.1.1:3128", false, false},
	} {
		channel := New(Config{Settings: Settings{AllowCIDRs: c.allowCIDRs}, Proxy: c.proxy}).
			WithPublicHostsOnly(c.publicOnly)
		if got := channel.mayBeInAllowCIDRs(connWithRemoteAddr{remote: c.remote}); got != c.want {
			t.Errorf("%+v: got %v", c, got)
		}
	}
}

func TestOverlappingSecretsAreRedactedCompletely(t *testing.T) {
	for _, customerValue := range []string{"2", "key=1"} {
		got := redactedExcerpt([]byte("bad key=123456!"), []string{customerValue, "123456"})
		if got != "bad key=…!" && got != "bad …!" {
			t.Errorf("with the header value %q, the excerpt is %q", customerValue, got)
		}
	}
}

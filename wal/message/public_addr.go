package message

import (
	"net"
	"net/netip"
	"slices"
)

// unroutedNetworks are not routed on the internet, although netip does not count them as private.
// Overlay networks and container platforms take their addresses from them.
var unroutedNetworks = []netip.Prefix{
	netip.MustParsePrefix("100.64.0.0/10"), // carrier-grade NAT (RFC 6598), and Tailscale
	netip.MustParsePrefix("198.18.0.0/15"), // benchmarking (RFC 2544)
	netip.MustParsePrefix("240.0.0.0/4"),   // reserved (RFC 1112)
	netip.MustParsePrefix("fec0::/10"),     // site-local (RFC 3879)
}

// PublicIP returns the IP address of a TCP peer if traffic to it may cross the internet. isPublic
// is false for a Unix socket, and for a loopback, link-local or private address.
func PublicIP(peer net.Addr) (_ netip.Addr, isPublic bool) {
	tcp, ok := peer.(*net.TCPAddr)
	if !ok {
		return netip.Addr{}, false
	}

	ip := tcp.AddrPort().Addr().Unmap().WithZone("")
	contains := func(network netip.Prefix) bool { return network.Contains(ip) }
	if !ip.IsGlobalUnicast() || ip.IsPrivate() || slices.ContainsFunc(unroutedNetworks, contains) {
		return netip.Addr{}, false
	}
	return ip, true
}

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

// PublicIP returns the IP address of conn's peer if traffic to it may cross the internet. isPublic
// is false for a Unix socket, for a loopback, link-local or private address, and for the address of
// conn's own end, because that traffic does not leave the machine.
func PublicIP(conn net.Conn) (_ netip.Addr, isPublic bool) {
	tcp, ok := conn.RemoteAddr().(*net.TCPAddr)
	if !ok {
		return netip.Addr{}, false
	}

	ip := tcp.AddrPort().Addr().Unmap().WithZone("")
	contains := func(network netip.Prefix) bool { return network.Contains(ip) }
	if !ip.IsGlobalUnicast() || ip.IsPrivate() || slices.ContainsFunc(unroutedNetworks, contains) {
		return netip.Addr{}, false
	}

	// LocalAddr comes last, because it may cost a system call.
	if local, ok := conn.LocalAddr().(*net.TCPAddr); ok && local.IP.Equal(tcp.IP) {
		return netip.Addr{}, false
	}
	return ip, true
}

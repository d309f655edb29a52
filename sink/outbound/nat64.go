package outbound

import (
	"context"
	"net/netip"
	"slices"
)

// wellKnownNAT64Prefixes are the standard IPv6 prefixes that NAT64 gateways translate to IPv4 (RFC
// 6052 and RFC 8215).
var wellKnownNAT64Prefixes = []netip.Prefix{
	netip.MustParsePrefix("64:ff9b::/96"), netip.MustParsePrefix("64:ff9b:1::/96"),
}

// UnmapNAT64 returns the IPv4 address embedded in addr if addr has one of the given NAT64 prefixes
// or a well-known one. Otherwise it returns addr unchanged.
func UnmapNAT64(addr netip.Addr, prefixes ...netip.Prefix) netip.Addr {
	for _, p := range slices.Concat(prefixes, wellKnownNAT64Prefixes) {
		if p.Contains(addr) {
			return embeddedIPv4(addr, p.Bits())
		}
	}
	return addr
}

// embeddedIPv4 extracts the IPv4 address that follows a prefix of prefixBits bits (RFC 6052 §2.2).
func embeddedIPv4(addr netip.Addr, prefixBits int) netip.Addr {
	ipv6, ipv4, offset := addr.As16(), [4]byte{}, prefixBits/8
	for i := range ipv4 {
		if offset == 8 { // bits 64 to 71 are reserved and always zero
			offset++
		}
		ipv4[i] = ipv6[offset]
		offset++
	}
	return netip.AddrFrom4(ipv4)
}

// discoverNAT64Prefixes returns the NAT64 prefixes of the local network (RFC 7050).
func (r *Resolver) discoverNAT64Prefixes(ctx context.Context) (prefixes []netip.Prefix) {
	ctx, cancel := context.WithTimeout(ctx, 2*staleEntryFallbackDelay)
	defer cancel()
	wellKnownIPv4 := netip.MustParsePrefix("192.0.0.170/31") // the A records of ipv4only.arpa
	// Errors are ignored: most networks have no NAT64.
	addrs, _ := r.Lookup(ctx, "ipv4only.arpa")
	for _, addr := range addrs {
		for _, bits := range []int{96, 64, 56, 48, 40, 32} {
			if addr.Is6() && wellKnownIPv4.Contains(embeddedIPv4(addr, bits)) {
				prefixes = append(prefixes, netip.PrefixFrom(addr, bits).Masked())
				break
			}
		}
	}
	return prefixes
}

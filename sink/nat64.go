package sink

import (
	"context"
	"net/netip"
	"slices"
)

// wellKnown has the prefixes of IPv6 addresses that lead to IPv4 addresses (NAT64; RFC 6052 and
// 8215).
var wellKnown = []netip.Prefix{netip.MustParsePrefix("64:ff9b::/96"), netip.MustParsePrefix("64:ff9b:1::/96")}

// Translated returns the IPv4 address that an IPv6 address with one of the prefixes leads to, or
// addr itself.
func Translated(addr netip.Addr, prefixes ...netip.Prefix) netip.Addr {
	for _, p := range slices.Concat(prefixes, wellKnown) {
		if p.Contains(addr) {
			return embedded(addr, p.Bits())
		}
	}
	return addr
}

// embedded returns the IPv4 address behind a prefix of so many bits (RFC 6052 §2.2).
func embedded(addr netip.Addr, bits int) netip.Addr {
	from, to, at := addr.As16(), [4]byte{}, bits/8
	for i := range to {
		if at == 8 { // this byte is always 0
			at++
		}
		to[i] = from[at]
		at++
	}
	return netip.AddrFrom4(to)
}

// translators finds the prefixes by which this network translates addresses (RFC 7050).
func (n *Names) translators(ctx context.Context) (found []netip.Prefix) {
	ctx, cancel := context.WithTimeout(ctx, 2*lookupGrace)
	defer cancel()
	known := netip.MustParsePrefix("192.0.0.170/31") // the addresses of this name
	list, _ := n.Lookup(ctx, "ipv4only.arpa")        // most networks translate nothing
	for _, addr := range list {
		for _, bits := range []int{96, 64, 56, 48, 40, 32} {
			if addr.Is6() && known.Contains(embedded(addr, bits)) {
				found = append(found, netip.PrefixFrom(addr, bits).Masked())
				break
			}
		}
	}
	return found
}

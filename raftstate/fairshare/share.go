// Package fairshare divides what is scarce, such as places or bytes, among those who ask for it:
// accounts or, as long as the account is not known, client addresses. It has two rules:
//
//   - Allows: no holder gets more than the others leave free.
//   - Line: of those who wait, the one that has least is next.
//
// A Pool applies both. Whoever has a lock and counts of its own, as the dispatcher does, uses the
// rules themselves. Those who must never wait for others have a Pool of their own.
package fairshare

import "net/netip"

// Allows reports whether a holder may get more: only if it then has no more than was free. (These
// are the dynamic thresholds of A. Choudhury and E. Hahne, 1998.) So a single holder gets half, two
// get a third each, and something is always left for those who have less: only a holder that has
// nothing gets the last place.
func Allows[N int | int64](usage, requested, free N) bool { return usage+requested <= free }

const ipv6SitePrefixBits = 64 // how many bits of an IPv6 address identify a site: RFC 6177

// SiteAddr returns the holder for a client of which only the address is known. The whole IPv6 network
// of a site is one holder.
func SiteAddr(addr netip.Addr) netip.Addr {
	addr = addr.Unmap().WithZone("")
	if !addr.Is6() {
		return addr
	}
	site, _ := addr.Prefix(ipv6SitePrefixBits) // an IPv6 address has that many bits
	return site.Addr()
}

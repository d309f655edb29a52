// Package fairshare divides a scarce resource, such as slots or bytes, fairly among tenants. A
// tenant is normally an account. Before a request's account is known, the tenant is the client's
// address. There are two rules:
//
//   - IsWithinShare: a tenant may not hold more of the resource than the amount that remains free.
//   - Queue: among waiting tenants, the one with the lowest usage is served next.
//
// A Pool applies both rules. Code that has its own lock and counters, such as the dispatcher, uses
// IsWithinShare and Queue directly. Work that must never wait behind other work gets a separate
// Pool. A RateLimiter limits each tenant's requests over time.
package fairshare

import "net/netip"

// IsWithinShare reports whether a tenant may acquire the requested amount. The rule is that the
// tenant's new total usage must not exceed the capacity that is currently free. (This is the
// "dynamic threshold" scheme of A. Choudhury and E. Hahne, 1998.) A single tenant can therefore get
// half of the capacity, and two tenants a third each. Some capacity always remains for tenants with
// lower usage. Only a tenant that holds nothing can get the last slot.
func IsWithinShare[N int | int64](usage, requested, free N) bool { return usage+requested <= free }

// ipv6SitePrefixBits is the length of the IPv6 prefix that identifies one site, such as a home or
// an office network (see RFC 6177).
const ipv6SitePrefixBits = 64

// TenantKeyForAddr returns the tenant key for a client that is known only by its IP address. An
// IPv4 address is its own key. For an IPv6 address, the key is the /64 prefix, so that a site's
// whole network counts as one tenant.
func TenantKeyForAddr(addr netip.Addr) netip.Addr {
	addr = addr.Unmap().WithZone("")
	if !addr.Is6() {
		return addr
	}
	site, _ := addr.Prefix(ipv6SitePrefixBits) // cannot fail for an IPv6 address
	return site.Addr()
}

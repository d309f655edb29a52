package webhook

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"code.dny.dev/ssrf"

	"forebay/sink/outbound"
)

var errAddressForbidden = errors.New("address is not public")

// ssrfFilter protects against server-side request forgery by deciding which IP addresses may be
// dialed. It checks the exact address of each connection, after name resolution.
type ssrfFilter struct {
	guardian        *ssrf.Guardian
	allowedPrefixes []netip.Prefix
	deniedPrefixes  []netip.Prefix
	localNetworks   *localNetworkCache
	// allowedLowPorts lists the allowed ports below 1024. Higher ports are always allowed.
	allowedLowPorts map[uint16]bool
}

// cloudInternalNetworks lists IP ranges that look public but are reachable only from inside a
// particular cloud. The cloud provider runs internal services there, such as instance metadata,
// which often trust any request from a virtual machine. Clouds that use non-public addresses for
// such services need no entry, because non-public addresses are blocked anyway.
var cloudInternalNetworks = []netip.Prefix{
	// https://learn.microsoft.com/azure/virtual-network/what-is-ip-address-168-63-129-16
	netip.MustParsePrefix("168.63.129.16/32"),
	// https://cloud.ibm.com/docs/vpc?topic=vpc-service-endpoints-for-vpc
	netip.MustParsePrefix("161.26.0.0/16"),
	netip.MustParsePrefix("166.8.0.0/14"),
}

// newSSRFFilter returns a filter that always allows an address in the allow list, on any port. Any
// other address must meet all of these conditions:
//
//   - It is public.
//   - It is not in the deny list.
//   - It is not in one of this machine's local networks.
//   - Its port is 443 or at least 1024. Port 80 is also allowed if allowHTTP is set.
//
// Low ports are blocked because services such as SMTP might interpret parts of a POST request as
// commands.
func newSSRFFilter(allow, deny []netip.Prefix, allowHTTP bool) *ssrfFilter {
	return &ssrfFilter{
		guardian:        ssrf.New(ssrf.WithAnyPort()),
		allowedPrefixes: allow,
		deniedPrefixes:  slices.Concat(deny, cloudInternalNetworks),
		localNetworks:   &localNetworkCache{interfaceAddrs: net.InterfaceAddrs},
		allowedLowPorts: map[uint16]bool{443: true, 80: allowHTTP},
	}
}

// NewSSRFCheck returns a outbound.Dialer.CheckAddr function for a URL that the operator has
// configured. The function allows every address that webhooks may reach, and the addresses in
// extraCIDRs. It also allows plain HTTP.
func (s *Settings) NewSSRFCheck(extraCIDRs []netip.Prefix) func(netip.AddrPort, netip.Addr) error {
	return newSSRFFilter(slices.Concat(s.AllowCIDRs, extraCIDRs), s.DenyCIDRs, true).checkAddr
}

// checkAddr returns an error wrapping errAddressForbidden if an address must not be dialed. target
// is the connection's final destination. dialedAddr is the address that the socket connects to,
// which differs from target only if the network translates addresses (NAT64).
func (f *ssrfFilter) checkAddr(target netip.AddrPort, dialedAddr netip.Addr) error {
	// Normalize the address: remove any IPv6 zone, and extract the IPv4 address if one is embedded
	// in an IPv6 address.
	addr := outbound.UnmapNAT64(target.Addr().Unmap().WithZone(""))
	if containsAddr(f.allowedPrefixes, addr) {
		return nil
	}
	if err := f.guardian.SafeAddr(addr); err != nil {
		return fmt.Errorf("%w: %w", errAddressForbidden, err)
	}
	localPrefixes, err := f.localNetworks.currentPrefixes()
	if err != nil {
		return err
	}
	dialedAddr = dialedAddr.Unmap().WithZone("")
	for _, a := range []netip.Addr{addr, dialedAddr} {
		if containsAddr(f.deniedPrefixes, a) || containsAddr(localPrefixes, a) {
			return fmt.Errorf("%w: %s is in one of this machine's networks or in a denied network",
				errAddressForbidden, a)
		}
	}
	if target.Port() < 1024 && !f.allowedLowPorts[target.Port()] {
		return fmt.Errorf("%w: port %d", errAddressForbidden, target.Port())
	}
	return nil
}

// checkPrivateAddr is like checkAddr, but allows only the hosts that checkAddr forbids for being
// internal, on any port. Denied networks stay forbidden, and so do link-local addresses, where most
// clouds have their metadata services.
func (f *ssrfFilter) checkPrivateAddr(target netip.AddrPort, dialedAddr netip.Addr) error {
	addr := outbound.UnmapNAT64(target.Addr().Unmap().WithZone(""))
	isHost := addr.IsGlobalUnicast() || addr.IsLoopback() // the former includes private addresses
	if !isHost || containsAddr(f.deniedPrefixes, addr) ||
		containsAddr(f.deniedPrefixes, dialedAddr.Unmap().WithZone("")) {
		return fmt.Errorf("%w: %s is link-local, reserved or in a denied network",
			errAddressForbidden, addr)
	}
	if f.checkAddr(netip.AddrPortFrom(addr, 443), dialedAddr) == nil { // a public host
		return fmt.Errorf("%w: port %d", errAddressForbidden, target.Port())
	}
	return nil
}

func containsAddr(networks []netip.Prefix, a netip.Addr) bool {
	return slices.ContainsFunc(networks, func(p netip.Prefix) bool { return p.Contains(a) })
}

// localNetworkCache caches the networks of this machine's interfaces. The cache expires after
// localNetworkCacheTTL, because the interfaces can change at any time.
type localNetworkCache struct {
	interfaceAddrs func() ([]net.Addr, error)

	mu          sync.Mutex // guards the following fields
	prefixes    []netip.Prefix
	refreshedAt time.Time
}

const localNetworkCacheTTL = time.Second

func (c *localNetworkCache) currentPrefixes() ([]netip.Prefix, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.refreshedAt.IsZero() && time.Since(c.refreshedAt) < localNetworkCacheTTL {
		return c.prefixes, nil
	}
	addrs, err := c.interfaceAddrs()
	if err != nil {
		return nil, fmt.Errorf("list local networks: %w", err)
	}
	c.prefixes, c.refreshedAt = nil, time.Now()
	for _, a := range addrs {
		if p, err := netip.ParsePrefix(a.String()); err == nil && p.Bits() > 0 {
			c.prefixes = append(c.prefixes, p.Masked())
		}
	}
	return c.prefixes, nil
}

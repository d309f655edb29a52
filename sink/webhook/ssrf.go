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

	"forebay/sink"
)

var errAddressForbidden = errors.New("address is not public")

// ssrfFilter decides which IP addresses may be called. It sees the very address to which the connection
// is made.
type ssrfFilter struct {
	guardian        *ssrf.Guardian
	allow           []netip.Prefix
	deny            []netip.Prefix
	localNetworks   *localNetworkCache
	allowedLowPorts map[uint16]bool // the allowed ones below 1024; all others are allowed
}

// cloudInternalNetworks are networks with public addresses that only machines of a cloud reach. There they have
// metadata and other services, which often trust the machine. The addresses that all other clouds
// use for that are not public.
var cloudInternalNetworks = []netip.Prefix{
	// https://learn.microsoft.com/azure/virtual-network/what-is-ip-address-168-63-129-16
	netip.MustParsePrefix("168.63.129.16/32"),
	// https://cloud.ibm.com/docs/vpc?topic=vpc-service-endpoints-for-vpc
	netip.MustParsePrefix("161.26.0.0/16"),
	netip.MustParsePrefix("166.8.0.0/14"),
}

// newSSRFFilter allows public addresses, but not those in deny, of this machine, or of the networks that
// it is in. It also allows those in allow, with any port. Of the privileged ports it only allows
// those of HTTP, because some other services, such as mail, would try to make sense of a POST.
func newSSRFFilter(allow, deny []netip.Prefix, allowHTTP bool) *ssrfFilter {
	return &ssrfFilter{
		guardian:        ssrf.New(ssrf.WithAnyPort()),
		allow:           allow,
		deny:            slices.Concat(deny, cloudInternalNetworks),
		localNetworks:   &localNetworkCache{interfaceAddrs: net.InterfaceAddrs},
		allowedLowPorts: map[uint16]bool{443: true, 80: allowHTTP},
	}
}

// SSRFCheckAllowing returns the Check of a sink.Dialer for an address that the operator has chosen. It
// allows what webhooks may reach, plain HTTP, and some more networks.
func (s *Settings) SSRFCheckAllowing(extraCIDRs []netip.Prefix) func(netip.AddrPort, netip.Addr) error {
	return newSSRFFilter(slices.Concat(s.AllowCIDRs, extraCIDRs), s.DenyCIDRs, true).checkAddr
}

// checkAddr returns errAddressForbidden if an address must not be called. to is where the connection ends.
// dialed is the same, unless the network translates it.
func (f *ssrfFilter) checkAddr(target netip.AddrPort, dialed netip.Addr) error {
	// An IPv4 address may be written as an IPv6 address, or with a zone.
	addr := sink.UnmapNAT64(target.Addr().Unmap().WithZone(""))
	if containsAddr(f.allow, addr) {
		return nil
	}
	if err := f.guardian.SafeAddr(addr); err != nil {
		return fmt.Errorf("%w: %w", errAddressForbidden, err)
	}
	local, err := f.localNetworks.list()
	if err != nil {
		return err
	}
	dialed = dialed.Unmap().WithZone("")
	for _, a := range []netip.Addr{addr, dialed} {
		if containsAddr(f.deny, a) || containsAddr(local, a) {
			return fmt.Errorf("%w: %s is in a network of this machine, or denied", errAddressForbidden, a)
		}
	}
	if target.Port() < 1024 && !f.allowedLowPorts[target.Port()] {
		return fmt.Errorf("%w: port %d", errAddressForbidden, target.Port())
	}
	return nil
}

func containsAddr(networks []netip.Prefix, a netip.Addr) bool {
	return slices.ContainsFunc(networks, func(p netip.Prefix) bool { return p.Contains(a) })
}

// localNetworkCache knows in which networks this machine is. They can change at any time.
type localNetworkCache struct {
	interfaceAddrs func() ([]net.Addr, error)

	mu          sync.Mutex // guards what follows
	prefixes    []netip.Prefix
	refreshedAt time.Time
}

const localNetworkCacheTTL = time.Second

func (c *localNetworkCache) list() ([]netip.Prefix, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.refreshedAt.IsZero() && time.Since(c.refreshedAt) < localNetworkCacheTTL {
		return c.prefixes, nil
	}
	addrs, err := c.interfaceAddrs()
	if err != nil {
		return nil, fmt.Errorf("find this machine's networks: %w", err)
	}
	c.prefixes, c.refreshedAt = nil, time.Now()
	for _, a := range addrs {
		if p, err := netip.ParsePrefix(a.String()); err == nil && p.Bits() > 0 {
			c.prefixes = append(c.prefixes, p.Masked())
		}
	}
	return c.prefixes, nil
}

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

var errForbidden = errors.New("address is not public")

// guard decides which IP addresses may be called. It sees the very address to which the connection
// is made.
type guard struct {
	public *ssrf.Guardian
	allow  []netip.Prefix
	deny   []netip.Prefix
	near   *networks
	ports  map[uint16]bool // the allowed ones below 1024; all others are allowed
}

// inside are networks with public addresses that only machines of a cloud reach. There they have
// metadata and other services, which often trust the machine. The addresses that all other clouds
// use for that are not public.
var inside = []netip.Prefix{
	// https://learn.microsoft.com/azure/virtual-network/what-is-ip-address-168-63-129-16
	netip.MustParsePrefix("168.63.129.16/32"),
	// https://cloud.ibm.com/docs/vpc?topic=vpc-service-endpoints-for-vpc
	netip.MustParsePrefix("161.26.0.0/16"),
	netip.MustParsePrefix("166.8.0.0/14"),
}

// newGuard allows public addresses, but not those in deny, of this machine, or of the networks that
// it is in. It also allows those in allow, with any port. Of the privileged ports it only allows
// those of HTTP, because some other services, such as mail, would try to make sense of a POST.
func newGuard(allow, deny []netip.Prefix, allowHTTP bool) *guard {
	return &guard{
		public: ssrf.New(ssrf.WithAnyPort()),
		allow:  allow,
		deny:   slices.Concat(deny, inside),
		near:   &networks{read: net.InterfaceAddrs},
		ports:  map[uint16]bool{443: true, 80: allowHTTP},
	}
}

// GuardAllowing returns the Check of a sink.Dialer for an address that the operator has chosen. It
// allows what webhooks may reach, plain HTTP, and some more networks.
func (s *Settings) GuardAllowing(more []netip.Prefix) func(netip.AddrPort, netip.Addr) error {
	return newGuard(slices.Concat(s.AllowCIDRs, more), s.DenyCIDRs, true).check
}

// check returns errForbidden if an address must not be called. to is where the connection ends.
// dialed is the same, unless the network translates it.
func (g *guard) check(to netip.AddrPort, dialed netip.Addr) error {
	// An IPv4 address may be written as an IPv6 address, or with a zone.
	addr := sink.UnmapNAT64(to.Addr().Unmap().WithZone(""))
	if within(g.allow, addr) {
		return nil
	}
	if err := g.public.SafeAddr(addr); err != nil {
		return fmt.Errorf("%w: %w", errForbidden, err)
	}
	near, err := g.near.list()
	if err != nil {
		return err
	}
	dialed = dialed.Unmap().WithZone("")
	for _, a := range []netip.Addr{addr, dialed} {
		if within(g.deny, a) || within(near, a) {
			return fmt.Errorf("%w: %s is in a network of this machine, or denied", errForbidden, a)
		}
	}
	if to.Port() < 1024 && !g.ports[to.Port()] {
		return fmt.Errorf("%w: port %d", errForbidden, to.Port())
	}
	return nil
}

func within(networks []netip.Prefix, a netip.Addr) bool {
	return slices.ContainsFunc(networks, func(p netip.Prefix) bool { return p.Contains(a) })
}

// networks knows in which networks this machine is. They can change at any time.
type networks struct {
	read func() ([]net.Addr, error)

	mu    sync.Mutex // guards what follows
	known []netip.Prefix
	at    time.Time
}

const networksFresh = time.Second

func (n *networks) list() ([]netip.Prefix, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if !n.at.IsZero() && time.Since(n.at) < networksFresh {
		return n.known, nil
	}
	addrs, err := n.read()
	if err != nil {
		return nil, fmt.Errorf("find this machine's networks: %w", err)
	}
	n.known, n.at = nil, time.Now()
	for _, a := range addrs {
		if p, err := netip.ParsePrefix(a.String()); err == nil && p.Bits() > 0 {
			n.known = append(n.known, p.Masked())
		}
	}
	return n.known, nil
}

package sim

import (
	"cmp"
	"context"
	"maps"
	"net"
	"net/netip"
	"strconv"
	"strings"
	"sync"
	"syscall"
)

// Network is an in-memory network of named hosts. All hosts listen on 127.0.0.1 and share one set
// of ports. A host's name is used only to select the host when injecting a fault. A host whose name
// is an IP address connects from that address, and any other from 127.0.0.1. Data arrives without
// delay.
type Network struct {
	realTimeCalls chan func() // see RunOnRealTime

	mu            sync.Mutex // guards the fields below, and all listeners and connections
	changed       *sync.Cond // signaled when a partition heals or a dial is canceled
	listeners     map[string]*listener
	bridges       map[string]realServerBridge
	conns         map[*conn]struct{}
	isolatedHosts map[string]bool
	staleNames    map[string]bool // by host; see SetNameStale
	// Pairs of hosts that are cut off from each other, in both orders.
	partitions     map[[2]string]bool
	lastListenPort int // the most recently assigned listener port
	lastSourcePort int
}

func newNetwork(realTimeCalls chan func()) *Network {
	n := &Network{
		realTimeCalls: realTimeCalls,
		listeners:     map[string]*listener{},
		bridges:       map[string]realServerBridge{},
		conns:         map[*conn]struct{}{},
		isolatedHosts: map[string]bool{},
		staleNames:    map[string]bool{},
		partitions:    map[[2]string]bool{},
		// Start below the kernel's ephemeral port range, so that simulated listeners do not get the
		// same port numbers as the real ports that package freeport reserves.
		lastListenPort: 10_000,
	}
	n.changed = sync.NewCond(&n.mu)
	return n
}

// Isolate cuts a host off from all other hosts except ClientHost, until Rejoin or Heal is called.
// As with TCP, neither side is notified: dials and reads block. Data that is written during the
// isolation arrives after the isolation ends.
func (n *Network) Isolate(host string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.isolatedHosts[host] = true
}

// Rejoin reconnects a host. It ends the host's isolation and removes any partitions between the
// host and other hosts.
func (n *Network) Rejoin(host string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	delete(n.isolatedHosts, host)
	maps.DeleteFunc(n.partitions, func(pair [2]string, _ bool) bool {
		return pair[0] == host || pair[1] == host
	})
	n.wakeAll()
}

// Partition cuts the link between the hosts a and b until Rejoin or Heal is called. As with
// Isolate, neither host is notified: dials and reads block, and data that is written in the
// meantime arrives after the link is restored.
func (n *Network) Partition(a, b string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.partitions[[2]string{a, b}], n.partitions[[2]string{b, a}] = true, true
}

// SetNameStale simulates a DNS name that still has a host's previous address. While it is stale,
// dials to the host time out, except those of ClientHost. The host's own dials work.
func (n *Network) SetNameStale(host string, isStale bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.staleNames[host] = isStale
}

// Heal ends every partition and isolation.
func (n *Network) Heal() {
	n.mu.Lock()
	defer n.mu.Unlock()
	clear(n.isolatedHosts)
	clear(n.partitions)
	n.wakeAll()
}

// ResetConnections breaks all connections of a host, and drops the data that is in flight on them.
func (n *Network) ResetConnections(host string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for c := range n.conns {
		if c.host == host || c.peer.host == host {
			c.abort()
		}
	}
}

func (n *Network) resetAll() {
	n.mu.Lock()
	defer n.mu.Unlock()
	for c := range n.conns {
		c.abort()
	}
}

func (n *Network) wakeAll() {
	n.changed.Broadcast()
	for c := range n.conns {
		c.stateChanged.Broadcast()
	}
}

func (n *Network) isPartitioned(a, b string) bool {
	if n.partitions[[2]string{a, b}] {
		return true
	}
	return a != b && a != ClientHost && b != ClientHost && (n.isolatedHosts[a] || n.isolatedHosts[b])
}

// Host is one machine's view of a Network. A simulated node listens, dials and resolves names
// through its Host, and never uses the operating system's network.
type Host struct {
	network *Network
	name    string
}

// Host returns the host with the given name. Any name works; a host does not have to be created
// first.
func (n *Network) Host(name string) Host { return Host{n, name} }

// LookupNetIP resolves "localhost" and the names under the reserved top-level domain "test" to
// 127.0.0.1. No other name exists.
func (Host) LookupNetIP(_ context.Context, _, host string) ([]netip.Addr, error) {
	name := strings.TrimSuffix(host, ".")
	if name == "localhost" || strings.HasSuffix(name, ".test") {
		return []netip.Addr{netip.AddrFrom4([4]byte{127, 0, 0, 1})}, nil
	}
	return nil, &net.DNSError{Err: "no such host", Name: host, IsNotFound: true}
}

// LookupCNAME returns host itself, because the network has no aliases.
func (Host) LookupCNAME(_ context.Context, host string) (string, error) { return host, nil }

// Listen simulates net.Listen for the networks "tcp" and "unix". It creates no file for a Unix
// socket. A TCP port that is already in use can be shared by a second listener on another loopback
// address, such as 127.0.0.2. The second listener gets only the connections to its own address.
func (h Host) Listen(network, address string) (net.Listener, error) {
	n := h.network
	n.mu.Lock()
	defer n.mu.Unlock()
	addr := parseAddr(network, address)
	if tcp, ok := addr.(*net.TCPAddr); ok && tcp.Port == 0 {
		n.lastListenPort++
		tcp.Port = n.lastListenPort
	}
	if tcp, ok := addr.(*net.TCPAddr); ok && n.listeners[addr.String()] != nil {
		if addrPort, err := netip.ParseAddrPort(address); err == nil && addrPort.Addr().IsLoopback() {
			tcp.IP = addrPort.Addr().AsSlice()
		}
	}
	if n.listeners[addr.String()] != nil {
		return nil, &net.OpError{Op: "listen", Net: network, Addr: addr, Err: syscall.EADDRINUSE}
	}
	l := &listener{host: h, addr: addr, stateChanged: sync.NewCond(&n.mu)}
	l.isWildcardAddr = strings.HasPrefix(address, "0.0.0.0:")
	n.listeners[addr.String()] = l
	return l, nil
}

// DialContext is net.Dialer.DialContext for the networks "tcp" and "unix".
func (h Host) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	n := h.network
	addr := parseAddr(network, address)
	stop := context.AfterFunc(ctx, func() {
		n.mu.Lock()
		defer n.mu.Unlock()
		n.changed.Broadcast()
	})
	defer stop()

	n.mu.Lock()
	defer n.mu.Unlock()
	hasOldAddress := false
	for ; ctx.Err() == nil; n.changed.Wait() {
		l := cmp.Or(n.listeners[address], n.listeners[addr.String()])
		b, bridged := n.bridges[addr.String()]
		switch {
		case hasOldAddress, l != nil && n.staleNames[l.host.name] && h.name != ClientHost:
			hasOldAddress = true
		case bridged && !n.isPartitioned(h.name, b.host):
			return b.connect(h, addr)
		case l != nil && !n.isPartitioned(h.name, l.host.name):
			client, server := n.connect(h.name, l.host.name, addr)
			l.backlog = append(l.backlog, server)
			l.stateChanged.Signal()
			return client, nil
		case l == nil && !bridged:
			return nil, &net.OpError{Op: "dial", Net: network, Addr: addr, Err: syscall.ECONNREFUSED}
		}
	}
	return nil, &net.OpError{Op: "dial", Net: network, Addr: addr, Err: ctx.Err()}
}

// connect returns both ends of a new connection. The caller holds n.mu.
func (n *Network) connect(from, to string, addr net.Addr) (client, server *conn) {
	n.lastSourcePort++
	source := &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 1024 + n.lastSourcePort%64_000}
	if ip := net.ParseIP(from); ip != nil {
		source.IP = ip
	}
	client = &conn{network: n, host: from, addr: source, stateChanged: sync.NewCond(&n.mu)}
	server = &conn{network: n, host: to, addr: addr, stateChanged: sync.NewCond(&n.mu)}
	client.peer, server.peer = server, client
	n.conns[client], n.conns[server] = struct{}{}, struct{}{}
	return client, server
}

// parseAddr ignores the host part of a TCP address. A malformed port becomes 0.
func parseAddr(network, address string) net.Addr {
	if network == "unix" {
		return &net.UnixAddr{Net: network, Name: address}
	}
	_, text, _ := net.SplitHostPort(address)
	port, _ := strconv.Atoi(text)
	return &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: port}
}

type listener struct {
	host         Host
	addr         net.Addr
	stateChanged *sync.Cond
	backlog      []*conn
	closed       bool

	isWildcardAddr bool // bound to 0.0.0.0, which a server may treat differently from loopback
}

func (l *listener) Addr() net.Addr {
	if l.isWildcardAddr {
		return &net.TCPAddr{IP: net.IPv4zero, Port: l.addr.(*net.TCPAddr).Port}
	}
	return l.addr
}

func (l *listener) Accept() (net.Conn, error) {
	l.host.network.mu.Lock()
	defer l.host.network.mu.Unlock()
	for len(l.backlog) == 0 {
		if l.closed {
			return nil, net.ErrClosed
		}
		l.stateChanged.Wait()
	}
	c := l.backlog[0]
	l.backlog = l.backlog[1:]
	return c, nil
}

func (l *listener) Close() error {
	n := l.host.network
	n.mu.Lock()
	defer n.mu.Unlock()
	if l.closed {
		return net.ErrClosed
	}
	l.closed = true
	delete(n.listeners, l.addr.String())
	for _, c := range l.backlog {
		c.peer.abort()
		c.close()
	}
	l.backlog = nil
	l.stateChanged.Broadcast()
	return nil
}

package outbound

import (
	"cmp"
	"container/list"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/net/publicsuffix"

	"forebay/sink"
)

// Resolver is a caching DNS resolver. Its zero value is ready to use. A lookup may take longer than
// the request that started it, for example while a name server is down. Such a lookup continues in
// the background, and the next request finds the result in the cache.
//
// A result is cached for dnsCacheTTL and is then refreshed. If the refresh fails with any error
// other than "no such host", the stale result stays in use. The DNS record's own TTL is ignored,
// for two reasons: Go's resolver does not expose it, and Forebay must notice a changed address
// within a minute even if the TTL is longer.
//
// An entry takes at most bytesPerCachedHost. It is charged to the account that first needed it (see
// WithAccount), and a full cache drops the least recently used entry of the account with the most.
type Resolver struct {
	// Network is used both to resolve names and, by a Dialer, to connect to the resulting
	// addresses. A nil Network means the operating system's network.
	Network sink.Network

	mu       sync.Mutex
	cache    map[string]*list.Element
	byAge    list.List      // of *cacheEntry, least recently used first
	accounts usageByAccount // counts entries

	extraSockets atomic.Int32 // of all Dialers that use this Resolver; see maxExtraSockets
}

func (r *Resolver) network() sink.Network {
	if r == nil || r.Network == nil {
		return systemNetwork{&net.Dialer{KeepAlive: 30 * time.Second},
			&net.Resolver{PreferGo: net.DefaultResolver.PreferGo, Dial: dialNameServer}}
	}
	return r.Network
}

// dialNameServer connects like net.DefaultResolver, but limits the size of an answer. Go keeps the
// parsed answer for one address family while it waits for the other.
func dialNameServer(ctx context.Context, network, address string) (net.Conn, error) {
	dial := net.DefaultResolver.Dial
	if dial == nil {
		dial = new(net.Dialer).DialContext
	}
	conn, err := dial(ctx, network, address)
	if _, isUDP := conn.(net.PacketConn); err != nil || isUDP {
		return conn, err // Go reads at most 1,232 bytes of a datagram
	}
	return &nameServerConn{Conn: conn}, nil
}

// nameServerConn carries one query over TCP.
type nameServerConn struct {
	net.Conn
	bytesRead int
}

func (c *nameServerConn) Read(p []byte) (int, error) {
	// Go reads the answer's length first, and then asks for that many bytes.
	if c.bytesRead > 0 && c.bytesRead+len(p) > maxAnswerBytes {
		return 0, errAnswerTooLarge
	}
	n, err := c.Conn.Read(p)
	c.bytesRead += n
	return n, err
}

// LookupCNAME returns the canonical name of a host. The result is not cached.
func (r *Resolver) LookupCNAME(ctx context.Context, host string) (string, error) {
	return r.network().LookupCNAME(ctx, host)
}

type cacheEntry struct {
	host  string
	owner *accountUsage
	addrs []netip.Addr
	err   error // error of the last lookup
	// resolvedAt is when the last lookup finished. The next lookup is due dnsCacheTTL later. If a
	// lookup fails temporarily while addrs is empty, resolvedAt is not updated, so that the next
	// request tries again immediately.
	resolvedAt time.Time
	lookupDone chan struct{} // closed when the lookup in flight finishes; nil if there is none
}

const (
	dnsCacheTTL   = 20 * time.Second
	lookupTimeout = 30 * time.Second // long enough to try several name servers
	// staleEntryFallbackDelay is how long to wait for a new DNS lookup before falling back to an
	// expired cache entry.
	staleEntryFallbackDelay = time.Second

	maxCachedHosts     = 10_000
	bytesPerCachedHost = 1536
	maxHostBytes       = 254 // with a final dot (RFC 1035 §2.3.4)
	// maxAddrsPerFamily limits the IPv4 addresses of a host, and its IPv6 addresses. A dial has
	// time for about 20.
	maxAddrsPerFamily = 16
	maxAnswerBytes    = 8 << 10 // about 500 IPv4 addresses
)

var errAnswerTooLarge = fmt.Errorf("the name server's answer exceeds %d KiB", maxAnswerBytes>>10)

// Lookup returns at least one IP address for host, or an error. host may be an IP literal.
func (r *Resolver) Lookup(ctx context.Context, host string) ([]netip.Addr, error) {
	if addr, err := netip.ParseAddr(host); err == nil {
		return []netip.Addr{addr}, nil
	}
	if len(host) > maxHostBytes {
		return nil, &net.DNSError{Err: "no such host", Name: host, IsNotFound: true}
	}
	addrs, _, err := r.lookupCached(ctx, host, true)
	return addrs, err
}

// confirm reports whether hop's host still resolves to hop's address, and if so, updates
// hop.confirmedAt. Unless wait is set, confirm uses an expired cache entry without waiting for its
// refresh.
func (r *Resolver) confirm(ctx context.Context, hop *hop, wait bool) bool {
	if !hop.addr.IsValid() {
		return false
	}
	addrs, resolvedAt, _ := r.lookupCached(ctx, hop.host, wait)
	if !slices.ContainsFunc(addrs, func(a netip.Addr) bool { return a.WithZone("") == hop.addr }) {
		return false
	}
	hop.confirmedAt.Store(&resolvedAt)
	return true
}

func (r *Resolver) lookupCached(
	ctx context.Context, host string, wait bool,
) (_ []netip.Addr, resolvedAt time.Time, _ error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	entry := r.useEntryLocked(host, accountOf(ctx))
	if entry.lookupDone == nil && time.Since(entry.resolvedAt) > dnsCacheTTL {
		entry.lookupDone = make(chan struct{})
		go r.refreshEntry(entry)
	}
	if lookupDone := entry.lookupDone; lookupDone != nil && wait {
		var staleTimeout <-chan time.Time
		if len(entry.addrs) > 0 {
			staleTimeout = time.After(staleEntryFallbackDelay)
		}
		r.mu.Unlock()
		select {
		case <-lookupDone:
		case <-staleTimeout:
		case <-ctx.Done():
		}
		r.mu.Lock()
	}
	if len(entry.addrs) == 0 {
		return nil, time.Time{}, cmp.Or(context.Cause(ctx), entry.err)
	}
	return entry.addrs, entry.resolvedAt, nil
}

// useEntryLocked returns a host's entry, which it creates if necessary.
func (r *Resolver) useEntryLocked(host, account string) *cacheEntry {
	if element := r.cache[host]; element != nil {
		r.byAge.MoveToBack(element)
		return element.Value.(*cacheEntry)
	}
	if r.cache == nil {
		r.cache = map[string]*list.Element{}
	}
	if len(r.cache) == maxCachedHosts {
		ownerUsage := func(e *cacheEntry) int { return e.owner.amount }
		oldest := oldestOfLargestAccount(&r.byAge, ownerUsage)
		r.byAge.Remove(r.cache[oldest.host])
		delete(r.cache, oldest.host)
		r.accounts.charge(oldest.owner.account, -1)
	}
	entry := &cacheEntry{host: strings.Clone(host), owner: r.accounts.charge(account, 1)}
	r.cache[entry.host] = r.byAge.PushBack(entry)
	return entry
}

// refreshEntry resolves the host and updates its cache entry. If the lookup fails with "no such
// host", the entry loses its old addresses. After any other error, the entry keeps them for another
// dnsCacheTTL.
func (r *Resolver) refreshEntry(entry *cacheEntry) {
	ctx, cancel := context.WithTimeout(context.Background(), lookupTimeout)
	defer cancel()
	addrs, err := r.lookupPreferringFQDN(ctx, entry.host)
	addrs = firstOfEachFamily(addrs)
	r.mu.Lock()
	defer r.mu.Unlock()
	dnsErr, _ := errors.AsType[*net.DNSError](err)
	isDefinitiveAnswer := err == nil || (dnsErr != nil && dnsErr.IsNotFound)
	if isDefinitiveAnswer {
		entry.addrs = addrs
	}
	entry.err = err
	if isDefinitiveAnswer || len(entry.addrs) > 0 {
		entry.resolvedAt = time.Now()
	}
	close(entry.lookupDone)
	entry.lookupDone = nil
}

// firstOfEachFamily returns a copy of addrs with at most maxAddrsPerFamily of each family.
func firstOfEachFamily(addrs []netip.Addr) []netip.Addr {
	var first []netip.Addr
	countByIs4 := map[bool]int{}
	for _, addr := range addrs {
		addr = addr.Unmap()
		if countByIs4[addr.Is4()] < maxAddrsPerFamily {
			countByIs4[addr.Is4()]++
			first = append(first, addr)
		}
	}
	return slices.Clone(first) // without the spare capacity
}

// lookupPreferringFQDN resolves a host name. If the name contains a dot, it is first looked up as a
// fully qualified name.
//
// By default, Go also tries the search domains in resolv.conf. Under Kubernetes, the search domains
// even come first. A wildcard record in a search domain would then receive traffic meant for a
// customer's host. For a name with a dot, the search domains are therefore used only if the fully
// qualified name does not exist and its top-level domain is not public. An example is the
// Kubernetes name SERVICE.NAMESPACE.
func (r *Resolver) lookupPreferringFQDN(ctx context.Context, host string) ([]netip.Addr, error) {
	resolve := r.network().LookupNetIP
	tld := host[strings.LastIndexByte(host, '.')+1:]
	if tld != host {
		addrs, err := resolve(ctx, "ip", host+".")
		dnsErr, _ := errors.AsType[*net.DNSError](err)
		if _, isPublicTLD := publicsuffix.PublicSuffix(tld); isPublicTLD || dnsErr == nil || !dnsErr.IsNotFound {
			return addrs, err
		}
	}
	return resolve(ctx, "ip", host)
}

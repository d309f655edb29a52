package sink

import (
	"cmp"
	"context"
	"errors"
	"net"
	"net/netip"
	"strings"
	"sync"
	"time"

	"golang.org/x/net/publicsuffix"
)

// Resolver resolves the names of hosts, and keeps the answers. Its zero value is ready for use. A
// lookup may take longer than the call that needed it, for example while a name server is down.
// Then the next call finds the answer.
//
// An answer is used for dnsCacheTTL, and longer if there is no new one. Its TTL does not matter:
// Go's resolver hides it, and a host that has moved must be noticed within a minute anyway.
type Resolver struct {
	// Network resolves the names, and a Dialer connects to the resulting addresses through it. If
	// it is nil, the operating system's network is used.
	Network Network

	mu    sync.Mutex
	cache map[string]*cacheEntry
}

func (r *Resolver) network() Network {
	if r == nil || r.Network == nil {
		return systemNetwork{&net.Dialer{KeepAlive: 30 * time.Second}, net.DefaultResolver}
	}
	return r.Network
}

// LookupCNAME returns the canonical name of a host. The result is not cached.
func (r *Resolver) LookupCNAME(ctx context.Context, host string) (string, error) {
	return r.network().LookupCNAME(ctx, host)
}

type cacheEntry struct {
	addrs      []netip.Addr
	err        error         // of the last lookup
	resolvedAt time.Time     // of the last lookup
	lookupDone chan struct{} // closed when the lookup that is under way has ended; nil if none is
}

const (
	dnsCacheTTL     = 20 * time.Second
	maxCachedHosts  = 10_000           // hosts; when there are more, all are looked up again
	lookupTimeout   = 30 * time.Second // enough for several name servers
	staleLookupWait = time.Second      // how long a call waits for a new answer if there is an old one
)

// Lookup returns the addresses of a host, at least one.
func (r *Resolver) Lookup(ctx context.Context, host string) ([]netip.Addr, error) {
	if addr, err := netip.ParseAddr(host); err == nil {
		return []netip.Addr{addr}, nil
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	entry := r.cache[host]
	if entry == nil {
		if len(r.cache) >= maxCachedHosts || r.cache == nil {
			r.cache = map[string]*cacheEntry{}
		}
		entry = &cacheEntry{}
		r.cache[host] = entry
	}
	if entry.lookupDone == nil && time.Since(entry.resolvedAt) > dnsCacheTTL {
		entry.lookupDone = make(chan struct{})
		go r.refreshEntry(host, entry)
	}
	if lookupDone := entry.lookupDone; lookupDone != nil {
		var useStale <-chan time.Time
		if len(entry.addrs) > 0 {
			useStale = time.After(staleLookupWait)
		}
		r.mu.Unlock()
		select {
		case <-lookupDone:
		case <-useStale:
		case <-ctx.Done():
		}
		r.mu.Lock()
	}
	if len(entry.addrs) == 0 {
		return nil, cmp.Or(context.Cause(ctx), entry.err)
	}
	return entry.addrs, nil
}

// refreshEntry looks a host up. If there is no clear answer, the old one is used for another while.
func (r *Resolver) refreshEntry(host string, entry *cacheEntry) {
	ctx, cancel := context.WithTimeout(context.Background(), lookupTimeout)
	defer cancel()
	addrs, err := r.lookupAbsoluteFirst(ctx, host)
	for i := range addrs {
		addrs[i] = addrs[i].Unmap()
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	dnsErr, _ := errors.AsType[*net.DNSError](err)
	definitive := err == nil || dnsErr != nil && dnsErr.IsNotFound
	if definitive {
		entry.addrs = addrs
	}
	entry.err = err
	if definitive || len(entry.addrs) > 0 {
		entry.resolvedAt = time.Now()
	}
	close(entry.lookupDone)
	entry.lookupDone = nil
}

// lookupAbsoluteFirst looks up a name with a dot as it is. Go, like all resolvers, would also try it within the
// machine's own domains (search in resolv.conf), and in Kubernetes before the name itself. A
// wildcard there would get what is meant for a customer. Only names that can't be public, such as
// SERVICE.NAMESPACE in Kubernetes, are completed, if they don't exist.
func (r *Resolver) lookupAbsoluteFirst(ctx context.Context, host string) ([]netip.Addr, error) {
	resolve := r.network().LookupNetIP
	tld := host[strings.LastIndexByte(host, '.')+1:]
	if tld != host {
		addrs, err := resolve(ctx, "ip", host+".")
		dnsErr, _ := errors.AsType[*net.DNSError](err)
		if _, public := publicsuffix.PublicSuffix(tld); public || dnsErr == nil || !dnsErr.IsNotFound {
			return addrs, err
		}
	}
	return resolve(ctx, "ip", host)
}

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

// Names resolves the names of hosts, and keeps the answers. Its zero value is ready for use. A
// lookup may take longer than the call that needed it, for example while a name server is down.
// Then the next call finds the answer.
//
// An answer is used for namesFresh, and longer if there is no new one. Its TTL does not matter:
// Go's resolver hides it, and a host that has moved must be noticed within a minute anyway.
type Names struct {
	// Network resolves the names, and a Dialer connects to the resulting addresses through it. If
	// it is nil, the operating system's network is used.
	Network Network

	mu    sync.Mutex
	known map[string]*addresses
}

func (n *Names) network() Network {
	if n == nil || n.Network == nil {
		return systemNetwork{&net.Dialer{KeepAlive: 30 * time.Second}, net.DefaultResolver}
	}
	return n.Network
}

// LookupCNAME returns the canonical name of a host. The result is not cached.
func (n *Names) LookupCNAME(ctx context.Context, host string) (string, error) {
	return n.network().LookupCNAME(ctx, host)
}

type addresses struct {
	list   []netip.Addr
	err    error         // of the last lookup
	at     time.Time     // of the last lookup
	asking chan struct{} // closed when the lookup that is under way has ended; nil if none is
}

const (
	namesFresh  = 20 * time.Second
	namesMost   = 10_000           // hosts; when there are more, all are looked up again
	lookupTime  = 30 * time.Second // enough for several name servers
	lookupGrace = time.Second      // how long a call waits for a new answer if there is an old one
)

// Lookup returns the addresses of a host, at least one.
func (n *Names) Lookup(ctx context.Context, host string) ([]netip.Addr, error) {
	if addr, err := netip.ParseAddr(host); err == nil {
		return []netip.Addr{addr}, nil
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	a := n.known[host]
	if a == nil {
		if len(n.known) >= namesMost || n.known == nil {
			n.known = map[string]*addresses{}
		}
		a = &addresses{}
		n.known[host] = a
	}
	if a.asking == nil && time.Since(a.at) > namesFresh {
		a.asking = make(chan struct{})
		go n.ask(host, a)
	}
	if asking := a.asking; asking != nil {
		var grace <-chan time.Time
		if len(a.list) > 0 {
			grace = time.After(lookupGrace)
		}
		n.mu.Unlock()
		select {
		case <-asking:
		case <-grace:
		case <-ctx.Done():
		}
		n.mu.Lock()
	}
	if len(a.list) == 0 {
		return nil, cmp.Or(context.Cause(ctx), a.err)
	}
	return a.list, nil
}

// ask looks a host up. If there is no clear answer, the old one is used for another while.
func (n *Names) ask(host string, a *addresses) {
	ctx, cancel := context.WithTimeout(context.Background(), lookupTime)
	defer cancel()
	list, err := n.find(ctx, host)
	for i := range list {
		list[i] = list[i].Unmap()
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	fault, _ := errors.AsType[*net.DNSError](err)
	answered := err == nil || fault != nil && fault.IsNotFound
	if answered {
		a.list = list
	}
	a.err = err
	if answered || len(a.list) > 0 {
		a.at = time.Now()
	}
	close(a.asking)
	a.asking = nil
}

// find looks up a name with a dot as it is. Go, like all resolvers, would also try it within the
// machine's own domains (search in resolv.conf), and in Kubernetes before the name itself. A
// wildcard there would get what is meant for a customer. Only names that can't be public, such as
// SERVICE.NAMESPACE in Kubernetes, are completed, if they don't exist.
func (n *Names) find(ctx context.Context, host string) ([]netip.Addr, error) {
	resolve := n.network().LookupNetIP
	last := host[strings.LastIndexByte(host, '.')+1:]
	if last != host {
		list, err := resolve(ctx, "ip", host+".")
		fault, _ := errors.AsType[*net.DNSError](err)
		if _, public := publicsuffix.PublicSuffix(last); public || fault == nil || !fault.IsNotFound {
			return list, err
		}
	}
	return resolve(ctx, "ip", host)
}

package wire

import (
	"cmp"
	"crypto/tls"
	"maps"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"forebay/httpapi/wire/reactor"
	"forebay/raftstate/fairshare"
)

// idle tells whether a connection may be closed to make room: it waits for a request or for the
// rest of one, or its request has not been let in (see Hold). Whoever serves the connection keeps
// this up to date.
type idle struct {
	socket atomic.Pointer[reactor.Conn] // nil while net/http has the connection

	mu   sync.Mutex // guards wait
	wait wait
}

// wait says what a connection waits for, and since when.
type wait struct {
	state waitState
	since time.Time
}

type waitState uint8

const (
	waitsNot     waitState = iota // its request was let in, or it is being closed
	waitsSilent                   // nothing of a request has arrived
	waitsStirred                  // a part of one has, or one that was not let in
)

func (i *idle) get() wait {
	i.mu.Lock()
	defer i.mu.Unlock()
	return i.wait
}

func (i *idle) set(w wait) {
	i.mu.Lock()
	defer i.mu.Unlock()
	i.wait = w
}

func (i *idle) begin() { i.set(wait{waitsSilent, time.Now()}) }
func (i *idle) end()   { i.set(wait{state: waitsNot}) }

// stir is called when something has arrived. It reports false if the connection was not waiting
// any more.
func (i *idle) stir() bool {
	i.mu.Lock()
	defer i.mu.Unlock()
	if i.wait.state == waitsNot {
		return false
	}
	i.wait.state = waitsStirred
	return true
}

// endIf ends a wait, and reports false if something has happened since it was seen.
func (i *idle) endIf(seen wait) bool {
	i.mu.Lock()
	defer i.mu.Unlock()
	if i.wait != seen {
		return false
	}
	i.wait = wait{state: waitsNot}
	return true
}

// closeIdle closes the connection if it still waits as it was seen to.
func (g *guard) closeIdle(seen wait) bool {
	socket := g.idle.socket.Load()
	if !g.idle.endIf(seen) {
		return false
	}
	if socket != nil {
		return socket.Expire()
	}
	conn := g.Conn
	if c, ok := conn.(*tls.Conn); ok {
		conn = c.NetConn() // to close the tls.Conn could take seconds, as it says goodbye
	}
	return conn.Close() == nil // the goroutine that reads from it notices, and tidies up
}

// holder returns whom a connection counts for. Before its first request, only its address is known.
// The connections of a trusted proxy carry the requests of many clients, so each of them counts for
// itself.
func (l *Limits) holder(at net.Addr) netip.AddrPort {
	tcp, ok := at.(*net.TCPAddr)
	if !ok {
		return netip.AddrPort{}
	}
	from := tcp.AddrPort()
	if l.IsProxy(from.Addr().Unmap()) {
		return from
	}
	return netip.AddrPortFrom(fairshare.Site(from.Addr()), 0)
}

// IsProxy reports whether an address is that of a trusted proxy.
func (l *Limits) IsProxy(at netip.Addr) bool {
	return slices.ContainsFunc(l.Proxies, func(p netip.Prefix) bool { return p.Contains(at) })
}

// idler is a connection that was seen waiting.
type idler struct {
	guard *guard
	wait  wait
	rank  int // how many connections its holder still has when it is this one's turn to be closed
}

// idle returns the connections that wait, and how many connections each holder has, whether they
// wait or not.
func (s *Server) idle() (all []idler, held map[netip.AddrPort]int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for g := range s.open {
		if w := g.idle.get(); w.state != waitsNot {
			all = append(all, idler{guard: g, wait: w})
		}
	}
	return all, maps.Clone(s.held)
}

// makeRoom closes the connection that has waited longest among those of the holder that has most of
// all. It reports false if no connection waits but those of holders that have fewer than the new
// one's. If refused is set, it chooses among the connections that are open only to be refused, and
// otherwise among all others. Each search for such connections also finds the next ones to close.
func (s *Server) makeRoom(refused bool, holder netip.AddrPort) bool {
	for range 2 { // all that an earlier search found may have sent something since
		for len(s.next[refused]) > 0 {
			next := s.next[refused][0]
			s.next[refused] = s.next[refused][1:]
			if s.hasFewer(next.guard.holder, holder) {
				continue
			}
			if closed := next.guard.closeIdle(next.wait); closed {
				s.cfg.MadeRoom()
				return true
			}
		}
		s.next[refused] = s.nextToClose(refused, holder)
	}
	return false
}

func (s *Server) hasFewer(holder, than netip.AddrPort) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.held[holder] < s.held[than]
}

// nextToClose returns the first sixteenth of the connections that makeRoom may close, in order.
func (s *Server) nextToClose(refused bool, holder netip.AddrPort) []idler {
	all, held := s.idle()
	all = slices.DeleteFunc(all, func(i idler) bool {
		return i.guard.refused != refused || held[i.guard.holder] < held[holder]
	})
	slices.SortFunc(all, func(x, y idler) int { return x.wait.since.Compare(y.wait.since) })
	for i := range all {
		holder := all[i].guard.holder
		all[i].rank = held[holder]
		held[holder]--
	}
	slices.SortStableFunc(all, func(x, y idler) int { return cmp.Compare(y.rank, x.rank) })
	return slices.Clone(all[:(len(all)+15)/16])
}

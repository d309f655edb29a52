package wire

import (
	"cmp"
	"crypto/tls"
	"maps"
	"net/netip"
	"slices"
)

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

package wire

import (
	"cmp"
	"crypto/tls"
	"maps"
	"net/netip"
	"slices"
)

// evictionCandidate is a connection that was seen waiting.
type evictionCandidate struct {
	conn   *httpConn
	status idleStatus
	rank   int // how many connections its holder still has when it is this one's turn to be closed
}

// idleConns returns the connections that wait, and how many connections each holder has, whether they
// wait or not.
func (s *Server) idleConns() (candidates []evictionCandidate, connsByClient map[netip.AddrPort]int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for c := range s.conns {
		if status := c.idle.get(); status.state != notIdle {
			candidates = append(candidates, evictionCandidate{conn: c, status: status})
		}
	}
	return candidates, maps.Clone(s.connsByClient)
}

// evictIdleConn closes the connection that has waited longest among those of the holder that has most of
// all. It reports false if no connection waits but those of holders that have fewer than the new
// one's. If refused is set, it chooses among the connections that are open only to be refused, and
// otherwise among all others. Each search for such connections also finds the next ones to close.
func (s *Server) evictIdleConn(overLimit bool, clientKey netip.AddrPort) bool {
	for range 2 { // all that an earlier search found may have sent something since
		for len(s.evictionQueues[overLimit]) > 0 {
			candidate := s.evictionQueues[overLimit][0]
			s.evictionQueues[overLimit] = s.evictionQueues[overLimit][1:]
			if s.hasFewerConns(candidate.conn.clientKey, clientKey) {
				continue
			}
			if closed := candidate.conn.closeIfStillIdle(candidate.status); closed {
				s.cfg.OnEvict()
				return true
			}
		}
		s.evictionQueues[overLimit] = s.findEvictionCandidates(overLimit, clientKey)
	}
	return false
}

func (s *Server) hasFewerConns(clientKey, other netip.AddrPort) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.connsByClient[clientKey] < s.connsByClient[other]
}

// findEvictionCandidates returns the first sixteenth of the connections that preemptFor may close, in order.
func (s *Server) findEvictionCandidates(overLimit bool, clientKey netip.AddrPort) []evictionCandidate {
	candidates, connsByClient := s.idleConns()
	candidates = slices.DeleteFunc(candidates, func(c evictionCandidate) bool {
		return c.conn.overLimit != overLimit || connsByClient[c.conn.clientKey] < connsByClient[clientKey]
	})
	slices.SortFunc(candidates, func(x, y evictionCandidate) int { return x.status.since.Compare(y.status.since) })
	for c := range candidates {
		clientKey := candidates[c].conn.clientKey
		candidates[c].rank = connsByClient[clientKey]
		connsByClient[clientKey]--
	}
	slices.SortStableFunc(candidates, func(x, y evictionCandidate) int { return cmp.Compare(y.rank, x.rank) })
	return slices.Clone(candidates[:(len(candidates)+15)/16])
}

// closeIfStillIdle closes the connection if it still waits as it was seen to.
func (c *httpConn) closeIfStillIdle(observed idleStatus) bool {
	socket := c.idle.socket.Load()
	if !c.idle.markBusyIfUnchanged(observed) {
		return false
	}
	if socket != nil {
		return socket.Expire()
	}
	conn := c.Conn
	if tlsConn, ok := conn.(*tls.Conn); ok {
		conn = tlsConn.NetConn() // to close the tls.Conn could take seconds, as it says goodbye
	}
	return conn.Close() == nil // the goroutine that reads from it notices, and tidies up
}

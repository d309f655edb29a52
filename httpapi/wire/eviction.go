package wire

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"
)

// evictionCandidate is a connection that was idle when the server last scanned its connections.
type evictionCandidate struct {
	conn         *httpConn
	status       idleStatus
	evictionRank int // higher ranks are evicted first; see findEvictionCandidates
}

// idleConns returns the idle connections, and the total number of connections (idle or busy) of
// each client.
func (s *Server) idleConns() (
	candidates []evictionCandidate, connsByClient map[netip.AddrPort]int,
) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for c := range s.conns {
		if status := c.idleTracker.currentStatus(); status.state != idleStateBusy {
			candidates = append(candidates, evictionCandidate{conn: c, status: status})
		}
	}
	return candidates, maps.Clone(s.connsByClient)
}

// evictIdleConn closes one idle connection to make room for a connection of the client clientKey,
// and reports whether it succeeded.
//
// The method picks the client with the most connections, and closes that client's longest-idle
// connection. It never evicts from a client that has fewer connections than clientKey. Charges play
// no part: one full TLS record would rank a real client above any number of silent ones.
//
// If overLimit is true, the candidates for eviction are the connections that were accepted above
// the connection limit (httpConn.isOverConnLimit). Otherwise the candidates are the connections
// that were accepted within the limit.
func (s *Server) evictIdleConn(overLimit bool, clientKey netip.AddrPort) bool {
	for mayScan := true; ; {
		candidate, ok := s.nextEvictionCandidate(overLimit, clientKey, &mayScan)
		if !ok {
			return false
		}
		if s.clientHasFewerConns(candidate.conn.clientKey, clientKey) {
			continue
		}
		if closed := candidate.conn.closeIfStillIdle(candidate.status); closed {
			// Its room is needed now, but net/http may hold on to it for another half second.
			s.removeConn(candidate.conn)
			s.cfg.OnEvict()
			return true
		}
	}
}

// nextEvictionCandidate takes a candidate from s.evictionQueues. Filling a queue requires a scan of
// all connections, so that is done only if the queue is empty and *mayScan is set. A scan clears
// *mayScan.
func (s *Server) nextEvictionCandidate(
	overLimit bool, clientKey netip.AddrPort, mayScan *bool,
) (candidate evictionCandidate, ok bool) {
	s.evictionMu.Lock()
	defer s.evictionMu.Unlock()
	queue := s.evictionQueues[overLimit]
	if len(queue) == 0 && *mayScan {
		queue, *mayScan = s.findEvictionCandidates(overLimit, clientKey), false
	}
	if len(queue) == 0 {
		return candidate, false
	}
	candidate, queue[0] = queue[0], evictionCandidate{} // the queue must not keep its buffers alive
	s.evictionQueues[overLimit] = queue[1:]
	return candidate, true
}

func (s *Server) clientHasFewerConns(clientKey, otherClientKey netip.AddrPort) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.connsByClient[clientKey] < s.connsByClient[otherClientKey]
}

// findEvictionCandidates ranks the connections that evictIdleConn may close, and returns the top
// 1/16 of them, highest rank first. If a client has n connections, the one that has been idle
// longest has rank n, the next one has rank n-1, and so on.
func (s *Server) findEvictionCandidates(
	isOverConnLimit bool, clientKey netip.AddrPort,
) []evictionCandidate {
	candidates, connsByClient := s.idleConns()
	candidates = slices.DeleteFunc(candidates, func(c evictionCandidate) bool {
		return c.conn.isOverConnLimit != isOverConnLimit ||
			connsByClient[c.conn.clientKey] < connsByClient[clientKey]
	})
	slices.SortFunc(candidates, func(x, y evictionCandidate) int {
		return x.status.since.Compare(y.status.since)
	})
	for i := range candidates {
		clientKey := candidates[i].conn.clientKey
		candidates[i].evictionRank = connsByClient[clientKey]
		connsByClient[clientKey]--
	}
	slices.SortStableFunc(candidates, func(x, y evictionCandidate) int {
		return cmp.Compare(y.evictionRank, x.evictionRank)
	})
	return slices.Clone(candidates[:(len(candidates)+15)/16])
}

// closeIfStillIdle closes the connection if its idle status still equals observedStatus. It reports
// whether the connection was closed.
func (c *httpConn) closeIfStillIdle(observedStatus idleStatus) bool {
	socket := c.idleTracker.socket.Load()
	if !c.idleTracker.markBusyIfUnchanged(observedStatus) {
		return false
	}
	if socket != nil && observedStatus.state == idleStateResponseDelayed {
		_ = c.Close() // does not block, because the connection is on the event loop
		return true
	}
	if socket != nil {
		return socket.ExpireParkTimeout()
	}
	if encrypted, isTLS := c.Conn.(*tlsConn); isTLS {
		defer encrypted.cancelHandshake() // which may be waiting for a slot instead of reading
	}
	// Closing is enough: the goroutine that is reading from the connection then gets an error and
	// cleans up. Bypass TLS, which can block for seconds while it sends close_notify.
	return withoutTLS(c.Conn).Close() == nil
}

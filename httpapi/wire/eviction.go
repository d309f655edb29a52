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

// evictIdleConn closes one idle connection to make room for a new connection, and reports whether
// it succeeded. clientKey identifies the client that opened the new connection.
//
// The method picks the client with the most connections, and closes that client's longest-idle
// connection. It never evicts from a client that has fewer connections than the new connection's
// client.
//
// If overLimit is true, the candidates for eviction are the connections that were accepted above
// the connection limit (httpConn.isOverConnLimit). Otherwise the candidates are the connections
// that were accepted within the limit.
//
// Finding candidates requires a scan of all connections. To avoid a scan on every call, the method
// keeps the unused candidates in s.evictionQueues.
func (s *Server) evictIdleConn(overLimit bool, clientKey netip.AddrPort) bool {
	// The queued candidates come from an earlier scan, and all of them may have become active in
	// the meantime. The second iteration therefore tries the candidates of a new scan.
	for range 2 {
		for len(s.evictionQueues[overLimit]) > 0 {
			candidate := s.evictionQueues[overLimit][0]
			s.evictionQueues[overLimit] = s.evictionQueues[overLimit][1:]
			if s.clientHasFewerConns(candidate.conn.clientKey, clientKey) {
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
	// Closing is enough: the goroutine that is reading from the connection then gets an error and
	// cleans up. Bypass TLS, which can block for seconds while it sends close_notify.
	return withoutTLS(c.Conn).Close() == nil
}

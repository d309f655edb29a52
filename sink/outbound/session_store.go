package outbound

import (
	"bytes"
	"container/list"
	"crypto/tls"
	"sync/atomic"
)

const (
	sessionBytesPerConnection = 4 << 10
	// maxSessionBytes is twice what a session with a typical certificate chain takes. The server
	// chooses the size of the chain and of the ticket.
	maxSessionBytes      = 16 << 10
	sessionOverheadBytes = 256 // the session struct, and its entries in the map and the list
)

// sessionStore holds one TLS session for each origin. It is guarded by ConnectionPool.mu.
//
// tls.NewLRUClientSessionCache would not do: it counts sessions instead of bytes, lets one account
// evict all others, and confuses the servers on different ports of one host.
type sessionStore struct {
	byOrigin map[origin]*list.Element
	byAge    list.List      // of *session, least recently stored first
	accounts usageByAccount // counts bytes
	size     int
}

// session is kept serialized, because parsed certificates take several times as much memory.
type session struct {
	origin        origin
	owner         *accountUsage
	ticket, state []byte
	parsedBytes   int // see pooledConn.resumptionBytes
}

func (s *session) size() int {
	return sessionOverheadBytes + len(s.origin.address) + len(s.ticket) + len(s.state)
}

// put stores a session. If it replaces another, it is charged to the same account as that one.
func (s *sessionStore) put(next *session, account string) {
	if previous := s.delete(next.origin); previous != nil {
		account = previous.owner.account
	}
	if s.byOrigin == nil {
		s.byOrigin = map[origin]*list.Element{}
	}
	s.byOrigin[next.origin] = s.byAge.PushBack(next)
	next.owner = s.accounts.charge(account, next.size())
	s.size += next.size()
}

// delete removes and returns the origin's session, or returns nil if there is none.
func (s *sessionStore) delete(key origin) *session {
	element := s.byOrigin[key]
	if element == nil {
		return nil
	}
	deleted := s.byAge.Remove(element).(*session)
	delete(s.byOrigin, key)
	s.accounts.charge(deleted.owner.account, -deleted.size())
	s.size -= deleted.size()
	return deleted
}

func (s *sessionStore) deleteTransport(t *Transport) {
	for key := range s.byOrigin {
		if key.transport == t {
			s.delete(key)
		}
	}
}

func (s *sessionStore) trim(maxBytes int) {
	for s.size > maxBytes {
		oldest := oldestOfLargestAccount(&s.byAge, func(s *session) int { return s.owner.amount })
		s.delete(oldest.origin)
	}
}

// originSessionCache is one connection's view of the sessionStore. It ignores the keys that
// crypto/tls passes. Before crypto/tls resumes a session, it checks that the session's certificate
// has not expired and that its CA is still trusted.
type originSessionCache struct {
	origin       origin
	conn         *pooledConn
	wasDiscarded atomic.Bool // crypto/tls has discarded the session, as after a failed handshake
	// hasStored makes Put ignore further tickets. A hostile server could send them endlessly.
	hasStored atomic.Bool
}

var _ tls.ClientSessionCache = (*originSessionCache)(nil)

func (c *originSessionCache) Get(string) (*tls.ClientSessionState, bool) {
	pool := c.origin.transport.Pool
	var stored *session
	pool.mu.Lock()
	if element := pool.sessions.byOrigin[c.origin]; element != nil {
		stored = element.Value.(*session)
	}
	pool.mu.Unlock()
	if stored == nil || c.conn.sessionCharge.set(stored.size()+stored.parsedBytes) != nil {
		return nil, false
	}
	state, err := tls.ParseSessionState(stored.state)
	if err != nil {
		return nil, false
	}
	resumable, err := tls.NewResumptionState(stored.ticket, state)
	return resumable, err == nil
}

func (c *originSessionCache) Put(_ string, resumable *tls.ClientSessionState) {
	pool := c.origin.transport.Pool
	if resumable == nil {
		c.wasDiscarded.Store(true)
		pool.mu.Lock()
		defer pool.mu.Unlock()
		pool.sessions.delete(c.origin)
		return
	}

	if c.hasStored.Swap(true) || c.conn.resumptionBytes == nil {
		return
	}

	ticket, state, err := resumable.ResumptionState()
	if err != nil {
		return
	}
	next := &session{origin: c.origin, ticket: ticket, parsedBytes: *c.conn.resumptionBytes}
	if next.state, err = state.Bytes(); err != nil || next.size() > maxSessionBytes {
		return
	}
	// Both slices are parts of larger buffers.
	next.ticket, next.state = bytes.Clone(next.ticket), bytes.Clone(next.state)

	pool.mu.Lock()
	defer pool.mu.Unlock()
	if !c.origin.transport.isClosed {
		pool.sessions.put(next, c.conn.owner.account)
		pool.sessions.trim(pool.limitLocked() * sessionBytesPerConnection)
	}
}

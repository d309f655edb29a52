package outbound

import (
	"container/list"
	"crypto/x509"
	"maps"
	"net"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"forebay/raftstate/fairshare"
)

const (
	// idleTimeout is shorter than the minute after which many load balancers close an idle
	// connection. A request that crossed with such a close would have an unknown outcome.
	idleTimeout = 50 * time.Second
	// closeTimeout limits the wait for a peer that does not read TLS's closing alert. The request
	// that waits may be another account's.
	closeTimeout = 10 * time.Millisecond
	// defaultConnectionLimit applies until ConnectionPool.SetLimit is called.
	defaultConnectionLimit = 1024
)

// ConnectionPool holds the connections and TLS sessions of all of a node's Transports. Its zero
// value is ready to use, and it is safe for concurrent use.
//
// One limit covers the connections that are being opened, busy and idle. A request never waits for
// room: the pool closes an idle connection of the account that has the most connections. If none
// is idle, the limit is exceeded, so the callers must limit their concurrent requests.
//
// Accounts reuse each other's idle connections, but a connection is always charged to the account
// that opened it. An account therefore cannot make another account's connections its own, and then
// have them evicted.
//
// A second limit covers the memory that connections take beyond BytesPerConnection each; see
// memory_charge.go. Above it, the pool closes even busy connections, whose requests then fail with
// sink.ErrConnectionTooLarge.
type ConnectionPool struct {
	mu           sync.Mutex
	limit        *int // nil means defaultConnectionLimit
	count        int
	accounts     usageByAccount           // counts connections
	idle         list.List                // of *pooledConn, least recently used first
	idleByOrigin map[origin][]*pooledConn // in the same order
	// shared has the HTTP/2 connection that takes an account's further requests to an origin. It is
	// busy or being opened.
	shared     map[sharingKey]*pooledConn
	http1Until map[origin]time.Time // see fallBackToHTTP1
	sessions   sessionStore

	totalExcess     int
	excessByAccount usageByAccount                // counts bytes
	withExcess      map[*pooledConn]*accountUsage // the values are in excessByAccount

	totalLingering     int            // see connectionsPerLingering
	lingeringByAccount usageByAccount // counts connections

	flushing fairshare.Pool // counts the bytes of closed sockets; see tcpSocket

	handshakeTurns handshakeTurns // has its own locks
}

// origin identifies the requests that may share connections and a TLS session.
type origin struct {
	transport   *Transport
	address     string // "host:port"
	usesTLS     bool
	offersHTTP2 bool
}

type sharingKey struct {
	origin  origin
	account string
}

// pooledConn is a connection that counts toward a ConnectionPool's limit.
type pooledConn struct {
	net.Conn // nil while the connection is being opened
	client   *http.ClientConn
	origin   origin
	owner    *accountUsage

	opened chan struct{} // closed when opening has succeeded or failed
	closed chan struct{}

	// These fields do not change once opened is closed.
	openErr         error // for the requests that wait; nil if they should try for themselves
	openedAt        time.Time
	addressValidity time.Duration // see minAddressValidity
	route           []*hop
	rootCAs         *x509.CertPool // the trusted CAs at the time of the handshake
	settingsAcked   chan struct{}  // nil for HTTP/1.1; see awaitSettings
	tls             *meteredConn   // nil without TLS
	tcp             *tcpSocket     // nil on a simulated network
	// resumptionBytes is the memory that the certificates take when a session is resumed. It is nil
	// if they are too large for a session.
	resumptionBytes *int

	// These charges belong to the goroutine that reads. chargedBytes is the sum of all charges.
	tlsCharge, sessionCharge memoryCharge
	protocol                 protocolMeter
	chargedBytes             atomic.Int64
	isTooLarge               atomic.Bool // the pool has closed the connection to free memory
	isReadingBody            atomic.Bool // of a response with HTTP/1.1

	totalRequests atomic.Int64
	bytesRead     atomic.Int64              // counted only for HTTP/2
	writes        atomic.Int64              // counts the writes that sent something
	failingSince  atomic.Pointer[time.Time] // see maxFailingDuration; nil after any other response
	hasSucceeded  atomic.Bool               // a request with HTTP/2 got a response that was not an error

	// These fields are guarded by ConnectionPool.mu.
	requests    int           // in flight
	sharedWith  string        // the account in its latest key in ConnectionPool.shared
	idleElement *list.Element // nil unless the connection is idle
	idleTimer   *time.Timer
	socket      net.Conn // nil until the connection is charged for anything that it reads
	excess      int      // bytes beyond BytesPerConnection
	isOpen      bool
	isRetired   bool // takes no more requests
	isRemoved   bool
}

func (c *pooledConn) isHTTP2() bool { return c.settingsAcked != nil }

func (c *pooledConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if c.isHTTP2() && c.bytesRead.Add(int64(n)) > c.totalRequests.Load()*readAllowancePerRequest {
		return 0, errHTTP2Flood
	}
	if c.tls != nil && n > 0 {
		c.tls.recordProgress()
	}
	if err := c.chargeForProtocol(p[:n]); err != nil {
		return 0, err
	}
	return n, err
}

func (c *pooledConn) Write(p []byte) (int, error) {
	n, err := c.Conn.Write(p)
	if n > 0 {
		if writes := c.writes.Add(1); writes == 2 && c.isHTTP2() {
			close(c.settingsAcked)
		}
	}
	return n, err
}

// Close is called by net/http, also when the peer closes an idle connection.
func (c *pooledConn) Close() error {
	defer c.origin.transport.Pool.remove(c)
	defer time.AfterFunc(closeTimeout, func() { _ = c.SetWriteDeadline(time.Now()) }).Stop()
	return c.Conn.Close()
}

// SetLimit sets the maximum number of connections, and closes idle connections that exceed it. TLS
// sessions may take sessionBytesPerConnection for each connection, and the connections' excess
// BytesPerConnection.
func (p *ConnectionPool) SetLimit(connections int) {
	p.mu.Lock()
	p.limit = &connections
	p.sessions.trim(connections * sessionBytesPerConnection)
	p.evictAndUnlock()
}

func (p *ConnectionPool) limitLocked() int {
	if p.limit == nil {
		return defaultConnectionLimit
	}
	return *p.limit
}

// nextStep tells a request what to do with the result of acquire.
type nextStep int

const (
	reuseConn nextStep = iota // use the connection, then call release or retire
	openConn                  // open it, call finishOpening, and on success go on as for reuseConn
	awaitConn                 // wait until another request has opened it, and call acquire again
)

// acquire finds a connection for a request, or makes room for a new one. Of the idle connections it
// takes the most recently used, so that those that the load does not need time out.
func (p *ConnectionPool) acquire(key origin, account string, mayWait bool) (*pooledConn, nextStep) {
	p.mu.Lock()
	defer p.evictAndUnlock()

	if key.offersHTTP2 && time.Now().Before(p.http1Until[key]) {
		key.offersHTTP2 = false
	}
	shared, idle := p.shared[sharingKey{key, account}], p.idleByOrigin[key]
	if key.offersHTTP2 && shared == nil && len(idle) == 0 && !p.mayOpenHTTP2Locked(account) {
		key.offersHTTP2 = false
		idle = p.idleByOrigin[key]
	}

	var conn *pooledConn
	next := reuseConn
	switch {
	case shared != nil && shared.isOpen:
		conn = shared
	case len(idle) > 0:
		conn = idle[len(idle)-1]
		p.unlistIdleLocked(conn)
	case shared != nil && mayWait:
		return shared, awaitConn
	default:
		p.count++
		conn, next = &pooledConn{origin: key, owner: p.accounts.charge(account, 1),
			opened: make(chan struct{}), closed: make(chan struct{})}, openConn
		conn.tlsCharge.conn, conn.sessionCharge.conn, conn.protocol.charge.conn = conn, conn, conn
	}

	conn.requests++
	conn.totalRequests.Add(1)
	conn.isReadingBody.Store(false)
	if key.offersHTTP2 && shared == nil {
		if p.shared == nil {
			p.shared = map[sharingKey]*pooledConn{}
		}
		p.shared[sharingKey{key, account}], conn.sharedWith = conn, account
	}
	return conn, next
}

func (p *ConnectionPool) finishOpening(conn *pooledConn, isOpen bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	conn.isOpen = isOpen
	if !isOpen {
		p.removeLocked(conn)
	} else if !conn.isHTTP2() {
		p.stopSharingLocked(conn)
		conn.origin.offersHTTP2 = false
	}
	close(conn.opened)
}

// stopSharing keeps further requests off a connection until it has become idle.
func (p *ConnectionPool) stopSharing(conn *pooledConn) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.stopSharingLocked(conn)
}

func (p *ConnectionPool) stopSharingLocked(conn *pooledConn) {
	if key := (sharingKey{conn.origin, conn.sharedWith}); p.shared[key] == conn {
		delete(p.shared, key)
	}
}

// retire is like release, but the connection takes no more requests.
func (p *ConnectionPool) retire(conn *pooledConn) {
	p.mu.Lock()
	conn.isRetired = true
	p.stopSharingLocked(conn)
	p.mu.Unlock()
	p.release(conn)
}

// release ends a request's use of a connection. After the last request, the connection becomes
// idle, or is closed if it cannot be used again.
func (p *ConnectionPool) release(conn *pooledConn) {
	// An idle connection is not charged for a request that the server has left unread.
	isReusable := conn.client.Available() > 0 && (conn.tcp == nil || !conn.tcp.hasBacklog())
	p.mu.Lock()
	conn.requests--
	if conn.requests > 0 {
		p.mu.Unlock()
		return
	}
	p.stopSharingLocked(conn)
	if !isReusable || conn.isRetired || conn.isRemoved || conn.origin.transport.isClosed {
		p.mu.Unlock()
		_ = conn.client.Close()
		return
	}
	if p.idleByOrigin == nil {
		p.idleByOrigin = map[origin][]*pooledConn{}
	}
	p.idleByOrigin[conn.origin] = append(p.idleByOrigin[conn.origin], conn)
	conn.idleElement = p.idle.PushBack(conn)
	if conn.idleTimer == nil {
		conn.idleTimer = time.AfterFunc(idleTimeout, func() { p.closeIfIdle(conn) })
	} else {
		conn.idleTimer.Reset(idleTimeout)
	}
	p.evictAndUnlock()
}

func (p *ConnectionPool) closeIfIdle(conn *pooledConn) {
	p.mu.Lock()
	isIdle := conn.idleElement != nil
	p.unlistIdleLocked(conn)
	p.mu.Unlock()
	if isIdle {
		_ = conn.client.Close()
	}
}

func (p *ConnectionPool) closeTransport(t *Transport) {
	var conns []*pooledConn
	p.mu.Lock()
	t.isClosed = true
	p.sessions.deleteTransport(t)
	maps.DeleteFunc(p.http1Until, func(key origin, _ time.Time) bool { return key.transport == t })
	for key, idle := range p.idleByOrigin {
		if key.transport == t {
			conns = append(conns, idle...)
		}
	}
	p.mu.Unlock()
	for _, conn := range conns {
		p.closeIfIdle(conn)
	}
}

// evictAndUnlock closes idle connections until the pool is within its limit or none is idle, and
// connections with an excess until the rest fit in the reserve.
func (p *ConnectionPool) evictAndUnlock() {
	var evicted []*pooledConn
	for p.count > p.limitLocked() && p.idle.Len() > 0 {
		conn := oldestOfLargestAccount(&p.idle, func(c *pooledConn) int { return c.owner.amount })
		p.removeLocked(conn)
		evicted = append(evicted, conn)
	}
	var sockets []net.Conn
	for p.totalExcess > p.limitLocked()*BytesPerConnection {
		conn := p.firstToFreeLocked()
		conn.isTooLarge.Store(true)
		p.removeLocked(conn)
		if conn.socket != nil {
			sockets = append(sockets, conn.socket)
		}
	}
	p.mu.Unlock()
	for _, conn := range evicted {
		_ = conn.client.Close()
	}
	for _, socket := range sockets {
		_ = socket.Close()
	}
}

// remove stops counting a connection. It may be called more than once.
func (p *ConnectionPool) remove(conn *pooledConn) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.removeLocked(conn)
}

func (p *ConnectionPool) removeLocked(conn *pooledConn) {
	if conn.isRemoved {
		return
	}
	conn.isRemoved = true
	close(conn.closed)
	p.stopSharingLocked(conn)
	p.unlistIdleLocked(conn)
	p.setExcessLocked(conn, 0)
	p.count--
	p.accounts.charge(conn.owner.account, -1)
}

func (p *ConnectionPool) unlistIdleLocked(conn *pooledConn) {
	if conn.idleElement == nil {
		return
	}
	conn.idleTimer.Stop()
	p.idle.Remove(conn.idleElement)
	conn.idleElement = nil
	conns := p.idleByOrigin[conn.origin]
	i := slices.Index(conns, conn)
	if len(conns) == 1 {
		delete(p.idleByOrigin, conn.origin)
	} else {
		p.idleByOrigin[conn.origin] = slices.Delete(conns, i, i+1)
	}
}

// usageByAccount has an entry for each account that holds some of a resource.
type usageByAccount map[string]*accountUsage

type accountUsage struct {
	account string
	amount  int
}

// charge adds amount, which may be negative, to an account's usage.
func (u *usageByAccount) charge(account string, amount int) *accountUsage {
	if *u == nil {
		*u = usageByAccount{}
	}
	usage := (*u)[account]
	if usage == nil {
		usage = &accountUsage{account: account}
		(*u)[account] = usage
	}
	usage.amount += amount
	if usage.amount == 0 {
		delete(*u, account)
	}
	return usage
}

// oldestOfLargestAccount returns the first of the items whose owner has the highest usage. The
// list must not be empty. Each call accompanies a handshake, which costs far more than the scan.
func oldestOfLargestAccount[T any](items *list.List, ownerUsage func(T) int) (oldest T) {
	highest := -1
	for e := items.Front(); e != nil; e = e.Next() {
		item := e.Value.(T)
		if usage := ownerUsage(item); usage > highest {
			oldest, highest = item, usage
		}
	}
	return oldest
}

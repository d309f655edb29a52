package sink

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"slices"
)

// A server decides how much memory a connection to it takes: two bytes of a certificate can become
// 160, and five bytes of a header 128. So every byte that arrives is charged to its connection
// before it is parsed, at the worst rate of the layer that will parse it:
//
//	TLS records and handshake messages    meteredConn
//	a stored session                      originSessionCache.Get
//	HTTP headers and HTTP/2 frames        pooledConn.chargeForProtocol
//	a response, until its body is closed  releasingBody, ReadBody
//
// A connection may take BytesPerConnection. The rest, its excess, comes from a reserve of the same
// size for each connection of the pool's limit. Ordinary servers cannot use up the reserve. If
// others do, the pool closes connections that have an excess: see ConnectionPool.
//
// TestRemotePartiesCannotExceedTheirCharge lists everything that a remote party can make a node
// keep, here and elsewhere, and checks the rates against the heap.

const (
	// BytesPerConnection is the memory that an ordinary connection takes with one request.
	BytesPerConnection = 64 << 10
	// fixedConnectionBytes is the part of BytesPerConnection that does not depend on the server:
	// goroutines, write buffers and keys.
	fixedConnectionBytes = 36 << 10

	// bytesPerHeaderField is the entry of a field in an http.Header, without its text.
	bytesPerHeaderField = 160
	gzipReaderBytes     = 56 << 10
)

// errConnectionTooLarge is the error of a request whose connection the pool has closed.
var errConnectionTooLarge = errors.New("the server's certificates or responses take too much " +
	"memory for this many connections")

// memoryCharge is the part of a connection's memory for which one layer accounts. It is not safe
// for concurrent use, but different charges of a connection are.
type memoryCharge struct {
	conn  *pooledConn
	bytes int
}

// set changes the charge. It returns errConnectionTooLarge if the pool has closed the connection
// to free memory, now or earlier. The caller must then not parse what it has charged for.
func (c *memoryCharge) set(bytes int) error {
	if delta := int64(bytes - c.bytes); delta != 0 {
		c.bytes = bytes
		total := c.conn.chargedBytes.Add(delta)
		if max(total, total-delta) > BytesPerConnection-fixedConnectionBytes {
			c.conn.origin.transport.Pool.updateExcess(c.conn)
		}
	}
	return c.conn.explain(nil)
}

// explain returns err, unless the pool has closed the connection to free memory.
func (c *pooledConn) explain(err error) error {
	if c.isTooLarge.Load() {
		return errConnectionTooLarge
	}
	return err
}

// openingConnKey is the key of the *pooledConn in the context that Transport.Connect gets.
type openingConnKey struct{}

func openingConn(ctx context.Context) *pooledConn {
	conn, _ := ctx.Value(openingConnKey{}).(*pooledConn)
	return conn
}

// setSocket tells the pool what to close in order to free a connection's memory.
func (p *ConnectionPool) setSocket(conn *pooledConn, socket net.Conn) {
	p.mu.Lock()
	defer p.mu.Unlock()
	conn.socket = socket
}

func (p *ConnectionPool) updateExcess(conn *pooledConn) {
	p.mu.Lock()
	defer p.evictAndUnlock()
	if !conn.isRemoved {
		excess := fixedConnectionBytes + int(conn.chargedBytes.Load()) - BytesPerConnection
		p.setExcessLocked(conn, max(excess, 0))
	}
}

func (p *ConnectionPool) setExcessLocked(conn *pooledConn, excess int) {
	if excess == conn.excess {
		return
	}
	usage := p.excessByAccount.charge(conn.owner.account, excess-conn.excess)
	p.totalExcess += excess - conn.excess
	conn.excess = excess
	if excess == 0 {
		delete(p.withExcess, conn)
		return
	}
	if p.withExcess == nil {
		p.withExcess = map[*pooledConn]*accountUsage{}
	}
	p.withExcess[conn] = usage
}

// firstToFreeLocked returns the connection to close when the reserve is used up.
func (p *ConnectionPool) firstToFreeLocked() (first *pooledConn) {
	var highest [3]int
	for conn, usage := range p.withExcess {
		rank := [3]int{0, usage.amount, conn.excess}
		if conn.idleElement != nil {
			rank[0] = 1
		}
		if slices.Compare(rank[:], highest[:]) > 0 {
			first, highest = conn, rank
		}
	}
	return first
}

// protocolMeter counts what a connection has received since its latest request began.
type protocolMeter struct {
	requests     int64 // the value of pooledConn.totalRequests for which the counts hold
	bytes, lines int
	charge       memoryCharge
}

// chargeForProtocol charges for what net/http may make of data that has just arrived. The charge
// never shrinks, because net/http keeps its buffers.
func (c *pooledConn) chargeForProtocol(data []byte) error {
	if requests := c.totalRequests.Load(); requests != c.protocol.requests {
		c.protocol.requests, c.protocol.bytes, c.protocol.lines = requests, 0, 0
	}
	var charge int
	switch received := c.protocol.bytes + len(data); {
	case c.isHTTP2():
		// The header of a frame is enough to allocate all of it. One byte can stand for a whole
		// field, until the fields reach maxResponseHeaderBytes. An unfinished field may have a name
		// and a value of that size.
		c.protocol.bytes = received
		charge = http2Config.MaxReadFrameSize + min(80*received, 40<<10) +
			2*min(received, 2*maxResponseHeaderBytes)
	case !c.isReadingBody.Load():
		c.protocol.bytes = received
		c.protocol.lines += bytes.Count(data, []byte{'\n'})
		charge = 3*received + bytesPerHeaderField*c.protocol.lines
	}
	return c.protocol.charge.set(max(charge, c.protocol.charge.bytes))
}

// responseBytes returns the memory that a response takes without its body.
func responseBytes(resp *http.Response) int {
	size := bytesPerHeaderField * len(resp.Trailer) // the announced names
	if resp.Uncompressed {
		size += gzipReaderBytes
	}
	for name, values := range resp.Header {
		for _, value := range values {
			size += bytesPerHeaderField + len(name) + len(value)
		}
	}
	return size
}

// ReadBody reads up to maxBytes of the body of a response from a Transport, and charges them to the
// response's connection until the body is closed. After an error, it returns what it has read.
func ReadBody(resp *http.Response, maxBytes int64) ([]byte, error) {
	if body, ok := resp.Body.(*releasingBody); ok {
		body.isKept = true
	}
	return io.ReadAll(io.LimitReader(resp.Body, maxBytes))
}

package outbound

import (
	"bytes"
	"cmp"
	"context"
	"io"
	"net"
	"net/http"

	"forebay/sink"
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
// size for each connection of the pool's limit. Many ordinary connections have an excess, but too
// little to use up the reserve. If others do, the pool closes connections: see firstToFreeLocked.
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
	// With HTTP/2, one byte can stand for a whole field, until the fields reach
	// maxResponseHeaderBytes. An unfinished field may have a name and a value of that size.
	bytesPerHTTP2Field  = 80
	maxHTTP2FieldsBytes = 40 << 10
	maxHTTP2TextBytes   = 2 * maxResponseHeaderBytes

	// maxOrdinaryExcess is so low that an account's third of the requests cannot use up the reserve
	// with ordinary connections.
	maxOrdinaryExcess = 2 * BytesPerConnection
)

// memoryCharge is the part of a connection's memory for which one layer accounts. It is not safe
// for concurrent use, but different charges of a connection are.
type memoryCharge struct {
	conn  *pooledConn
	bytes int
}

// set changes the charge. It returns sink.ErrConnectionTooLarge if the pool has closed the
// connection to free memory, now or earlier. The caller must then not parse what it has charged
// for.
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
		return sink.ErrConnectionTooLarge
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

// firstToFreeLocked returns the connection to close when the reserve is used up. Those with more
// than maxOrdinaryExcess go first. In each of the two groups, idle connections go before busy ones,
// and larger before smaller, except that large ones are taken from the account with the most.
//
// No single account can therefore interrupt a request on an ordinary connection. No number of
// accounts can if that connection's excess is within BytesPerConnection.
func (p *ConnectionPool) firstToFreeLocked() (first *pooledConn) {
	type rank struct{ isLarge, isIdle, accountExcess, excess int }
	var highest rank
	for conn, usage := range p.withExcess {
		r := rank{excess: conn.excess}
		if conn.excess > maxOrdinaryExcess {
			r.isLarge, r.accountExcess = 1, usage.amount
		}
		if conn.idleElement != nil {
			r.isIdle = 1
		}
		if cmp.Or(r.isLarge-highest.isLarge, r.isIdle-highest.isIdle,
			r.accountExcess-highest.accountExcess, r.excess-highest.excess) > 0 {
			first, highest = conn, r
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
		// The header of a frame is enough to allocate all of it. A buffer may be twice as large as
		// its content.
		c.protocol.bytes = received
		charge = http2Config.MaxReadFrameSize + 2*min(received, maxHTTP2TextBytes) +
			min(bytesPerHTTP2Field*received, maxHTTP2FieldsBytes)
	case !c.isReadingBody.Load():
		// The text is in a line buffer, and in the field that is made of it.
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

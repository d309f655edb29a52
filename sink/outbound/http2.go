package outbound

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"regexp"
	"strings"
	"sync/atomic"
	"time"

	"forebay/sink"
)

const (
	// http1FallbackDuration is how long an origin gets HTTP/1.1 after HTTP/2 did not work.
	http1FallbackDuration = time.Hour
	maxHTTP1Origins       = 10_000
	// settingsTimeout limits the wait for a server's first HTTP/2 frame.
	settingsTimeout = 2 * time.Second
	// maxDialWaits limits how often a request waits for another request's dial, only to find the
	// new connection full. A server may allow very few streams.
	maxDialWaits = 3
	// stalledBodyTimeout is how long an HTTP/2 response body may stay open after its context has
	// ended. Reading or closing the body writes to the connection and ignores the context, so it
	// blocks if the server has stopped reading.
	stalledBodyTimeout = time.Second
	// readAllowancePerRequest is how much an HTTP/2 server may send per request, on average.
	// It could otherwise keep the node busy with endless frames, even on an idle connection.
	readAllowancePerRequest = 128 << 10
)

var http2Config = http.HTTP2Config{
	// The defaults would let a server make the client buffer megabytes.
	MaxReadFrameSize:          16 << 10,
	MaxReceiveBufferPerStream: 32 << 10,
	SendPingTimeout:           15 * time.Second,
	PingTimeout:               15 * time.Second,
}

var (
	errHTTP2Unusable = errors.New("the server offers HTTP/2 but does not speak it")
	errHTTP2Flood    = errors.New("the server sent too much data")
)

// Error codes of RFC 9113 §7.
const (
	codeRefusedStream  = 0x7
	codeHTTP11Required = 0xd
)

// streamError has the fields of net/http's unexported error for a reset stream, which errors.As
// converts to any such struct.
type streamError struct {
	StreamID uint32
	Code     uint32
	Cause    error
}

func (streamError) Error() string { return "stream error" }

// isUnprocessed reports whether an HTTP/2 error guarantees that the server has not processed the
// request (RFC 9113 §8.7). net/http does not export the errors that are recognized by their text.
func isUnprocessed(err error) bool {
	if reset, ok := errors.AsType[streamError](err); ok {
		return reset.Code == codeRefusedStream || reset.Code == codeHTTP11Required
	}
	text := err.Error()
	return text == "http2: Transport received Server's graceful shutdown GOAWAY" ||
		text == "http2: client conn not usable"
}

// suggestsBrokenHTTP2 reports whether a request might not have failed with HTTP/1.1. hasSucceeded
// tells whether the connection has carried a successful request.
func suggestsBrokenHTTP2(ctx context.Context, err error, hasSucceeded bool) bool {
	if reset, ok := errors.AsType[streamError](err); ok {
		return reset.Code != codeRefusedStream
	}
	if errors.Is(ctx.Err(), context.Canceled) || isUnprocessed(err) ||
		errors.Is(err, sink.ErrConnectionTooLarge) {
		return false
	}
	_, isNetErr := errors.AsType[net.Error](err) // includes timeouts
	isConnectionLost := isNetErr || errors.Is(err, io.ErrUnexpectedEOF) ||
		strings.Contains(err.Error(), "connection lost")
	return !isConnectionLost || !hasSucceeded
}

// awaitSettings waits until the server's SETTINGS frame has been applied. Until then, the limit on
// streams is unknown, and so is whether the server speaks HTTP/2 at all. The first write after the
// client's preface is the acknowledgment of that frame (RFC 9113 §3.4).
func (c *pooledConn) awaitSettings(ctx context.Context) error {
	select {
	case <-c.settingsAcked:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	case <-c.closed:
	case <-time.After(settingsTimeout):
	}
	return errHTTP2Unusable
}

// fallBackToHTTP1 makes new requests to an origin use HTTP/1.1 for http1FallbackDuration.
func (p *ConnectionPool) fallBackToHTTP1(key origin) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.http1Until == nil {
		p.http1Until = map[origin]time.Time{}
	}
	for other := range p.http1Until {
		if len(p.http1Until) < maxHTTP1Origins {
			break
		}
		delete(p.http1Until, other)
	}
	p.http1Until[key] = time.Now().Add(http1FallbackDuration)
}

// net/http does not stop a connection's ping timer when the connection is closed, so its HTTP/2
// state lingers in memory for SendPingTimeout. Nothing can free it earlier. Instead, an account
// gets no new HTTP/2 connections while it has more than its share of the lingering ones.
//
// One connection may linger for every connectionsPerLingering of the pool's limit. Its buffers take
// at most twice BytesPerConnection.
const connectionsPerLingering = 4

func (p *ConnectionPool) mayOpenHTTP2Locked(account string) bool {
	usage := p.lingeringByAccount[account]
	return usage == nil || usage.amount < p.limitLocked()/connectionsPerLingering-p.totalLingering
}

func (p *ConnectionPool) addLingering(account string, n int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.lingeringByAccount.charge(account, n)
	p.totalLingering += n
}

// detachableConn is the connection that net/http gets for HTTP/2. Once closed, it no longer refers
// to the pooledConn, whose TLS state would otherwise linger too.
type detachableConn struct {
	conn          atomic.Pointer[pooledConn]
	local, remote net.Addr
}

func newDetachableConn(conn *pooledConn) *detachableConn {
	c := &detachableConn{local: conn.LocalAddr(), remote: conn.RemoteAddr()}
	c.conn.Store(conn)
	return c
}

func (c *detachableConn) Read(p []byte) (int, error) {
	if conn := c.conn.Load(); conn != nil {
		return conn.Read(p)
	}
	return 0, net.ErrClosed
}

func (c *detachableConn) Write(p []byte) (int, error) {
	if conn := c.conn.Load(); conn != nil {
		return conn.Write(p)
	}
	return 0, net.ErrClosed
}

func (c *detachableConn) Close() error {
	conn := c.conn.Swap(nil)
	if conn == nil {
		return net.ErrClosed
	}
	pool, account := conn.origin.transport.Pool, conn.owner.account
	pool.addLingering(account, 1)
	time.AfterFunc(http2Config.SendPingTimeout, func() { pool.addLingering(account, -1) })
	return conn.Close()
}

func (c *detachableConn) LocalAddr() net.Addr  { return c.local }
func (c *detachableConn) RemoteAddr() net.Addr { return c.remote }

// net/http sets no deadline with http2Config.
func (*detachableConn) SetDeadline(time.Time) error      { return errors.ErrUnsupported }
func (*detachableConn) SetReadDeadline(time.Time) error  { return errors.ErrUnsupported }
func (*detachableConn) SetWriteDeadline(time.Time) error { return errors.ErrUnsupported }

// FilterHTTP2Log wraps the output of the standard log package, whose flags must be 0. It drops the
// lines that net/http logs for each bad frame, with which a receiver could flood the log.
func FilterHTTP2Log(w io.Writer) io.Writer { return http2LogFilter{w} }

type http2LogFilter struct{ next io.Writer }

var badFrameLogPattern = regexp.MustCompile(
	`^(Transport: unhandled response frame|protocol error: received|http2: Transport received)`)

func (f http2LogFilter) Write(line []byte) (int, error) {
	if badFrameLogPattern.Match(line) {
		return len(line), nil
	}
	return f.next.Write(line)
}

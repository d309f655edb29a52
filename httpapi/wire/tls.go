package wire

import (
	"context"
	"crypto/tls"
	"errors"
	"net"

	"forebay/httpapi/problem"
)

// TLSServer is like tls.Server, but returns a connection that a Server can move onto its event
// loop. The Server performs the handshake. config should use AdmitClientHello.
func TLSServer(conn net.Conn, config *tls.Config) net.Conn {
	t := &transport{Conn: conn}
	input := &tlsInput{Conn: t}
	return &tlsConn{Conn: tls.Server(input, config), input: input, transport: t}
}

// tlsConn is a TLS connection over a transport.
type tlsConn struct {
	*tls.Conn
	input     *tlsInput
	transport *transport
	state     *tls.ConnectionState // nil until tlsState is called

	cancelHandshake context.CancelFunc // set by Server.serveConn
}

func (c *tlsConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if n > 0 {
		c.input.bytesWithoutData = 0
	}
	return n, err
}

// withoutTLS returns the connection underneath TLS, or conn itself if conn is not encrypted.
func withoutTLS(conn net.Conn) net.Conn {
	if c, ok := conn.(*tlsConn); ok {
		return c.transport.Conn
	}
	return conn
}

// tlsState returns the value of http.Request.TLS for requests on conn, which is nil if conn is not
// encrypted. The handshake must be complete.
func tlsState(conn net.Conn) *tls.ConnectionState {
	c, ok := conn.(*tlsConn)
	if !ok {
		return nil
	}
	if c.state == nil {
		c.state = new(c.ConnectionState())
	}
	return c.state
}

// handshake performs the TLS handshake on conn, which is c.Conn, and reports whether it succeeded.
// The connection can be evicted during the handshake, and is marked as busy after a successful one.
func (c *httpConn) handshake(ctx context.Context, conn *tlsConn, h *pendingHandshake) (ok bool) {
	defer func() {
		if v := recover(); v != nil {
			c.server.logPanic(v)
		}
	}()
	conn.input.handshake = h
	defer func() {
		h.end()
		conn.input.handshake = nil
	}()
	if err := conn.HandshakeContext(ctx); err != nil {
		c.rejectPlaintext(err)
		return false
	}
	conn.input.handshakeDone = true
	status := c.idleTracker.currentStatus()
	return status.state != idleStateBusy && c.idleTracker.markBusyIfUnchanged(status)
}

// rejectPlaintext sends an error response if err shows that the client sent unencrypted HTTP to a
// TLS port.
func (c *httpConn) rejectPlaintext(err error) {
	recordErr, ok := errors.AsType[tls.RecordHeaderError](err)
	// An HTTP request starts with an uppercase method name, whereas a TLS record starts with a
	// small content type number.
	if !ok || recordErr.Conn == nil || recordErr.RecordHeader[0] < 'A' {
		return
	}
	c.state.Store(connStateLastResponseWritten)
	p := problem.New(problem.Malformed, "This port requires TLS. Use an https:// URL.")
	_, _ = recordErr.Conn.Write(c.server.renderProblem(p))
}

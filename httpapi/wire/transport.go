package wire

import (
	"errors"
	"net"
	"os"

	"forebay/httpapi/wire/reactor"
)

// transport is a TCP connection that can move onto the event loop and off it again. It remains the
// same net.Conn throughout, so a tls.Conn on top of it keeps its session and its buffered input.
//
// Off the event loop, a transport blocks like any net.Conn. On the event loop, it never blocks,
// ignores deadlines, and may be used only by the goroutine that owns the socket.
type transport struct {
	net.Conn               // closed or nil while the connection is on the event loop
	socket   *reactor.Conn // nil unless the connection is on the event loop
	// drained is true if a read has emptied the socket since the last event. Another read would
	// waste a system call.
	drained bool
	unsent  []byte // bytes that Write has accepted, but that did not fit in the send buffer
}

var (
	// errWouldBlock means that no input is available yet. It is a timeout, because a tls.Conn stays
	// usable after a read has timed out, even in the middle of a record.
	errWouldBlock       = os.ErrDeadlineExceeded
	errClientNotReading = errors.New("the client keeps sending but does not read")
)

func (t *transport) Read(p []byte) (int, error) {
	switch {
	case t.socket == nil:
		return t.Conn.Read(p)
	case len(t.unsent) > readBufferSize:
		// A tls.Conn responds to key updates while it reads. Those responses must not pile up.
		return 0, errClientNotReading
	case t.drained:
		return 0, errWouldBlock
	}
	n, err := t.socket.Read(p)
	t.drained = n < len(p)
	if n == 0 && err == nil {
		return 0, errWouldBlock
	}
	return n, err
}

// Write accepts all of p even if the send buffer is full, because a tls.Conn cannot resume a
// partial write. The remainder is sent once the connection has left the event loop.
func (t *transport) Write(p []byte) (n int, err error) {
	if t.socket == nil {
		if err := t.flush(); err != nil {
			return 0, err
		}
		return t.writeBlocking(p)
	}
	if len(t.unsent) == 0 {
		if n, err = t.socket.Write(p); err != nil {
			return n, err
		}
	}
	t.unsent = append(t.unsent, p[n:]...)
	return len(p), nil
}

// flush blocks until the unsent bytes are written. The connection must be off the event loop.
func (t *transport) flush() error {
	if len(t.unsent) == 0 {
		return nil
	}
	_, err := t.writeBlocking(t.unsent)
	t.unsent = nil
	return err
}

// writeBlocking closes the connection if the write fails. Otherwise, closing the tls.Conn would
// wait again for the same client, in order to send close_notify.
func (t *transport) writeBlocking(p []byte) (int, error) {
	n, err := t.Conn.Write(p)
	if err != nil {
		_ = t.Conn.Close()
	}
	return n, err
}

// detach takes the connection off the event loop. If detach fails, the connection is closed.
func (t *transport) detach() error {
	conn, err := t.socket.Detach()
	t.socket = nil
	if err == nil {
		t.Conn = conn
	}
	return err
}

func (t *transport) LocalAddr() net.Addr {
	if t.Conn == nil {
		return t.socket.LocalAddr()
	}
	return t.Conn.LocalAddr()
}

// CloseWrite half-closes the connection, which must be off the event loop.
func (t *transport) CloseWrite() error { return closeWrite(t.Conn) }

func (t *transport) Close() error {
	if t.socket == nil {
		return t.Conn.Close()
	}
	t.socket.Close()
	return nil
}

package sim

import (
	"io"
	"net"
	"os"
	"sync"
	"syscall"
	"time"
)

// bufferSize is the number of unread bytes that a connection holds before Write blocks. It equals
// Linux's default maximum for a TCP send buffer.
const bufferSize = 4 << 20

// conn is one end of a connection. Network.mu guards all of its fields.
type conn struct {
	network      *Network
	host         string
	addr         net.Addr
	peer         *conn
	stateChanged *sync.Cond

	unread      []byte // bytes that the peer has written and this end has not read yet
	closed      bool
	writeClosed bool
	wasReset    bool
	onReset     func() // called when the connection is reset; may be nil

	readDeadline, writeDeadline deadline
}

func (c *conn) Read(p []byte) (int, error) {
	c.network.mu.Lock()
	defer c.network.mu.Unlock()
	for ; ; c.stateChanged.Wait() {
		if err := c.checkOpenAndBeforeDeadline("read", &c.readDeadline); err != nil {
			return 0, err
		}
		switch {
		case c.isPartitioned():
		case len(c.unread) > 0 || len(p) == 0:
			if len(c.unread) >= bufferSize {
				c.peer.stateChanged.Broadcast()
			}
			n := copy(p, c.unread)
			if c.unread = c.unread[n:]; len(c.unread) == 0 {
				c.unread = nil // for tests that measure the heap
			}
			return n, nil
		case c.peer.writeClosed:
			return 0, io.EOF
		}
	}
}

func (c *conn) Write(p []byte) (int, error) {
	c.network.mu.Lock()
	defer c.network.mu.Unlock()
	for written := 0; ; c.stateChanged.Wait() {
		if err := c.checkOpenAndBeforeDeadline("write", &c.writeDeadline); err != nil {
			return written, err
		}
		if c.writeClosed {
			return written, c.opError("write", syscall.EPIPE)
		}
		n := min(len(p)-written, bufferSize-len(c.peer.unread))
		c.peer.unread = append(c.peer.unread, p[written:written+n]...)
		c.peer.stateChanged.Broadcast()
		written += n
		if written == len(p) {
			return written, nil
		}
		if c.peer.closed && !c.isPartitioned() {
			return written, c.opError("write", syscall.EPIPE)
		}
	}
}

// checkOpenAndBeforeDeadline returns an error if the connection is closed or reset, or if the
// deadline d has passed. A read or write must then fail with that error.
func (c *conn) checkOpenAndBeforeDeadline(op string, d *deadline) error {
	switch {
	case c.closed:
		return c.opError(op, net.ErrClosed)
	case c.wasReset:
		return c.opError(op, syscall.ECONNRESET)
	case !d.at.IsZero() && !time.Now().Before(d.at):
		return c.opError(op, os.ErrDeadlineExceeded)
	}
	return nil
}

func (c *conn) isPartitioned() bool { return c.network.isPartitioned(c.host, c.peer.host) }

func (c *conn) opError(op string, err error) error {
	return &net.OpError{Op: op, Net: "tcp", Source: c.addr, Addr: c.peer.addr, Err: err}
}

// CloseWrite shuts down the sending side, like net.TCPConn.CloseWrite.
func (c *conn) CloseWrite() error {
	c.network.mu.Lock()
	defer c.network.mu.Unlock()
	c.writeClosed = true
	c.peer.stateChanged.Broadcast()
	return nil
}

func (c *conn) Close() error {
	c.network.mu.Lock()
	defer c.network.mu.Unlock()
	c.close()
	return nil
}

func (c *conn) close() {
	c.closed, c.writeClosed = true, true
	c.setDeadline(&c.readDeadline, time.Time{})
	c.setDeadline(&c.writeDeadline, time.Time{})
	delete(c.network.conns, c)
	if c.peer.closed { // for tests that measure the heap
		c.unread, c.peer.unread = nil, nil
	}
	c.stateChanged.Broadcast()
	c.peer.stateChanged.Broadcast()
}

func (c *conn) abort() {
	c.wasReset, c.unread = true, nil
	if c.onReset != nil {
		c.onReset()
	}
	c.stateChanged.Broadcast()
}

type deadline struct {
	at    time.Time
	timer *time.Timer // wakes blocked reads or writes when the deadline passes
}

func (c *conn) setDeadline(d *deadline, at time.Time) {
	d.at = at
	if d.timer != nil {
		d.timer.Stop()
	}
	switch wait := time.Until(at); {
	case at.IsZero():
	case wait <= 0:
		c.stateChanged.Broadcast()
	case d.timer != nil:
		d.timer.Reset(wait)
	default:
		d.timer = time.AfterFunc(wait, func() {
			c.network.mu.Lock()
			defer c.network.mu.Unlock()
			c.stateChanged.Broadcast()
		})
	}
}

func (c *conn) SetReadDeadline(t time.Time) error {
	c.network.mu.Lock()
	defer c.network.mu.Unlock()
	c.setDeadline(&c.readDeadline, t)
	return nil
}

func (c *conn) SetWriteDeadline(t time.Time) error {
	c.network.mu.Lock()
	defer c.network.mu.Unlock()
	c.setDeadline(&c.writeDeadline, t)
	return nil
}

func (c *conn) SetDeadline(t time.Time) error {
	_ = c.SetReadDeadline(t) // never fails
	return c.SetWriteDeadline(t)
}

func (c *conn) LocalAddr() net.Addr  { return c.addr }
func (c *conn) RemoteAddr() net.Addr { return c.peer.addr }

// PeerUser returns the user ID of the other end, as SO_PEERCRED does for a real Unix socket.
func (c *conn) PeerUser() uint32 { return uint32(os.Geteuid()) }

package wire

import "net"

// handoffListener is a net.Listener through which the Server passes already accepted connections to
// net/http.
type handoffListener struct {
	conns  chan *httpConn // connections waiting for net/http to call Accept
	closed chan struct{}
}

func (h *handoffListener) enqueue(c *httpConn) {
	select {
	case h.conns <- c:
	case <-h.closed:
		_ = c.Close()
	}
}

func (h *handoffListener) Accept() (net.Conn, error) {
	select {
	case c := <-h.conns:
		return c, nil
	case <-h.closed:
		return nil, net.ErrClosed
	}
}

func (h *handoffListener) Close() error {
	close(h.closed)
	return nil
}

func (h *handoffListener) Addr() net.Addr { return &net.TCPAddr{} }

package wire

import "net"

// handoffListener passes connections on to net/http, which takes it for a listener.
type handoffListener struct {
	conns  chan *httpConn // those that net/http has not accepted yet
	closed chan struct{}
}

func (h *handoffListener) enqueue(c *httpConn) {
	select {
	case h.conns <- c:
	case <-h.closed:
		_ = c.Close() // there is nobody to report an error to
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

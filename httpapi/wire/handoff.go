package wire

import "net"

// handoff passes connections on to net/http, which takes it for a listener.
type handoff struct {
	conns  chan *guard // those that net/http has not accepted yet
	closed chan struct{}
}

func (h *handoff) give(g *guard) {
	select {
	case h.conns <- g:
	case <-h.closed:
		_ = g.Close() // there is nobody to report an error to
	}
}

func (h *handoff) Accept() (net.Conn, error) {
	select {
	case g := <-h.conns:
		return g, nil
	case <-h.closed:
		return nil, net.ErrClosed
	}
}

func (h *handoff) Close() error {
	close(h.closed)
	return nil
}

func (h *handoff) Addr() net.Addr { return &net.TCPAddr{} }

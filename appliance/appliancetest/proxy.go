package appliancetest

import (
	"context"
	"net"
	"path/filepath"
	"sync"
	"testing"
)

// SocketProxy is one node's way to a server behind a Unix socket. While it is cut, nothing passes,
// and nobody is told: connections stay open and can be made.
type SocketProxy struct {
	Dir string // has a socket of the same name as the server's

	forwardMu sync.RWMutex // held for reading by what passes
}

// NewSocketProxy makes a wire to the socket at path, until the test ends.
func NewSocketProxy(tb testing.TB, path string) *SocketProxy {
	tb.Helper()
	p := &SocketProxy{Dir: tb.TempDir()}
	l, err := net.Listen("unix", filepath.Join(p.Dir, filepath.Base(path)))
	if err != nil {
		tb.Fatalf("listen for a wire: %v", err)
	}
	p.Serve(tb, l, path)
	return p
}

// Serve passes on what comes to a listener to the socket at path, until the test ends.
func (p *SocketProxy) Serve(tb testing.TB, l net.Listener, path string) {
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	tb.Cleanup(func() { cancel(); l.Close(); running.Wait() })
	running.Go(func() {
		for {
			client, err := l.Accept()
			if err != nil {
				return
			}
			server, err := net.Dial("unix", path)
			if err != nil { // it is down
				client.Close()
				continue
			}
			context.AfterFunc(ctx, func() { client.Close(); server.Close() }) // a machine that was cut off ends none
			running.Go(func() { p.forward(client, server) })
			running.Go(func() { p.forward(server, client) })
		}
	})
}

// forward carries bytes until either side ends.
func (p *SocketProxy) forward(from, to net.Conn) {
	defer from.Close()
	defer to.Close()
	b := make([]byte, 32<<10)
	for {
		n, err := from.Read(b)
		p.forwardMu.RLock()
		_, writeErr := to.Write(b[:n])
		p.forwardMu.RUnlock()
		if err != nil || writeErr != nil {
			return
		}
	}
}

// Cut cuts the wire until Heal.
func (p *SocketProxy) Cut() { p.forwardMu.Lock() }

// Heal lets pass what waits and all that comes.
func (p *SocketProxy) Heal() { p.forwardMu.Unlock() }

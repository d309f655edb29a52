package appliancetest

import (
	"context"
	"net"
	"path/filepath"
	"sync"
	"testing"
)

// SocketProxy forwards one node's connections to a server's Unix socket. After PauseForwarding is
// called, the proxy forwards no data until ResumeForwarding is called. Neither side is notified of
// the pause: connections stay open, and new connections succeed.
type SocketProxy struct {
	Dir string // contains the proxy's socket, which has the same name as the server's

	// Read-locked while data is being forwarded; write-locked from PauseForwarding until
	// ResumeForwarding.
	forwardMu sync.RWMutex
}

// NewSocketProxy starts a proxy for the socket at path. It runs until the test ends.
func NewSocketProxy(tb testing.TB, path string) *SocketProxy {
	tb.Helper()
	p := &SocketProxy{Dir: tb.TempDir()}
	l, err := net.Listen("unix", filepath.Join(p.Dir, filepath.Base(path)))
	if err != nil {
		tb.Fatalf("listen on proxy socket: %v", err)
	}
	p.Serve(tb, l, path)
	return p
}

// Serve forwards the connections that l accepts to the socket at path, until the test ends.
func (p *SocketProxy) Serve(tb testing.TB, l net.Listener, path string) {
	ctx, cancel := context.WithCancel(context.Background())
	var goroutines sync.WaitGroup
	tb.Cleanup(func() { cancel(); l.Close(); goroutines.Wait() })
	goroutines.Go(func() {
		for {
			client, err := l.Accept()
			if err != nil {
				return
			}
			server, err := net.Dial("unix", path)
			if err != nil { // the server is down
				client.Close()
				continue
			}
			// Close both connections when the test ends. They could otherwise stay open forever,
			// because a host that was cut off from the network never closes its connections.
			context.AfterFunc(ctx, func() { client.Close(); server.Close() })
			goroutines.Go(func() { p.forward(client, server) })
			goroutines.Go(func() { p.forward(server, client) })
		}
	})
}

// forward copies data in one direction until either connection fails or is closed.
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

// PauseForwarding stops forwarding data until ResumeForwarding is called.
func (p *SocketProxy) PauseForwarding() { p.forwardMu.Lock() }

// ResumeForwarding resumes forwarding, starting with the data that was held back.
func (p *SocketProxy) ResumeForwarding() { p.forwardMu.Unlock() }

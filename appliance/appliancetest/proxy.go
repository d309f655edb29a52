package appliancetest

import (
	"context"
	"net"
	"path/filepath"
	"sync"
	"testing"
)

// Wire is one node's way to a server behind a Unix socket. While it is cut, nothing passes,
// and nobody is told: connections stay open and can be made.
type Wire struct {
	Dir string // has a socket of the same name as the server's

	passing sync.RWMutex // held for reading by what passes
}

// NewWire makes a wire to the socket at path, until the test ends.
func NewWire(tb testing.TB, path string) *Wire {
	tb.Helper()
	w := &Wire{Dir: tb.TempDir()}
	l, err := net.Listen("unix", filepath.Join(w.Dir, filepath.Base(path)))
	if err != nil {
		tb.Fatalf("listen for a wire: %v", err)
	}
	w.Carry(tb, l, path)
	return w
}

// Carry passes on what comes to a listener to the socket at path, until the test ends.
func (w *Wire) Carry(tb testing.TB, l net.Listener, path string) {
	ctx, end := context.WithCancel(context.Background())
	var running sync.WaitGroup
	tb.Cleanup(func() { end(); l.Close(); running.Wait() })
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
			running.Go(func() { w.pass(client, server) })
			running.Go(func() { w.pass(server, client) })
		}
	})
}

// pass carries bytes until either side ends.
func (w *Wire) pass(from, to net.Conn) {
	defer from.Close()
	defer to.Close()
	b := make([]byte, 32<<10)
	for {
		n, err := from.Read(b)
		w.passing.RLock()
		_, failed := to.Write(b[:n])
		w.passing.RUnlock()
		if err != nil || failed != nil {
			return
		}
	}
}

// Cut cuts the wire until Heal.
func (w *Wire) Cut() { w.passing.Lock() }

// Heal lets pass what waits and all that comes.
func (w *Wire) Heal() { w.passing.Unlock() }

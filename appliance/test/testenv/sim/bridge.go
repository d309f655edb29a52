package sim

import (
	"errors"
	"net"
	"sync"
	"time"
)

// ErrServerBlocked is returned by the Read method of a connection to a real server (see
// [Network.AddBridge]). It means that the server cannot respond until something else happens in the
// simulation, for example until another client releases a lock.
var ErrServerBlocked = errors.New("server is blocked on another client")

// AddBridge makes a real server reachable as a host of the simulated network. Clients reach the
// server through the Unix socket at path. The dial function connects to the real server.
//
// The virtual clock stands still while a client waits for the real server, so responses take no
// virtual time, however busy the machine is. This requires a protocol in which clients read only
// after they have sent a request.
//
// If the server cannot respond until virtual time has advanced, the connection that dial returned
// must fail its Read with ErrServerBlocked. The read is then repeated after a pause in virtual
// time.
func (n *Network) AddBridge(host, path string, dial func() (net.Conn, error)) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.bridges[path] = realServerBridge{host, dial}
}

// NoOpMessageProvider is an optional interface for a connection to a real server (see
// [Network.AddBridge]). It is needed for clients that sometimes hold a mutex while reading. If such
// a read blocked, other goroutines could block on the mutex, and the virtual clock does not advance
// while a goroutine waits for a mutex. With a NoOpMessageProvider, the read does not block. It
// returns filler data instead: a protocol message that has no effect.
type NoOpMessageProvider interface {
	// ObserveWrite is called with the data that the client writes, even during a partition.
	ObserveWrite(p []byte)
	// NoOpData is called when a read is about to block. It returns data for the read to return
	// instead of blocking, or nil if there is none.
	NoOpData() []byte
}

type realServerBridge struct {
	host string
	dial func() (net.Conn, error)
}

// connect opens a connection to the real server. The caller holds Network.mu.
func (b realServerBridge) connect(from Host, addr net.Addr) (net.Conn, error) {
	server, err := b.dial()
	if err != nil {
		return nil, err
	}
	client, unusedServerConn := from.network.connect(from.name, b.host, addr)
	delete(from.network.conns, unusedServerConn)
	client.onReset = func() { _ = server.Close() }
	return &bridgedConn{conn: client, server: server}, nil
}

// bridgedConn applies the partitions and deadlines of the simulation to a real connection.
type bridgedConn struct {
	*conn
	server     net.Conn
	sendMu     sync.Mutex // keeps the writes to server in order
	unsentData []byte     // data written during a network partition; guarded by Network.mu
	noOpData   []byte     // returned by NoOpMessageProvider.NoOpData and not read yet
}

func (b *bridgedConn) Write(p []byte) (int, error) {
	if filler, ok := b.server.(NoOpMessageProvider); ok {
		filler.ObserveWrite(p)
	}
	b.network.mu.Lock()
	err := b.checkOpenAndBeforeDeadline("write", &b.writeDeadline)
	if err == nil {
		b.unsentData = append(b.unsentData, p...)
	}
	b.network.mu.Unlock()
	if err == nil {
		err = b.flush()
	}
	if err != nil {
		return 0, err
	}
	return len(p), nil
}

// flush sends the buffered writes to the real server. It sends nothing during a simulated network
// partition.
func (b *bridgedConn) flush() error {
	b.sendMu.Lock()
	defer b.sendMu.Unlock()
	var data []byte
	b.network.mu.Lock()
	if !b.isPartitioned() {
		data, b.unsentData = b.unsentData, nil
	}
	b.network.mu.Unlock()
	if len(data) == 0 {
		return nil
	}
	_, err := b.server.Write(data)
	return err
}

func (b *bridgedConn) Read(p []byte) (int, error) {
	const maxPause = 100 * time.Millisecond
	for pause := time.Millisecond; ; pause = min(2*pause, maxPause) {
		if err := b.waitWhilePartitioned(); err != nil {
			return 0, err
		}
		if len(b.noOpData) > 0 {
			n := copy(p, b.noOpData)
			b.noOpData = b.noOpData[n:]
			return n, nil
		}
		if err := b.flush(); err != nil {
			return 0, err
		}
		n, err := b.server.Read(p)
		if !errors.Is(err, ErrServerBlocked) {
			return n, err
		}
		if !b.hasNoOpData() {
			time.Sleep(pause)
		}
	}
}

// hasNoOpData reports whether a read can return a no-op protocol message (see
// [NoOpMessageProvider]) instead of blocking.
func (b *bridgedConn) hasNoOpData() bool {
	if filler, ok := b.server.(NoOpMessageProvider); ok && len(b.noOpData) == 0 {
		b.noOpData = filler.NoOpData()
	}
	return len(b.noOpData) > 0
}

// waitWhilePartitioned blocks while there is a network partition between the client and the server.
// It stops waiting early if a [NoOpMessageProvider] has supplied data to read.
func (b *bridgedConn) waitWhilePartitioned() error {
	b.network.mu.Lock()
	defer b.network.mu.Unlock()
	for ; ; b.stateChanged.Wait() {
		if err := b.checkOpenAndBeforeDeadline("read", &b.readDeadline); err != nil || !b.isPartitioned() ||
			b.hasNoOpData() {
			return err
		}
	}
}

func (b *bridgedConn) Close() error {
	_ = b.conn.Close() // never fails
	return b.server.Close()
}

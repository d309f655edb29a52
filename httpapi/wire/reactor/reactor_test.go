package reactor

import (
	"bytes"
	"errors"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const longTimeout = time.Hour

// fixture is a Reactor with a listener for test clients.
type fixture struct {
	*testing.T
	*Reactor
	listener net.Listener
}

func newFixture(t *testing.T) *fixture {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	r, err := Open()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := errors.Join(l.Close(), r.Close()); err != nil {
			t.Error(err)
		}
	})
	return &fixture{t, r, l}
}

// connect opens a connection that the reactor serves with onReady, parks it with the given timeout,
// and returns the client's side.
func (w *fixture) connect(onReady func(*Conn), timeout time.Duration) net.Conn {
	w.Helper()
	client, err := net.Dial("tcp", w.listener.Addr().String())
	if err != nil {
		w.Fatal(err)
	}
	w.Cleanup(func() { client.Close() })
	server, err := w.listener.Accept()
	if err != nil {
		w.Fatal(err)
	}
	c, err := w.Add(server, onReady)
	if err != nil {
		w.Fatal(err)
	}
	c.Park(timeout)
	if err := client.SetDeadline(time.Now().Add(time.Minute)); err != nil {
		w.Fatal(err)
	}
	return client
}

func (w *fixture) connCount() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.conns)
}

func (w *fixture) eventually(what string, ok func() bool) {
	w.Helper()
	tick := time.NewTicker(time.Millisecond)
	defer tick.Stop()
	for deadline := time.Now().Add(time.Minute); !ok(); <-tick.C {
		if time.Now().After(deadline) {
			w.Fatalf("timed out waiting until %s", what)
		}
	}
}

// echo writes back the data that it reads.
func echo(c *Conn) {
	var b [64]byte
	n, err := c.Read(b[:])
	if err == nil {
		_, err = c.Write(b[:n])
	}
	if err != nil || c.Expired() {
		c.Close()
		return
	}
	c.Park(longTimeout)
}

func (w *fixture) checkEcho(client net.Conn, text string) {
	w.Helper()
	got := make([]byte, len(text))
	if _, err := io.WriteString(client, text); err != nil {
		w.Fatal(err)
	}
	if _, err := io.ReadFull(client, got); err != nil || string(got) != text {
		w.Fatalf("got %q, %v; want %q", got, err, text)
	}
}

func TestServesConcurrentConnections(t *testing.T) {
	w := newFixture(t)
	clients := make([]net.Conn, 50)
	for i := range clients {
		clients[i] = w.connect(echo, longTimeout)
	}
	var wg sync.WaitGroup
	for _, c := range clients {
		wg.Go(func() {
			for range 200 {
				w.checkEcho(c, "hello")
			}
		})
	}
	wg.Wait()
	for _, c := range clients {
		c.Close()
	}
	w.eventually("all connections are unregistered", func() bool { return w.connCount() == 0 })
}

// If a client half-closes right after sending data, epoll reports both in one event. The callback
// must see both the data and the EOF.
func TestDataAndEOFInOneEvent(t *testing.T) {
	w := newFixture(t)
	client, err := net.Dial("tcp", w.listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	server, err := w.listener.Accept()
	if err != nil {
		t.Fatal(err)
	}
	_, err = io.WriteString(client, "hello")
	if err = errors.Join(err, client.(*net.TCPConn).CloseWrite(), client.SetDeadline(time.Now().Add(time.Minute))); err != nil {
		t.Fatal(err)
	}
	c, err := w.Add(server, echo)
	if err != nil {
		t.Fatal(err)
	}
	c.Park(longTimeout)
	if got, err := io.ReadAll(client); err != nil || string(got) != "hello" {
		t.Errorf("got %q, %v; want the echoed data followed by EOF", got, err)
	}
}

// A hangup event can belong to a closed connection whose descriptor has been reused. The new
// connection must stay open and must not be dispatched in a busy loop.
func TestStaleHangupEventIsIgnored(t *testing.T) {
	w := newFixture(t)
	var calls atomic.Int32
	client := w.connect(func(c *Conn) { calls.Add(1); echo(c) }, longTimeout)
	w.mu.Lock()
	for _, c := range w.conns {
		c.peerClosed.Store(true)
		if c.markReadable() {
			w.workers.submit(c)
		}
	}
	w.mu.Unlock()
	w.checkEcho(client, "hello")
	if n := calls.Load(); n > 3 { // the real read event may arrive after the data has been read
		t.Errorf("got %d callbacks for one stale event and one message, want at most 3", n)
	}
}

// Data that arrives while a connection is owned triggers a callback once the connection is parked
// again.
func TestDataReceivedWhileOwnedIsDispatchedAfterPark(t *testing.T) {
	w := newFixture(t)
	entered, unblock := make(chan struct{}), make(chan struct{})
	first := true
	client := w.connect(func(c *Conn) {
		if !first {
			echo(c)
			return
		}
		first = false
		if n, err := c.Read(make([]byte, 8)); n != 3 || err != nil {
			t.Errorf("got %d, %v", n, err)
		}
		close(entered)
		<-unblock
		c.Park(longTimeout)
	}, longTimeout)
	if _, err := io.WriteString(client, "one"); err != nil {
		t.Fatal(err)
	}
	<-entered
	if _, err := io.WriteString(client, "two"); err != nil {
		t.Fatal(err)
	}
	w.eventually("the read event is recorded", func() bool {
		w.mu.Lock()
		defer w.mu.Unlock()
		for _, c := range w.conns {
			return c.state.Load() == stateOwnedReadable
		}
		return false
	})
	close(unblock)
	got := make([]byte, 3)
	if _, err := io.ReadFull(client, got); err != nil || string(got) != "two" {
		t.Errorf("got %q, %v", got, err)
	}
}

// Blocked callbacks do not hold up other connections, even if they far outnumber the workers.
func TestBlockedCallbacksDoNotStallOtherConnections(t *testing.T) {
	w := newFixture(t)
	release := make(chan struct{})
	var waiting atomic.Int32
	const blockedConns = 300
	for range blockedConns {
		client := w.connect(func(c *Conn) {
			waiting.Add(1)
			<-release
			c.Close()
		}, longTimeout)
		if _, err := io.WriteString(client, "x"); err != nil {
			t.Fatal(err)
		}
	}
	w.eventually("all callbacks are blocked", func() bool { return waiting.Load() == blockedConns })
	w.checkEcho(w.connect(echo, longTimeout), "hello")
	close(release)
}

func TestParkTimesOut(t *testing.T) {
	w := newFixture(t)
	var expired atomic.Bool
	client := w.connect(func(c *Conn) {
		expired.Store(c.Expired())
		c.Close()
	}, time.Millisecond)
	if _, err := client.Read(make([]byte, 1)); !errors.Is(err, io.EOF) || !expired.Load() {
		t.Errorf("got %v, expired: %v", err, expired.Load())
	}
}

// Expire times out a parked connection, but has no effect on an owned one.
func TestExpireAffectsOnlyParkedConnections(t *testing.T) {
	w := newFixture(t)
	unblock, busyConns := make(chan struct{}), make(chan *Conn, 9)
	busy := w.connect(func(c *Conn) {
		busyConns <- c
		<-unblock
		echo(c)
	}, longTimeout)
	if _, err := io.WriteString(busy, "hello"); err != nil {
		t.Fatal(err)
	}
	if (<-busyConns).Expire() {
		t.Error("a busy connection expired")
	}
	close(unblock)
	if _, err := io.ReadFull(busy, make([]byte, 5)); err != nil {
		t.Error(err)
	}
	idleConns := make(chan *Conn, 1)
	idle := w.connect(func(c *Conn) {
		if c.Expired() {
			c.Close()
			return
		}
		idleConns <- c
		echo(c)
	}, longTimeout)
	w.checkEcho(idle, "hello")
	c := <-idleConns
	w.eventually("the connection is parked and Expire succeeds", c.Expire)
	if _, err := idle.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
		t.Errorf("got %v, want EOF", err)
	}
}

// A detached connection keeps working as a net.Conn and is no longer watched by the reactor.
func TestDetachedConnectionKeepsWorking(t *testing.T) {
	w := newFixture(t)
	detached := make(chan net.Conn, 1)
	client := w.connect(func(c *Conn) {
		conn, err := c.Detach()
		if err != nil {
			t.Error(err)
		}
		detached <- conn
	}, longTimeout)
	if _, err := io.WriteString(client, "hello"); err != nil {
		t.Fatal(err)
	}
	conn := <-detached
	defer conn.Close()
	got := make([]byte, 5)
	if _, err := io.ReadFull(conn, got); err != nil || !bytes.Equal(got, []byte("hello")) {
		t.Errorf("got %q, %v", got, err)
	}
	if n := w.connCount(); n != 0 {
		t.Errorf("got %d registered connections, want 0", n)
	}
}

func TestAddRejectsConnectionWithoutSocket(t *testing.T) {
	w := newFixture(t)
	server, other := net.Pipe()
	defer other.Close()
	if _, err := w.Add(server, echo); err == nil {
		t.Error("Add accepted a net.Pipe, which has no file descriptor")
	}
	server.Close()
}

// Close must return even if clients keep their connections open, which the fixture's cleanup
// checks. It must also work on a reactor without connections.
func TestClose(t *testing.T) {
	w := newFixture(t)
	clients := make([]net.Conn, 20)
	for i := range clients {
		clients[i] = w.connect(echo, longTimeout)
		w.checkEcho(clients[i], "hello")
	}
	r, err := Open()
	if err != nil {
		t.Fatal(err)
	}
	if err := r.Close(); err != nil {
		t.Errorf("close a reactor without connections: %v", err)
	}
}

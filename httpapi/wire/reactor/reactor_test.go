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

const long = time.Hour

// world is a reactor with clients.
type world struct {
	*testing.T
	*Reactor
	listener net.Listener
}

func newWorld(t *testing.T) *world {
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
	return &world{t, r, l}
}

// connect returns the client's side of a connection that is served by ready.
func (w *world) connect(ready func(*Conn), limit time.Duration) net.Conn {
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
	c, err := w.Add(server, ready)
	if err != nil {
		w.Fatal(err)
	}
	c.Park(limit)
	if err := client.SetDeadline(time.Now().Add(time.Minute)); err != nil {
		w.Fatal(err)
	}
	return client
}

func (w *world) count() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.conns)
}

func (w *world) eventually(what string, ok func() bool) {
	w.Helper()
	tick := time.NewTicker(time.Millisecond)
	defer tick.Stop()
	for deadline := time.Now().Add(time.Minute); !ok(); <-tick.C {
		if time.Now().After(deadline) {
			w.Fatalf("never happened: %s", what)
		}
	}
}

// echo answers with what it reads.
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
	c.Park(long)
}

func (w *world) exchange(client net.Conn, text string) {
	w.Helper()
	got := make([]byte, len(text))
	if _, err := io.WriteString(client, text); err != nil {
		w.Fatal(err)
	}
	if _, err := io.ReadFull(client, got); err != nil || string(got) != text {
		w.Fatalf("got %q, %v; want %q", got, err, text)
	}
}

func TestServe(t *testing.T) {
	w := newWorld(t)
	clients := make([]net.Conn, 50)
	for i := range clients {
		clients[i] = w.connect(echo, long)
	}
	var all sync.WaitGroup
	for _, c := range clients {
		all.Go(func() {
			for range 200 {
				w.exchange(c, "hello")
			}
		})
	}
	all.Wait()
	for _, c := range clients {
		c.Close()
	}
	w.eventually("the connections are forgotten", func() bool { return w.count() == 0 })
}

// TestEndBehindTheLast: a client may end right behind what it sends last. Both come as
// one event, and both are told of.
func TestEndBehindTheLast(t *testing.T) {
	w := newWorld(t)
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
	c.Park(long)
	if got, err := io.ReadAll(client); err != nil || string(got) != "hello" {
		t.Errorf("got %q, %v; want what was sent, and an end", got, err)
	}
}

// TestEndOfAnother: an event may be of a connection that is closed, whose number
// another one has now. That one stays open, and is not asked again and again.
func TestEndOfAnother(t *testing.T) {
	w := newWorld(t)
	var calls atomic.Int32
	client := w.connect(func(c *Conn) { calls.Add(1); echo(c) }, long)
	w.mu.Lock()
	for _, c := range w.conns {
		c.peerClosed.Store(true)
		if c.markReadable() {
			w.workers.submit(c)
		}
	}
	w.mu.Unlock()
	w.exchange(client, "hello")
	if n := calls.Load(); n > 3 { // its own event may come after the message was read
		t.Errorf("%d calls for one event and one message", n)
	}
}

// TestWhatComesMeanwhile: what arrives while somebody has the connection is told of
// when it is at rest again.
func TestWhatComesMeanwhile(t *testing.T) {
	w := newWorld(t)
	entered, leave := make(chan struct{}), make(chan struct{})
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
		<-leave
		c.Park(long)
	}, long)
	if _, err := io.WriteString(client, "one"); err != nil {
		t.Fatal(err)
	}
	<-entered
	if _, err := io.WriteString(client, "two"); err != nil {
		t.Fatal(err)
	}
	w.eventually("it is noticed", func() bool {
		w.mu.Lock()
		defer w.mu.Unlock()
		for _, c := range w.conns {
			return c.state.Load() == stateOwnedReadable
		}
		return false
	})
	close(leave)
	got := make([]byte, 3)
	if _, err := io.ReadFull(client, got); err != nil || string(got) != "two" {
		t.Errorf("got %q, %v", got, err)
	}
}

// TestOthersGoOn: connections whose goroutines wait, and be they many more than there
// are, hold up no other.
func TestOthersGoOn(t *testing.T) {
	w := newWorld(t)
	release := make(chan struct{})
	var waiting atomic.Int32
	const many = 300
	for range many {
		client := w.connect(func(c *Conn) {
			waiting.Add(1)
			<-release
			c.Close()
		}, long)
		if _, err := io.WriteString(client, "x"); err != nil {
			t.Fatal(err)
		}
	}
	w.eventually("all wait", func() bool { return waiting.Load() == many })
	w.exchange(w.connect(echo, long), "hello")
	close(release)
}

func TestExpiry(t *testing.T) {
	w := newWorld(t)
	var expired atomic.Bool
	client := w.connect(func(c *Conn) {
		expired.Store(c.Expired())
		c.Close()
	}, time.Millisecond)
	if _, err := client.Read(make([]byte, 1)); !errors.Is(err, io.EOF) || !expired.Load() {
		t.Errorf("got %v, expired: %v", err, expired.Load())
	}
}

// TestExpire: anybody may end a connection's rest, but nobody what it does.
func TestExpire(t *testing.T) {
	w := newWorld(t)
	leave, all := make(chan struct{}), make(chan *Conn, 9)
	busy := w.connect(func(c *Conn) {
		all <- c
		<-leave
		echo(c)
	}, long)
	if _, err := io.WriteString(busy, "hello"); err != nil {
		t.Fatal(err)
	}
	if (<-all).Expire() {
		t.Error("a busy connection expired")
	}
	close(leave)
	if _, err := io.ReadFull(busy, make([]byte, 5)); err != nil {
		t.Error(err)
	}
	one := make(chan *Conn, 1)
	idle := w.connect(func(c *Conn) {
		if c.Expired() {
			c.Close()
			return
		}
		one <- c
		echo(c)
	}, long)
	w.exchange(idle, "hello")
	c := <-one
	w.eventually("it is at rest, and can be ended", c.Expire)
	if _, err := idle.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
		t.Errorf("got %v, want the end", err)
	}
}

// TestDetach: what is taken from the reactor works on by itself, and is not watched.
func TestDetach(t *testing.T) {
	w := newWorld(t)
	detached := make(chan net.Conn, 1)
	client := w.connect(func(c *Conn) {
		conn, err := c.Detach()
		if err != nil {
			t.Error(err)
		}
		detached <- conn
	}, long)
	if _, err := io.WriteString(client, "hello"); err != nil {
		t.Fatal(err)
	}
	conn := <-detached
	defer conn.Close()
	got := make([]byte, 5)
	if _, err := io.ReadFull(conn, got); err != nil || !bytes.Equal(got, []byte("hello")) {
		t.Errorf("got %q, %v", got, err)
	}
	if n := w.count(); n != 0 {
		t.Errorf("%d connections are watched", n)
	}
}

func TestOnlySockets(t *testing.T) {
	w := newWorld(t)
	server, other := net.Pipe()
	defer other.Close()
	if _, err := w.Add(server, echo); err == nil {
		t.Error("a pipe has no socket")
	}
	server.Close()
}

// TestClose cuts off who does not read.
func TestClose(t *testing.T) {
	w := newWorld(t)
	clients := make([]net.Conn, 20)
	for i := range clients {
		clients[i] = w.connect(echo, long)
		w.exchange(clients[i], "hello")
	}
	r, err := Open()
	if err != nil {
		t.Fatal(err)
	}
	if err := r.Close(); err != nil {
		t.Errorf("one without connections: %v", err)
	}
}

package reactor

import (
	"bytes"
	"errors"
	"io"
	"net"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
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

// connect opens a TCP connection and returns the client's side. It adds the server's side to the
// reactor with the onReady callback, and calls Park with the given timeout.
func (f *fixture) connect(onReady func(*Conn), timeout time.Duration) net.Conn {
	f.Helper()
	client, err := net.Dial("tcp", f.listener.Addr().String())
	if err != nil {
		f.Fatal(err)
	}
	f.Cleanup(func() { client.Close() })
	server, err := f.listener.Accept()
	if err != nil {
		f.Fatal(err)
	}
	c, err := f.Add(server)
	if err != nil {
		f.Fatal(err)
	}
	c.SetOnReady(onReady)
	c.Park(timeout)
	if err := client.SetDeadline(time.Now().Add(time.Minute)); err != nil {
		f.Fatal(err)
	}
	return client
}

func (f *fixture) connCount() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return len(f.conns)
}

func (f *fixture) eventually(description string, ok func() bool) {
	f.Helper()
	tick := time.NewTicker(time.Millisecond)
	defer tick.Stop()
	for deadline := time.Now().Add(time.Minute); !ok(); <-tick.C {
		if time.Now().After(deadline) {
			f.Fatalf("timed out waiting until %s", description)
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
	if err != nil || c.IdleWaitExpired() {
		c.Close()
		return
	}
	c.Park(longTimeout)
}

func (f *fixture) checkEcho(client net.Conn, text string) {
	f.Helper()
	got := make([]byte, len(text))
	if _, err := io.WriteString(client, text); err != nil {
		f.Fatal(err)
	}
	if _, err := io.ReadFull(client, got); err != nil || string(got) != text {
		f.Fatalf("got %q, %v; want %q", got, err, text)
	}
}

func TestServesConcurrentConnections(t *testing.T) {
	f := newFixture(t)
	clients := make([]net.Conn, 50)
	for i := range clients {
		clients[i] = f.connect(echo, longTimeout)
	}
	var wg sync.WaitGroup
	for _, c := range clients {
		wg.Go(func() {
			for range 200 {
				f.checkEcho(c, "hello")
			}
		})
	}
	wg.Wait()
	for _, c := range clients {
		c.Close()
	}
	f.eventually("all connections are unregistered", func() bool { return f.connCount() == 0 })
}

// If a client half-closes right after sending data, epoll reports both in one event. The callback
// must see both the data and the EOF.
func TestCallbackSeesDataAndEOFFromOneEpollEvent(t *testing.T) {
	f := newFixture(t)
	client, err := net.Dial("tcp", f.listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	server, err := f.listener.Accept()
	if err != nil {
		t.Fatal(err)
	}
	_, err = io.WriteString(client, "hello")
	if err = errors.Join(err, client.(*net.TCPConn).CloseWrite(),
		client.SetDeadline(time.Now().Add(time.Minute))); err != nil {
		t.Fatal(err)
	}
	c, err := f.Add(server)
	if err != nil {
		t.Fatal(err)
	}
	c.SetOnReady(echo)
	c.Park(longTimeout)
	if got, err := io.ReadAll(client); err != nil || string(got) != "hello" {
		t.Errorf("got %q, %v; want the echoed data followed by EOF", got, err)
	}
}

// A hangup event for a closed connection can arrive after the file descriptor has been reused for a
// new connection. The new connection must stay open, and its callback must not be called in a busy
// loop.
func TestStaleHangupEventIsIgnored(t *testing.T) {
	f := newFixture(t)
	var handlerCalls atomic.Int32
	client := f.connect(func(c *Conn) { handlerCalls.Add(1); echo(c) }, longTimeout)
	f.mu.Lock()
	for _, c := range f.conns {
		c.peerClosed.Store(true)
		if c.markReadableAndTryAcquire() {
			f.workers.submit(c)
		}
	}
	f.mu.Unlock()
	f.checkEcho(client, "hello")
	// The stale event and the message each cause one callback. Allow a third callback, because
	// epoll's event for the message may arrive after an earlier callback has already read the
	// message.
	if n := handlerCalls.Load(); n > 3 {
		t.Errorf("got %d callbacks for one stale event and one message, want at most 3", n)
	}
}

// If data arrives while a connection's callback is running, the reactor runs the callback again
// once the first run has called Park.
func TestCallbackRunsAgainIfDataArrivesWhileItRuns(t *testing.T) {
	f := newFixture(t)
	callbackEntered, unblock := make(chan struct{}), make(chan struct{})
	first := true
	client := f.connect(func(c *Conn) {
		if !first {
			echo(c)
			return
		}
		first = false
		if n, err := c.Read(make([]byte, 8)); n != 3 || err != nil {
			t.Errorf("got %d, %v", n, err)
		}
		close(callbackEntered)
		<-unblock
		c.Park(longTimeout)
	}, longTimeout)
	if _, err := io.WriteString(client, "one"); err != nil {
		t.Fatal(err)
	}
	<-callbackEntered
	if _, err := io.WriteString(client, "two"); err != nil {
		t.Fatal(err)
	}
	f.eventually("the read event is recorded", func() bool {
		f.mu.Lock()
		defer f.mu.Unlock()
		for _, c := range f.conns {
			return c.state.Load() == connStateOwnedWithPendingData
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
	f := newFixture(t)
	release := make(chan struct{})
	var blockedCallbackCount atomic.Int32
	const blockedConns = 300
	for range blockedConns {
		client := f.connect(func(c *Conn) {
			blockedCallbackCount.Add(1)
			<-release
			c.Close()
		}, longTimeout)
		if _, err := io.WriteString(client, "x"); err != nil {
			t.Fatal(err)
		}
	}
	f.eventually("all callbacks are blocked", func() bool { return blockedCallbackCount.Load() == blockedConns })
	f.checkEcho(f.connect(echo, longTimeout), "hello")
	close(release)
}

// runWorkerPool submits 10,000 connections at once, on virtual time. The nth callback takes
// duration(n). It returns the most callbacks that ran at once, how many ran when the last one
// began, and when that was.
func runWorkerPool(t *testing.T, duration func(n int) time.Duration) (peak, atEnd int, lastBegan time.Duration) {
	synctest.Test(t, func(*testing.T) {
		var pool workerPool
		var mu sync.Mutex
		var finished sync.WaitGroup
		began, running, start := 0, 0, time.Now()
		onReady := func(*Conn) {
			defer finished.Done()
			mu.Lock()
			d := duration(began)
			began, running = began+1, running+1
			peak, atEnd, lastBegan = max(peak, running), running, time.Since(start)
			mu.Unlock()
			time.Sleep(d)
			mu.Lock()
			defer mu.Unlock()
			running--
		}
		pool.start()
		finished.Add(10_000)
		for range 10_000 {
			pool.submit(&Conn{onReady: onReady})
		}
		finished.Wait()
		pool.close()
	})
	return peak, atEnd, lastBegan
}

func TestWaitForCPUAddsFewWorkers(t *testing.T) {
	workers := 2 * runtime.GOMAXPROCS(0)
	peak, atEnd, _ := runWorkerPool(t, func(n int) time.Duration {
		if n < workers { // their threads are descheduled
			return 5 * workerStallThreshold
		}
		return time.Duration(workers) * 2 * time.Microsecond // the pool needs 20 ms for all
	})
	if peak > 3*workers || atEnd > workers {
		t.Errorf("%d callbacks ran at once, and %d at the end, in a pool of %d workers", peak, atEnd, workers)
	}
}

func TestWorkersMultiplyWhileCallbacksBlock(t *testing.T) {
	_, _, lastBegan := runWorkerPool(t, func(int) time.Duration { return time.Second })
	if lastBegan > 30*workerStallThreshold {
		t.Errorf("the last callback began after %v", lastBegan)
	}
}

func TestIdleConnectionTimesOut(t *testing.T) {
	f := newFixture(t)
	var expired atomic.Bool
	client := f.connect(func(c *Conn) {
		expired.Store(c.IdleWaitExpired())
		c.Close()
	}, time.Millisecond)
	if _, err := client.Read(make([]byte, 1)); !errors.Is(err, io.EOF) || !expired.Load() {
		t.Errorf("got %v, expired: %v", err, expired.Load())
	}
}

// ExpireParkTimeout times out a connection that is waiting in the reactor, but has no effect while
// the connection's callback is running.
func TestExpireAffectsOnlyConnectionsWaitingInReactor(t *testing.T) {
	f := newFixture(t)
	unblock, busyConns := make(chan struct{}), make(chan *Conn, 9)
	busyClient := f.connect(func(c *Conn) {
		busyConns <- c
		<-unblock
		echo(c)
	}, longTimeout)
	if _, err := io.WriteString(busyClient, "hello"); err != nil {
		t.Fatal(err)
	}
	if (<-busyConns).ExpireParkTimeout() {
		t.Error("a busy connection expired")
	}
	close(unblock)
	if _, err := io.ReadFull(busyClient, make([]byte, 5)); err != nil {
		t.Error(err)
	}
	idleConns := make(chan *Conn, 1)
	idleClient := f.connect(func(c *Conn) {
		if c.IdleWaitExpired() {
			c.Close()
			return
		}
		idleConns <- c
		echo(c)
	}, longTimeout)
	f.checkEcho(idleClient, "hello")
	c := <-idleConns
	f.eventually("the connection is parked and Expire succeeds", c.ExpireParkTimeout)
	if _, err := idleClient.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
		t.Errorf("got %v, want EOF", err)
	}
}

// A detached connection keeps working as a net.Conn and is no longer watched by the reactor.
func TestDetachedConnectionKeepsWorking(t *testing.T) {
	f := newFixture(t)
	detachedConns := make(chan net.Conn, 1)
	client := f.connect(func(c *Conn) {
		conn, err := c.Detach()
		if err != nil {
			t.Error(err)
		}
		detachedConns <- conn
	}, longTimeout)
	if _, err := io.WriteString(client, "hello"); err != nil {
		t.Fatal(err)
	}
	conn := <-detachedConns
	defer conn.Close()
	got := make([]byte, 5)
	if _, err := io.ReadFull(conn, got); err != nil || !bytes.Equal(got, []byte("hello")) {
		t.Errorf("got %q, %v", got, err)
	}
	if n := f.connCount(); n != 0 {
		t.Errorf("got %d registered connections, want 0", n)
	}
}

func TestAddRejectsConnectionWithoutSocket(t *testing.T) {
	f := newFixture(t)
	server, clientConn := net.Pipe()
	defer clientConn.Close()
	if _, err := f.Add(server); err == nil {
		t.Error("Add accepted a net.Pipe, which has no file descriptor")
	}
	server.Close()
}

// Close must return even if clients keep their connections open. (The fixture's cleanup calls Close
// and checks this.) Close must also work on a reactor without connections.
func TestCloseReturnsWithAndWithoutOpenConnections(t *testing.T) {
	f := newFixture(t)
	clients := make([]net.Conn, 20)
	for i := range clients {
		clients[i] = f.connect(echo, longTimeout)
		f.checkEcho(clients[i], "hello")
	}
	r, err := Open()
	if err != nil {
		t.Fatal(err)
	}
	if err := r.Close(); err != nil {
		t.Errorf("close a reactor without connections: %v", err)
	}
}

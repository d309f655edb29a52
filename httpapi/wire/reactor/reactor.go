//go:build linux

// Package reactor serves thousands of connections with a few goroutines: one waits for all
// connections, and those that have something to read get a goroutine for as long as they need it. A
// connection that waits, for its client or for a disk, has no goroutine, and so no stack that the
// garbage collector would have to look through.
//
// A connection is either at rest, and watched by the reactor, or it has an owner. When the reactor
// calls the function ready that was given to Add, the goroutine of that call becomes the owner.
// Ownership may be passed to other goroutines, and ends with Rest, Detach or Close. Nobody but the
// owner touches the socket, so its descriptor cannot be closed and reused while it is in use.
package reactor

import (
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"runtime"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

var ErrClosed = errors.New("the reactor is closed") // returned once the reactor is ending

const (
	harvest = 512                    // how many connections are found ready at once, at most
	tick    = 100 * time.Millisecond // the precision of the time at rest
)

type Reactor struct {
	epoll   int      // descriptor of file
	file    *os.File // Go's poller watches it in turn, so that waiting holds no thread
	workers workers
	began   time.Time
	sweeper *time.Timer // runs while there are connections
	running sync.WaitGroup
	open    sync.WaitGroup // counts conns

	mu     sync.Mutex // guards what follows
	conns  map[int32]*Conn
	ending bool
}

func Open() (*Reactor, error) {
	fd, err := unix.EpollCreate1(unix.EPOLL_CLOEXEC)
	if err != nil {
		return nil, fmt.Errorf("make an epoll: %w", err)
	}
	if err := unix.SetNonblock(fd, true); err != nil { // otherwise Go's poller does not watch it
		return nil, errors.Join(fmt.Errorf("make an epoll: %w", err), unix.Close(fd))
	}
	r := &Reactor{
		epoll: fd,
		file:  os.NewFile(uintptr(fd), "epoll"),
		began: time.Now(),
		conns: map[int32]*Conn{},
	}
	r.sweeper = time.AfterFunc(time.Hour, r.sweep)
	r.sweeper.Stop()
	raw, err := r.file.SyscallConn()
	if err != nil {
		return nil, errors.Join(fmt.Errorf("watch the epoll: %w", err), r.file.Close())
	}
	r.workers.start()
	r.running.Go(func() { r.watch(raw) })
	return r, nil
}

// Add takes over the socket of conn, closes conn, and returns a Conn that the caller owns. The
// reactor calls ready whenever the Conn is at rest and there is something to read, or its time at
// rest is over. ready may block. After an error, conn is unchanged.
func (r *Reactor) Add(conn net.Conn, ready func(*Conn)) (*Conn, error) {
	fd, err := duplicate(conn)
	if err != nil {
		return nil, err
	}
	c := &Conn{reactor: r, fd: fd, ready: ready}
	c.state.Store(taken)
	r.mu.Lock()
	if r.ending {
		r.mu.Unlock()
		return nil, errors.Join(ErrClosed, unix.Close(fd))
	}
	r.open.Add(1)
	r.conns[int32(fd)] = c
	if len(r.conns) == 1 {
		r.sweeper.Reset(tick)
	}
	r.mu.Unlock()
	// Edge triggered: a read that does not fill its buffer has read everything.
	event := unix.EpollEvent{Events: unix.EPOLLIN | unix.EPOLLRDHUP | unix.EPOLLET, Fd: int32(fd)}
	if err := unix.EpollCtl(r.epoll, unix.EPOLL_CTL_ADD, fd, &event); err != nil {
		c.Close()
		return nil, fmt.Errorf("watch a connection: %w", err)
	}
	_ = conn.Close() // the socket stays open through the other descriptor
	return c, nil
}

// duplicate returns another descriptor of the socket, one that Go's poller does not know.
func duplicate(conn net.Conn) (fd int, err error) {
	socket, ok := conn.(syscall.Conn)
	if !ok {
		return 0, fmt.Errorf("take over a connection: a %T has no socket", conn)
	}
	raw, err := socket.SyscallConn()
	if err == nil {
		ended := raw.Control(func(old uintptr) {
			fd, err = unix.FcntlInt(old, unix.F_DUPFD_CLOEXEC, 0)
		})
		err = errors.Join(ended, err)
	}
	if err != nil {
		return 0, fmt.Errorf("take over a connection: %w", err)
	}
	return fd, nil
}

// watch wakes the connections that have something to read, until the epoll is closed.
func (r *Reactor) watch(epoll syscall.RawConn) {
	events := make([]unix.EpollEvent, harvest)
	var n int
	var failed error
	look := func(fd uintptr) bool {
		n, failed = unix.EpollWait(int(fd), events, 0)
		return n > 0 || failed != nil
	}
	for {
		closed := epoll.Read(look)
		if closed != nil || failed != nil {
			return
		}
		r.wake(events[:n])
	}
}

func (r *Reactor) wake(events []unix.EpollEvent) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, e := range events {
		c := r.conns[e.Fd]
		if c == nil { // the connection was closed meanwhile
			continue
		}
		if e.Events&(unix.EPOLLRDHUP|unix.EPOLLHUP|unix.EPOLLERR) != 0 {
			c.ended.Store(true)
		}
		if rested := c.wake(); rested {
			r.workers.run(c)
		}
	}
}

// sweep wakes connections that have rested for too long.
func (r *Reactor) sweep() {
	now := int64(time.Since(r.began))
	var late []*Conn
	r.mu.Lock()
	for _, c := range r.conns {
		if c.until.Load() < now {
			late = append(late, c)
		}
	}
	if len(r.conns) > 0 {
		r.sweeper.Reset(tick)
	}
	r.mu.Unlock()
	for _, c := range late {
		c.expire(now)
	}
}

// Close cuts off all connections, waits until their owners have noticed, and ends the reactor. Add
// fails from then on.
func (r *Reactor) Close() error {
	r.mu.Lock()
	r.ending = true
	for fd := range r.conns { // while it is in conns, its descriptor is not reused
		_ = unix.Shutdown(int(fd), unix.SHUT_RDWR)
	}
	r.mu.Unlock()
	r.open.Wait()
	r.workers.close()
	err := r.file.Close()
	r.running.Wait()
	return err
}

// forget is called before a connection's descriptor is closed or given away.
func (r *Reactor) forget(c *Conn) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.conns, int32(c.fd))
	r.open.Done()
}

// workers are the goroutines that serve connections. A few of them take one connection after the
// other, which saves switching goroutines and new stacks. But a connection may make its goroutine
// wait, and at times all of them wait. Then more and more goroutines are added to help, until the
// queue is empty. (Two other ways were tried: a goroutine for each connection, and goroutines that
// wait for the next connection when they are done. A request then takes up to a third more
// processor time.)
type workers struct {
	queue   chan *Conn
	running sync.WaitGroup

	taken   atomic.Uint64 // connections that have left the queue
	watched atomic.Bool   // whether timer runs
	timer   *time.Timer   // looks whether the queue moves
	seen    uint64        // the value of taken when timer last fired
}

const (
	queued = 16 << 10         // connections; each further one gets a goroutine of its own
	stuck  = time.Millisecond // how long the queue must stand still before goroutines are added
)

func (w *workers) start() {
	w.queue = make(chan *Conn, queued)
	w.watched.Store(true)
	w.timer = time.AfterFunc(stuck, w.look)
	for range 2 * runtime.GOMAXPROCS(0) {
		w.running.Go(func() {
			for c := range w.queue {
				w.serve(c)
			}
		})
	}
}

func (w *workers) serve(c *Conn) {
	w.taken.Add(1)
	c.ready(c)
}

// run has the connection's function ready called, and does not wait for that.
func (w *workers) run(c *Conn) {
	select {
	case w.queue <- c:
		w.watch()
	default:
		w.running.Go(func() { c.ready(c) })
	}
}

func (w *workers) watch() {
	if !w.watched.Swap(true) {
		w.timer.Reset(stuck)
	}
}

// look is called by the timer: it adds goroutines if the queue has stood still.
func (w *workers) look() {
	if taken := w.taken.Load(); taken != w.seen {
		w.seen = taken
	} else {
		for range (len(w.queue) + 7) / 8 {
			w.running.Go(w.help)
		}
	}
	// Only then look at the queue: whoever adds to it from now on sets the timer.
	w.watched.Swap(false)
	if len(w.queue) > 0 {
		w.watch()
	}
}

func (w *workers) help() {
	for len(w.queue) > 0 {
		select {
		case c, open := <-w.queue:
			if open {
				w.serve(c)
			}
		default:
		}
	}
}

// close returns when no goroutine is left. run must not be called after it.
func (w *workers) close() {
	close(w.queue)
	w.running.Wait()
}

// Conn is a connection that a Reactor watches. Only its owner may call its methods, except for
// Expire.
type Conn struct {
	reactor *Reactor
	fd      int
	ready   func(*Conn)
	state   atomic.Int32
	until   atomic.Int64 // when its time at rest is over, in ns since the reactor began
	ended   atomic.Bool  // the client sends nothing more, or has gone
	expired bool
}

const (
	resting int32 = iota
	taken         // the connection has an owner
	told          // it has an owner, and there has been something to read since
)

// wake is called when there is something to read. It reports whether the connection was at rest, so
// that ready must be called.
func (c *Conn) wake() bool {
	for { // the owner may give the connection back at any moment
		switch {
		case c.state.CompareAndSwap(resting, taken):
			return true
		case c.state.CompareAndSwap(taken, told), c.state.Load() == told:
			return false
		}
	}
}

// expire wakes the connection if it has rested for too long.
func (c *Conn) expire(now int64) {
	if !c.state.CompareAndSwap(resting, taken) {
		return
	}
	c.expired = c.until.Load() < now
	if !c.expired { // it has begun to rest anew since sweep looked
		c.giveBack()
		return
	}
	c.reactor.workers.run(c)
}

// Expire ends the time at rest early. Anybody may call it. It reports false if the connection is
// not at rest.
func (c *Conn) Expire() bool {
	if !c.state.CompareAndSwap(resting, taken) {
		return false
	}
	c.expired = true
	c.reactor.workers.run(c)
	return true
}

// Expired reports whether ready was called because the time at rest was over.
func (c *Conn) Expired() bool { return c.expired }

// Read reads what has arrived, without waiting: it returns 0 and no error if that is nothing. The
// error is io.EOF if the client has closed its side.
func (c *Conn) Read(p []byte) (int, error) {
	// If there is nothing to read, ended was set for an earlier connection with the same
	// descriptor.
	ended := c.ended.Swap(false)
	switch n, err := syscall.Read(c.fd, p); {
	case errors.Is(err, unix.EAGAIN):
		return 0, nil
	case err != nil:
		return 0, fmt.Errorf("read: %w", err)
	case n == 0:
		return 0, io.EOF
	default:
		if ended {
			c.ended.Store(true)
		}
		return n, nil
	}
}

// Write writes as much of p as the socket has room for now, which may be less than all.
func (c *Conn) Write(p []byte) (int, error) {
	switch n, err := syscall.Write(c.fd, p); {
	case errors.Is(err, unix.EAGAIN):
		return 0, nil
	case err != nil:
		return 0, fmt.Errorf("write: %w", err)
	default:
		return n, nil
	}
}

// Rest gives the connection back to the reactor until there is something to read, or limit has
// passed.
func (c *Conn) Rest(limit time.Duration) {
	c.expired = false
	if c.ended.Load() { // the end may have come with what was read, and there is no second event
		c.state.Store(taken)
		c.reactor.workers.run(c)
		return
	}
	c.until.Store(int64(time.Since(c.reactor.began) + limit))
	c.giveBack()
}

func (c *Conn) giveBack() {
	if !c.state.CompareAndSwap(taken, resting) {
		c.state.Store(taken) // something came meanwhile
		c.reactor.workers.run(c)
	}
}

// Detach takes the connection from the reactor, and returns it as a net.Conn. After an error the
// connection is closed.
func (c *Conn) Detach() (net.Conn, error) {
	// The socket stays open under another descriptor, so epoll would go on watching it.
	err := unix.EpollCtl(c.reactor.epoll, unix.EPOLL_CTL_DEL, c.fd, nil)
	c.reactor.forget(c)
	f := os.NewFile(uintptr(c.fd), "socket")
	conn, madeErr := net.FileConn(f)
	err = errors.Join(err, madeErr, f.Close())
	if err != nil && conn != nil {
		err = errors.Join(err, conn.Close())
	}
	if err != nil {
		return nil, fmt.Errorf("give a connection away: %w", err)
	}
	return conn, nil
}

func (c *Conn) Close() {
	c.reactor.forget(c)
	_ = unix.Close(c.fd) // nothing is buffered that could be lost
}

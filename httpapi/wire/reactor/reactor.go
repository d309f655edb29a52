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
	maxEventsPerWait = 512                    // how many connections are found ready at once, at most
	sweepInterval    = 100 * time.Millisecond // the precision of the time at rest
)

type Reactor struct {
	epollFD    int      // descriptor of file
	epollFile  *os.File // Go's poller watches it in turn, so that waiting holds no thread
	workers    workerPool
	startTime  time.Time
	sweepTimer *time.Timer // runs while there are connections
	pollLoopWG sync.WaitGroup
	openConns  sync.WaitGroup // counts conns

	mu      sync.Mutex // guards what follows
	conns   map[int32]*Conn
	closing bool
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
		epollFD:   fd,
		epollFile: os.NewFile(uintptr(fd), "epoll"),
		startTime: time.Now(),
		conns:     map[int32]*Conn{},
	}
	r.sweepTimer = time.AfterFunc(time.Hour, r.expireIdleConns)
	r.sweepTimer.Stop()
	raw, err := r.epollFile.SyscallConn()
	if err != nil {
		return nil, errors.Join(fmt.Errorf("watch the epoll: %w", err), r.epollFile.Close())
	}
	r.workers.start()
	r.pollLoopWG.Go(func() { r.pollLoop(raw) })
	return r, nil
}

// Add takes over the socket of conn, closes conn, and returns a Conn that the caller owns. The
// reactor calls ready whenever the Conn is at rest and there is something to read, or its time at
// rest is over. ready may block. After an error, conn is unchanged.
func (r *Reactor) Add(conn net.Conn, onReady func(*Conn)) (*Conn, error) {
	fd, err := dupSocketFD(conn)
	if err != nil {
		return nil, err
	}
	c := &Conn{reactor: r, fd: fd, onReady: onReady}
	c.state.Store(stateOwned)
	r.mu.Lock()
	if r.closing {
		r.mu.Unlock()
		return nil, errors.Join(ErrClosed, unix.Close(fd))
	}
	r.openConns.Add(1)
	r.conns[int32(fd)] = c
	if len(r.conns) == 1 {
		r.sweepTimer.Reset(sweepInterval)
	}
	r.mu.Unlock()
	// Edge triggered: a read that does not fill its buffer has read everything.
	event := unix.EpollEvent{Events: unix.EPOLLIN | unix.EPOLLRDHUP | unix.EPOLLET, Fd: int32(fd)}
	if err := unix.EpollCtl(r.epollFD, unix.EPOLL_CTL_ADD, fd, &event); err != nil {
		c.Close()
		return nil, fmt.Errorf("watch a connection: %w", err)
	}
	_ = conn.Close() // the socket stays open through the other descriptor
	return c, nil
}

// dupSocketFD returns another descriptor of the socket, one that Go's poller does not know.
func dupSocketFD(conn net.Conn) (fd int, err error) {
	socket, ok := conn.(syscall.Conn)
	if !ok {
		return 0, fmt.Errorf("take over a connection: a %T has no socket", conn)
	}
	raw, err := socket.SyscallConn()
	if err == nil {
		controlErr := raw.Control(func(originalFD uintptr) {
			fd, err = unix.FcntlInt(originalFD, unix.F_DUPFD_CLOEXEC, 0)
		})
		err = errors.Join(controlErr, err)
	}
	if err != nil {
		return 0, fmt.Errorf("take over a connection: %w", err)
	}
	return fd, nil
}

// pollLoop wakes the connections that have something to read, until the epoll is closed.
func (r *Reactor) pollLoop(epoll syscall.RawConn) {
	events := make([]unix.EpollEvent, maxEventsPerWait)
	var n int
	var waitErr error
	poll := func(fd uintptr) bool {
		n, waitErr = unix.EpollWait(int(fd), events, 0)
		return n > 0 || waitErr != nil
	}
	for {
		readErr := epoll.Read(poll)
		if readErr != nil || waitErr != nil {
			return
		}
		r.dispatchEvents(events[:n])
	}
}

func (r *Reactor) dispatchEvents(events []unix.EpollEvent) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, e := range events {
		c := r.conns[e.Fd]
		if c == nil { // the connection was closed meanwhile
			continue
		}
		if e.Events&(unix.EPOLLRDHUP|unix.EPOLLHUP|unix.EPOLLERR) != 0 {
			c.peerClosed.Store(true)
		}
		if wasIdle := c.markReadable(); wasIdle {
			r.workers.submit(c)
		}
	}
}

// expireIdleConns wakes connections that have rested for too long.
func (r *Reactor) expireIdleConns() {
	now := int64(time.Since(r.startTime))
	var expired []*Conn
	r.mu.Lock()
	for _, c := range r.conns {
		if c.idleDeadline.Load() < now {
			expired = append(expired, c)
		}
	}
	if len(r.conns) > 0 {
		r.sweepTimer.Reset(sweepInterval)
	}
	r.mu.Unlock()
	for _, c := range expired {
		c.expireIfDue(now)
	}
}

// Close cuts off all connections, waits until their owners have noticed, and ends the reactor. Add
// fails from then on.
func (r *Reactor) Close() error {
	r.mu.Lock()
	r.closing = true
	for fd := range r.conns { // while it is in conns, its descriptor is not reused
		_ = unix.Shutdown(int(fd), unix.SHUT_RDWR)
	}
	r.mu.Unlock()
	r.openConns.Wait()
	r.workers.close()
	err := r.epollFile.Close()
	r.pollLoopWG.Wait()
	return err
}

// unregister is called before a connection's descriptor is closed or given away.
func (r *Reactor) unregister(c *Conn) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.conns, int32(c.fd))
	r.openConns.Done()
}

// workerPool are the goroutines that serve connections. A few of them take one connection after the
// other, which saves switching goroutines and new stacks. But a connection may make its goroutine
// wait, and at times all of them wait. Then more and more goroutines are added to help, until the
// queue is empty. (Two other ways were tried: a goroutine for each connection, and goroutines that
// wait for the next connection when they are done. A request then takes up to a third more
// processor time.)
type workerPool struct {
	queue      chan *Conn
	goroutines sync.WaitGroup

	dequeued        atomic.Uint64 // connections that have left the queue
	stallTimerArmed atomic.Bool   // whether timer runs
	stallTimer      *time.Timer   // looks whether the queue moves
	lastDequeued    uint64        // the value of taken when timer last fired
}

const (
	workerQueueSize = 16 << 10         // connections; each further one gets a goroutine of its own
	stallThreshold  = time.Millisecond // how long the queue must stand still before goroutines are added
)

func (w *workerPool) start() {
	w.queue = make(chan *Conn, workerQueueSize)
	w.stallTimerArmed.Store(true)
	w.stallTimer = time.AfterFunc(stallThreshold, w.checkStall)
	for range 2 * runtime.GOMAXPROCS(0) {
		w.goroutines.Go(func() {
			for c := range w.queue {
				w.serve(c)
			}
		})
	}
}

func (w *workerPool) serve(c *Conn) {
	w.dequeued.Add(1)
	c.onReady(c)
}

// submit has the connection's function ready called, and does not wait for that.
func (w *workerPool) submit(c *Conn) {
	select {
	case w.queue <- c:
		w.armStallTimer()
	default:
		w.goroutines.Go(func() { c.onReady(c) })
	}
}

func (w *workerPool) armStallTimer() {
	if !w.stallTimerArmed.Swap(true) {
		w.stallTimer.Reset(stallThreshold)
	}
}

// checkStall is called by the timer: it adds goroutines if the queue has stood still.
func (w *workerPool) checkStall() {
	if dequeued := w.dequeued.Load(); dequeued != w.lastDequeued {
		w.lastDequeued = dequeued
	} else {
		for range (len(w.queue) + 7) / 8 {
			w.goroutines.Go(w.drainQueue)
		}
	}
	// Only then look at the queue: whoever adds to it from now on sets the timer.
	w.stallTimerArmed.Swap(false)
	if len(w.queue) > 0 {
		w.armStallTimer()
	}
}

func (w *workerPool) drainQueue() {
	for len(w.queue) > 0 {
		select {
		case c, ok := <-w.queue:
			if ok {
				w.serve(c)
			}
		default:
		}
	}
}

// close returns when no goroutine is left. run must not be called after it.
func (w *workerPool) close() {
	close(w.queue)
	w.goroutines.Wait()
}

// Conn is a connection that a Reactor watches. Only its owner may call its methods, except for
// Expire.
type Conn struct {
	reactor      *Reactor
	fd           int
	onReady      func(*Conn)
	state        atomic.Int32
	idleDeadline atomic.Int64 // when its time at rest is over, in ns since the reactor began
	peerClosed   atomic.Bool  // the client sends nothing more, or has gone
	expired      bool
}

const (
	stateIdle          int32 = iota
	stateOwned               // the connection has an owner
	stateOwnedReadable       // it has an owner, and there has been something to read since
)

// markReadable is called when there is something to read. It reports whether the connection was at rest, so
// that ready must be called.
func (c *Conn) markReadable() bool {
	for { // the owner may give the connection back at any moment
		switch {
		case c.state.CompareAndSwap(stateIdle, stateOwned):
			return true
		case c.state.CompareAndSwap(stateOwned, stateOwnedReadable), c.state.Load() == stateOwnedReadable:
			return false
		}
	}
}

// expireIfDue wakes the connection if it has rested for too long.
func (c *Conn) expireIfDue(now int64) {
	if !c.state.CompareAndSwap(stateIdle, stateOwned) {
		return
	}
	c.expired = c.idleDeadline.Load() < now
	if !c.expired { // it has begun to rest anew since sweep looked
		c.releaseOwnership()
		return
	}
	c.reactor.workers.submit(c)
}

// Expire ends the time at rest early. Anybody may call it. It reports false if the connection is
// not at rest.
func (c *Conn) Expire() bool {
	if !c.state.CompareAndSwap(stateIdle, stateOwned) {
		return false
	}
	c.expired = true
	c.reactor.workers.submit(c)
	return true
}

// Expired reports whether ready was called because the time at rest was over.
func (c *Conn) Expired() bool { return c.expired }

// Read reads what has arrived, without waiting: it returns 0 and no error if that is nothing. The
// error is io.EOF if the client has closed its side.
func (c *Conn) Read(p []byte) (int, error) {
	// If there is nothing to read, ended was set for an earlier connection with the same
	// descriptor.
	peerClosed := c.peerClosed.Swap(false)
	switch n, err := syscall.Read(c.fd, p); {
	case errors.Is(err, unix.EAGAIN):
		return 0, nil
	case err != nil:
		return 0, fmt.Errorf("read: %w", err)
	case n == 0:
		return 0, io.EOF
	default:
		if peerClosed {
			c.peerClosed.Store(true)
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

// Park gives the connection back to the reactor until there is something to read, or limit has
// passed.
func (c *Conn) Park(timeout time.Duration) {
	c.expired = false
	if c.peerClosed.Load() { // the end may have come with what was read, and there is no second event
		c.state.Store(stateOwned)
		c.reactor.workers.submit(c)
		return
	}
	c.idleDeadline.Store(int64(time.Since(c.reactor.startTime) + timeout))
	c.releaseOwnership()
}

func (c *Conn) releaseOwnership() {
	if !c.state.CompareAndSwap(stateOwned, stateIdle) {
		c.state.Store(stateOwned) // something came meanwhile
		c.reactor.workers.submit(c)
	}
}

// Detach takes the connection from the reactor, and returns it as a net.Conn. After an error the
// connection is closed.
func (c *Conn) Detach() (net.Conn, error) {
	// The socket stays open under another descriptor, so epoll would go on watching it.
	err := unix.EpollCtl(c.reactor.epollFD, unix.EPOLL_CTL_DEL, c.fd, nil)
	c.reactor.unregister(c)
	f := os.NewFile(uintptr(c.fd), "socket")
	conn, fileConnErr := net.FileConn(f)
	err = errors.Join(err, fileConnErr, f.Close())
	if err != nil && conn != nil {
		err = errors.Join(err, conn.Close())
	}
	if err != nil {
		return nil, fmt.Errorf("give a connection away: %w", err)
	}
	return conn, nil
}

func (c *Conn) Close() {
	c.reactor.unregister(c)
	_ = unix.Close(c.fd) // nothing is buffered that could be lost
}

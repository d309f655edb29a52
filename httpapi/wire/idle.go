package wire

import (
	"sync"
	"sync/atomic"
	"time"

	"forebay/httpapi/wire/reactor"
)

// idleTracker records whether a connection is idle. An idle connection may be closed to make room
// for a new one. A connection is idle between requests. It also counts as idle during a request,
// until the handler has authenticated the client and called ProtectFromEviction, and while a
// rejection is delayed. The goroutine that serves the connection keeps the tracker up to date.
type idleTracker struct {
	socket atomic.Pointer[reactor.Conn] // nil unless the connection is on the fast path

	mu     sync.Mutex // guards status
	status idleStatus
}

// idleStatus is a connection's idle state and the time at which the connection became idle.
type idleStatus struct {
	state idleState
	since time.Time
}

type idleState uint8

const (
	// The connection is serving an authenticated request, or is being closed.
	idleStateBusy            idleState = iota
	idleStateAwaitingRequest           // no byte of the next request has arrived
	idleStatePartialRequest            // a request has begun, but is incomplete or unauthenticated
	// The response is ready, but is being delayed, by the client or to slow the client down. On the
	// event loop, the goroutine that ends this state with markBusyIfUnchanged becomes the owner of
	// the socket.
	idleStateResponseDelayed
)

func (t *idleTracker) currentStatus() idleStatus {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.status
}

func (t *idleTracker) set(status idleStatus) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.status = status
}

func (t *idleTracker) markIdle() { t.set(idleStatus{idleStateAwaitingRequest, time.Now()}) }
func (t *idleTracker) markBusy() { t.set(idleStatus{state: idleStateBusy}) }

// markNew marks a connection as idle once it is ready for its first request. A client that finishes
// its handshake during a shutdown has had no chance to send one, so its request counts as begun.
func (c *httpConn) markNew() {
	state := idleStateAwaitingRequest
	if _, isTLS := c.Conn.(*tlsConn); isTLS && c.server.shutdownCtx.Err() != nil {
		state = idleStatePartialRequest
	}
	c.idleTracker.set(idleStatus{state, time.Now()})
}

func (t *idleTracker) markResponseDelayed() idleStatus {
	status := idleStatus{idleStateResponseDelayed, time.Now()}
	t.set(status)
	return status
}

// markDataReceived records that bytes of a request have arrived. It returns false, and changes
// nothing, if the connection is not idle.
func (t *idleTracker) markDataReceived() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.status.state == idleStateBusy {
		return false
	}
	t.status.state = idleStatePartialRequest
	return true
}

// markBusyIfUnchanged marks the connection as busy, unless its status has changed since the caller
// observed it. The result is true if the connection was marked.
func (t *idleTracker) markBusyIfUnchanged(observed idleStatus) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.status != observed {
		return false
	}
	t.status = idleStatus{state: idleStateBusy}
	return true
}

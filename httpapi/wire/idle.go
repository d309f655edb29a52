package wire

import (
	"sync"
	"sync/atomic"
	"time"

	"forebay/httpapi/wire/reactor"
)

// idleTracker tells whether a connection may be closed to make room: it waits for a request or for the
// rest of one, or its request has not been let in (see Hold). Whoever serves the connection keeps
// this up to date.
type idleTracker struct {
	socket atomic.Pointer[reactor.Conn] // nil while net/http has the connection

	mu     sync.Mutex // guards wait
	status idleStatus
}

// idleStatus says what a connection waits for, and since when.
type idleStatus struct {
	state idleState
	since time.Time
}

type idleState uint8

const (
	notIdle            idleState = iota // its request was let in, or it is being closed
	idleNoData                          // nothing of a request has arrived
	idlePartialRequest                  // a part of one has, or one that was not let in
)

func (t *idleTracker) get() idleStatus {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.status
}

func (t *idleTracker) set(status idleStatus) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.status = status
}

func (t *idleTracker) markIdle() { t.set(idleStatus{idleNoData, time.Now()}) }
func (t *idleTracker) markBusy() { t.set(idleStatus{state: notIdle}) }

// markDataReceived is called when something has arrived. It reports false if the connection was not waiting
// any more.
func (t *idleTracker) markDataReceived() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.status.state == notIdle {
		return false
	}
	t.status.state = idlePartialRequest
	return true
}

// markBusyIfUnchanged ends a wait, and reports false if something has happened since it was seen.
func (t *idleTracker) markBusyIfUnchanged(observed idleStatus) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.status != observed {
		return false
	}
	t.status = idleStatus{state: notIdle}
	return true
}

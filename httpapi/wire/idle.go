package wire

import (
	"sync"
	"sync/atomic"
	"time"

	"forebay/httpapi/wire/reactor"
)

// idle tells whether a connection may be closed to make room: it waits for a request or for the
// rest of one, or its request has not been let in (see Hold). Whoever serves the connection keeps
// this up to date.
type idle struct {
	socket atomic.Pointer[reactor.Conn] // nil while net/http has the connection

	mu   sync.Mutex // guards wait
	wait wait
}

// wait says what a connection waits for, and since when.
type wait struct {
	state waitState
	since time.Time
}

type waitState uint8

const (
	waitsNot     waitState = iota // its request was let in, or it is being closed
	waitsSilent                   // nothing of a request has arrived
	waitsStirred                  // a part of one has, or one that was not let in
)

func (i *idle) get() wait {
	i.mu.Lock()
	defer i.mu.Unlock()
	return i.wait
}

func (i *idle) set(w wait) {
	i.mu.Lock()
	defer i.mu.Unlock()
	i.wait = w
}

func (i *idle) begin() { i.set(wait{waitsSilent, time.Now()}) }
func (i *idle) end()   { i.set(wait{state: waitsNot}) }

// stir is called when something has arrived. It reports false if the connection was not waiting
// any more.
func (i *idle) stir() bool {
	i.mu.Lock()
	defer i.mu.Unlock()
	if i.wait.state == waitsNot {
		return false
	}
	i.wait.state = waitsStirred
	return true
}

// endIf ends a wait, and reports false if something has happened since it was seen.
func (i *idle) endIf(seen wait) bool {
	i.mu.Lock()
	defer i.mu.Unlock()
	if i.wait != seen {
		return false
	}
	i.wait = wait{state: waitsNot}
	return true
}

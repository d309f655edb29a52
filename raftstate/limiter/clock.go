package limiter

import (
	"sync"
	"time"
)

// Clock is cluster time, with which the leader stamps the group's commands. It goes on from the
// last stamp that was applied, and never follows the wall clock. It is good for one term. If a node
// comes to lead again, Reset must set its clock anew, and the time in between is not counted: a
// clock that had gone on by itself could be ahead of that of the last leader, and leases would seem
// to end early.
type Clock struct {
	Now func() time.Duration // as in Config

	mu     sync.Mutex // guards all below
	term   uint64     // 0 means that the node has never led
	offset time.Duration
}

// Reset has the clock go on from a stamp, in ms, and makes it good for a term.
func (c *Clock) Reset(stamp, term uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.Now = clockOrDefault(c.Now)
	c.offset = time.Duration(stamp)*time.Millisecond - c.Now()
	c.term = term
}

// Stamp returns the present cluster time, and false if the clock was not set for this term.
func (c *Clock) Stamp(term uint64) (stamp uint64, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if term == 0 || c.term != term {
		return 0, false
	}
	return uint64((c.Now() + c.offset).Milliseconds()), true
}

// clockOrDefault returns now, or the process's monotonic clock if that is nil.
func clockOrDefault(now func() time.Duration) func() time.Duration {
	if now != nil {
		return now
	}
	start := time.Now()
	return func() time.Duration { return time.Since(start) }
}

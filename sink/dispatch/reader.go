package dispatch

import (
	"context"
	"math/rand/v2"
	"time"

	"forebay/sink"
	"forebay/sink/retry"
)

const (
	wakeMost    = 1000
	wakeRest    = 30 * time.Second // unless something is due earlier
	expiredMost = 500
	expiredRest = 30 * time.Second
	idleRest    = 5 * time.Second // how long to wait when there was nothing to read
)

// reader brings deliveries from the store into memory. It also ends those that have expired in the
// store. There is one, and it makes one call to the store at a time.
type reader struct {
	d        *Dispatcher
	expire   time.Time // when Queue.Expired must be called
	failures int       // of steps, since the store was last read
	busy     bool      // a step of this round has had something to do
}

// run reads until ctx ends. Its steps take turns.
func (r *reader) run(ctx context.Context) {
	for ctx.Err() == nil {
		r.d.mu.Lock()
		channels := r.d.channels
		r.d.mu.Unlock()

		r.busy = false
		r.step(ctx, func() (bool, error) { return r.wakeDueLocked(ctx) })
		r.step(ctx, func() (bool, error) { return r.endExpiredLocked(ctx) })
		for _, c := range channels {
			r.step(ctx, func() (bool, error) { return r.readOnLocked(ctx, c) })
			r.step(ctx, func() (bool, error) { return r.scanOnLocked(ctx, c) })
		}
		r.d.tellFindings(findingPatience)
		if !r.busy {
			r.noteSuccess()
			r.idle(ctx)
		}
	}
	r.d.tellFindings(0)
}

// step does something under the lock. If that has found something, attempts begin; if it has
// failed, the next step waits.
func (r *reader) step(ctx context.Context, do func() (did bool, err error)) {
	if ctx.Err() != nil {
		return
	}
	r.d.mu.Lock()
	did, err := do()
	r.d.mu.Unlock()
	switch {
	case err != nil:
		r.busy = true
		r.noteFailure(ctx, err)
		_ = retry.Wait(ctx, storeBackoff.Delay(r.failures, rand.Uint64()))
	case did:
		r.busy = true
		r.noteSuccess()
		r.d.start()
	}
}

func (r *reader) noteFailure(ctx context.Context, err error) {
	r.failures++
	first := r.failures == 1 && ctx.Err() == nil
	r.d.mu.Lock()
	r.d.excuseLocked() // the store may have done what it could not tell any more
	if first {
		r.d.patrol.unread = &sink.StuckMessage{
			Kind:  sink.StuckUnreadable,
			Since: time.Now(),
			Cause: err.Error(),
		}
	}
	r.d.mu.Unlock()
	if first {
		r.d.cfg.Logger.Warn("The store can't be read. Deliveries wait there until it can.",
			"err", err)
	}
}

func (r *reader) noteSuccess() {
	if r.failures == 0 {
		return
	}
	r.failures = 0
	r.d.mu.Lock()
	r.d.patrol.unread = nil
	r.d.mu.Unlock()
}

// idle waits until there may be something to read.
func (r *reader) idle(ctx context.Context) {
	r.d.mu.Lock()
	rest := min(time.Until(r.d.wake), idleRest)
	r.d.mu.Unlock()
	select {
	case <-ctx.Done():
	case <-r.d.toRead:
	case <-time.After(rest):
	}
}

// callLocked calls the store, and gives up the lock for that time.
func (r *reader) callLocked(call func()) *view {
	v := r.d.viewLocked()
	r.d.mu.Unlock()
	call()
	r.d.mu.Lock()
	delete(r.d.views, v)
	return v
}

// readOnLocked reads on in those flows of a channel that have little left in memory.
func (r *reader) readOnLocked(ctx context.Context, c *channel) (did bool, err error) {
	d := r.d
	d.ownedLocked()
	from := c.memory.ask(time.Now())
	if len(from) == 0 {
		return false, nil
	}
	var found []*sink.Delivery
	v := r.callLocked(func() { found, err = d.cfg.Queue.ReadFlows(ctx, from) })
	for _, at := range from { // found has the deliveries flow by flow
		n := 0
		for n < len(found) && found[n].Flow() == at.Flow {
			n++
		}
		d.noteReadLocked(v, at.Flow, found[:n])
		for _, x := range found[:n] {
			d.foundLocked(v, x, true)
			at.After = x.Record.ID
		}
		found = found[n:]
		more := err != nil || n >= at.Limit
		c.endRead(at, more)
	}
	return true, err
}

// wakeDueLocked makes deliveries ready whose time has come.
func (r *reader) wakeDueLocked(ctx context.Context) (did bool, err error) {
	d := r.d
	present := time.Now()
	if present.Before(d.wake) {
		return false, nil
	}
	d.wake = present.Add(wakeRest) // it is lowered if something becomes due during the call
	if len(d.ownedLocked().Queues) == 0 {
		return false, nil
	}
	onlyNet := d.nets.nothingDue
	d.nets.nothingDue = true // until the answer, or anybody else, says otherwise
	var ready []*sink.Delivery
	var next time.Duration
	v := r.callLocked(func() { ready, next, err = d.cfg.Queue.PromoteDue(ctx, wakeMost) })
	unexpected := onlyNet && d.nets.nothingDue
	for _, x := range ready {
		news := d.newsLocked(v, x)
		d.foundLocked(v, x, false)
		if unexpected && news {
			d.nets.woken(x)
		}
	}
	switch {
	case err != nil:
		d.dueLocked(0)
	case next >= 0:
		d.dueLocked(next)
	}
	return len(ready) > 0, err
}

// endExpiredLocked ends messages that have expired before their turn came, such as those to dead
// destinations.
func (r *reader) endExpiredLocked(ctx context.Context) (did bool, err error) {
	d := r.d
	present := time.Now()
	owned := d.ownedLocked()
	if present.Before(r.expire) || len(owned.Queues) == 0 || owned.Paused {
		return false, nil
	}
	r.expire = present.Add(expiredRest)
	var found []*sink.Delivery
	v := r.callLocked(func() { found, err = d.cfg.Queue.ListExpired(ctx, expiredMost) })
	if len(found) >= expiredMost {
		r.expire = present // there may be more
	}
	var group []sink.Change
	for _, x := range found {
		if v.recorded[x.Record.ID] {
			continue
		}
		if ok := d.reserveLocked(x.Record.ID); ok {
			group = append(group, expired(x))
		}
	}
	if len(group) == 0 {
		return false, err
	}
	r.callLocked(func() {
		if d.outcomes.write(ctx, group) {
			d.recorded(group)
		}
	})
	return true, err
}

// scanOnLocked looks in the store for flows that a channel doesn't know.
func (r *reader) scanOnLocked(ctx context.Context, c *channel) (did bool, err error) {
	d := r.d
	m := c.memory
	if !c.on() {
		return false, nil
	}
	at, limit, ok := m.scanStep(time.Now(), d.ownedLocked().Queues)
	if !ok {
		return false, nil
	}
	var found []sink.Flow
	v := r.callLocked(func() { found, err = d.cfg.Queue.ScanFlows(ctx, at.after, limit) })
	if err != nil {
		m.scan.spans = append(m.scan.spans, at)
		return true, err
	}
	for _, key := range found {
		if d.channelLocked(key.Destination) != c || !at.has(key) || !d.servesLocked(key) {
			continue
		}
		if m.scan.net && m.flows[key] == nil {
			d.nets.scanned(key)
		}
		m.miss(key)
		d.patrol.add(key)
	}
	m.scan.took += time.Since(v.began)
	m.scan.found(time.Now(), at, found, len(found) >= limit)
	return true, nil
}

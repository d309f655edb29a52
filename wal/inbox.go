package wal

import (
	"context"
	"slices"
	"sync"

	"forebay/wal/message"
)

// request is what is written for one caller, or for one group. It gets one answer. Without ops,
// only the head is written: see SelfCheck.
type request struct {
	ops    []op
	next   int  // how many of the ops are committed
	urgent bool // its messages are critical: see overtake
	err    error
	done   chan struct{} // is closed when the request is answered
}

func newRequest(ops []op) *request { return &request{ops: ops, done: make(chan struct{})} }

// wait returns the writer's answer. If ctx ends or over is closed before it, the outcome is
// unknown, and the writer may still change the ops.
func (r *request) wait(ctx context.Context, over <-chan struct{}) error {
	select {
	case <-r.done:
		return r.err
	case <-ctx.Done():
		return context.Cause(ctx)
	case <-over:
		return message.ErrUnanswered
	}
}

// A group takes no more messages when it has so many, or so many bytes. One goroutine answers all
// of a group, so its last message waits for the others.
const (
	groupMessages = 512
	groupBytes    = 1 << 20
)

// callers are those who wait for the messages of a group, in the order of these.
type callers struct {
	done  []func(message.Receipt)
	bytes int // of their messages
}

func (c *callers) add(done func(message.Receipt), bytes int) {
	c.done = append(c.done, done)
	c.bytes += bytes
}

func (c *callers) full() bool { return len(c.done) >= groupMessages || c.bytes >= groupBytes }

// group is a request that messages from Submit join, until it is full or the writer takes it.
type group struct {
	request *request
	callers callers
}

// inbox is where requests wait for the writer.
type inbox struct {
	keys      sync.Map       // idempotency keys whose first message is being written
	wake      chan struct{}  // capacity 1
	answering sync.WaitGroup // the goroutines of groups

	mu     sync.Mutex // guards what follows, and a group for as long as it is open
	reqs   []*request
	open   *group // which messages join; nil if there is none
	urgent *group // the same for critical messages
	closed bool
}

// submit gives the writer a request, and waits for the answer: see request.wait.
func (b *inbox) submit(ctx context.Context, r *request, over <-chan struct{}) error {
	b.mu.Lock()
	closed := b.closed
	if !closed {
		b.addLocked(r)
	}
	b.mu.Unlock()
	if closed {
		b.answer(r, message.ErrClosed)
		return message.ErrClosed
	}
	return r.wait(ctx, over)
}

func (b *inbox) addLocked(r *request) {
	b.reqs = append(b.reqs, r)
	if len(b.reqs) == 1 {
		signal(b.wake)
	}
}

// do has the writer commit ops, and waits for that.
func (b *inbox) do(ctx context.Context, ops ...op) error {
	err := b.submit(ctx, newRequest(ops), nil)
	if err == nil && len(ops) == 1 {
		return ops[0].err
	}
	return err
}

// join adds an append to the open group, or opens one. Unless it returns an error, done is called
// once: when the writer has answered, or over is closed.
func (b *inbox) join(o *op, done func(message.Receipt), over <-chan struct{}) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.closed {
		b.releaseKey(o)
		return message.ErrClosed
	}
	urgent := o.lane == message.Critical
	open := &b.open
	if urgent {
		open = &b.urgent
	}
	if *open == nil || (*open).callers.full() {
		g := &group{request: newRequest(nil)}
		g.request.urgent = urgent
		b.addLocked(g.request)
		b.answering.Go(func() { b.callBack(g, over) })
		*open = g
	}
	g := *open
	g.request.ops = append(g.request.ops, *o)
	g.callers.add(done, len(o.payload))
	return nil
}

// callBack waits for a group to be written, and gives each of its callers their receipt. It has a
// goroutine of its own, so the writer does not wait for them, whatever they wait for.
func (b *inbox) callBack(g *group, over <-chan struct{}) {
	err := g.request.wait(context.Background(), over)
	b.closeGroup(g) // if the disk hangs, the writer may not have taken it yet
	for i, done := range g.callers.done {
		if err != nil {
			done(message.Receipt{Err: err})
		} else {
			done(g.request.ops[i].receipt())
		}
	}
}

func (b *inbox) closeGroup(g *group) {
	b.mu.Lock()
	defer b.mu.Unlock()
	switch g {
	case b.open:
		b.open = nil
	case b.urgent:
		b.urgent = nil
	}
}

// take returns the requests that wait already, and those that have come since, in the order in
// which they are to be written. It closes the open groups.
func (b *inbox) take(waiting []*request) (all []*request, closed bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	all = append(waiting, b.reqs...)
	clear(b.reqs)
	b.reqs = b.reqs[:0]
	b.open, b.urgent = nil, nil
	overtake(all)
	return all, b.closed
}

// overtake moves the first urgent request to the second place, unless it has the first. So if more
// waits than fits one commit, critical messages take turns with the others, and neither starve.
func overtake(reqs []*request) {
	at := slices.IndexFunc(reqs, func(r *request) bool { return r.urgent })
	if at > 1 {
		urgent := reqs[at]
		copy(reqs[2:], reqs[1:at])
		reqs[1] = urgent
	}
}

// answer ends the wait for a request.
func (b *inbox) answer(r *request, err error) {
	r.err = err
	for i := range r.ops {
		b.releaseKey(&r.ops[i])
	}
	close(r.done)
}

// releaseKey has messages with the same idempotency key accepted again: until now they were
// ErrInProgress.
func (b *inbox) releaseKey(o *op) {
	if o.key != nil {
		b.keys.Delete(string(o.key))
	}
}

// close has the inbox refuse all further requests.
func (b *inbox) close() {
	b.mu.Lock()
	b.closed = true
	b.mu.Unlock()
	signal(b.wake)
}

func signal(ch chan struct{}) {
	select {
	case ch <- struct{}{}:
	default:
	}
}

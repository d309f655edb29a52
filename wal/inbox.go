package wal

import (
	"context"
	"slices"
	"sync"

	"forebay/wal/message"
)

// request is what is written for one caller, or for a group of messages from Submit. It gets one
// answer. Without ops, only the head is written: see SelfCheck.
type request struct {
	ops  []op
	next int // how many of the ops are committed
	err  error
	done chan struct{} // is closed when the request is answered

	asks   bool // others are asked about its idempotency keys before the writer gets it
	urgent bool // its messages are critical: see overtake
	bytes  int  // of the messages of a group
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
		return message.ErrCommitTimeout
	}
}

// A group takes no more messages when it has so many, or so many bytes. One goroutine answers all
// of a group, so its last message waits for the others.
const (
	groupMessages = 512
	groupBytes    = 1 << 20
)

func (r *request) full() bool { return len(r.ops) >= groupMessages || r.bytes >= groupBytes }

// groups has those that were answered, for the memory of their ops.
var groups = sync.Pool{New: func() any { return new(request) }}

// inbox is where requests wait for the writer.
//
// Messages from Submit gather in groups. A group is open for more of them as long as it has to wait
// anyway: for the writer or, if it asks about keys, for its turn to do that.
type inbox struct {
	keys      keys
	wake      chan struct{}  // capacity 1
	answering sync.WaitGroup // the goroutines of groups

	mu     sync.Mutex // guards what follows, and a group for as long as it is open
	reqs   []*request // that the writer may take
	open   []*request // the groups that messages join, one of each kind
	closed bool
}

// submit gives the writer a request, and waits for the answer: see request.wait.
func (b *inbox) submit(ctx context.Context, r *request, over <-chan struct{}) error {
	if err := b.add(r, over); err != nil {
		b.answer(r, err)
		return err
	}
	return r.wait(ctx, over)
}

// add asks about the keys of a request, if it has to, and then gives it to the writer.
func (b *inbox) add(r *request, over <-chan struct{}) error {
	if r.asks {
		if err := b.keys.askOthers(r.ops); err != nil {
			return err
		}
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	switch {
	case b.closed:
		return message.ErrClosed
	case isClosed(over):
		return message.ErrDiskStalled
	}
	b.addLocked(r)
	return nil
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

// join adds an append to the open group of its kind, or opens one. Unless it returns an error, the
// op's done is called once: when the writer has answered, or over is closed.
func (b *inbox) join(o *op, over <-chan struct{}) error {
	asks, urgent := b.keys.asksAbout(o), o.lane == message.Critical
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.closed {
		b.keys.release(o)
		return message.ErrClosed
	}
	at := slices.IndexFunc(b.open, func(g *request) bool {
		return g.asks == asks && g.urgent == urgent
	})
	if at < 0 {
		at = len(b.open)
		b.openLocked(asks, urgent, over)
	}
	g := b.open[at]
	g.ops = append(g.ops, *o)
	g.bytes += len(o.payload)
	if g.full() {
		b.open = slices.Delete(b.open, at, at+1)
	}
	return nil
}

func (b *inbox) openLocked(asks, urgent bool, over <-chan struct{}) {
	g := groups.Get().(*request)
	*g = request{ops: g.ops[:0], done: make(chan struct{}), asks: asks, urgent: urgent}
	b.open = append(b.open, g)
	if !asks {
		b.addLocked(g)
	}
	b.answering.Go(func() { b.callBack(g, over) })
}

// callBack waits for a group to be written, and gives each of its callers their receipt. It has a
// goroutine of its own, so the writer waits neither for them nor for a question.
func (b *inbox) callBack(g *request, over <-chan struct{}) {
	var err error
	if g.asks {
		b.keys.questions <- struct{}{}
		b.closeGroup(g)
		err = b.submit(context.Background(), g, over)
		<-b.keys.questions // not before: asking faster than the disk writes makes only more work
	} else {
		err = g.wait(context.Background(), over)
		b.closeGroup(g) // if the disk hangs, the writer may not have taken it yet
	}
	if err != nil { // the writer may still have the group
		for i := range g.ops {
			g.ops[i].done(message.Receipt{Err: err})
		}
		return
	}
	for i := range g.ops {
		g.ops[i].done(g.ops[i].receipt())
	}
	clear(g.ops)
	groups.Put(g)
}

func (b *inbox) closeGroup(g *request) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.open = slices.DeleteFunc(b.open, func(open *request) bool { return open == g })
}

// take returns the requests that wait already, and those that have come since, in the order in
// which they are to be written. It closes the groups among them.
func (b *inbox) take(waiting []*request) (all []*request, closed bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	all = append(waiting, b.reqs...)
	clear(b.reqs)
	b.reqs = b.reqs[:0]
	b.open = slices.DeleteFunc(b.open, func(g *request) bool { return !g.asks })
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
		b.keys.release(&r.ops[i])
	}
	close(r.done)
}

// close has the inbox refuse all further requests.
func (b *inbox) close() {
	b.mu.Lock()
	b.closed = true
	b.mu.Unlock()
	signal(b.wake)
}

func isClosed(ch <-chan struct{}) bool {
	select {
	case <-ch:
		return true
	default:
		return false
	}
}

func signal(ch chan struct{}) {
	select {
	case ch <- struct{}{}:
	default:
	}
}

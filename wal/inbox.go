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
	ops          []op
	committedOps int // how many of the ops are committed
	err          error
	done         chan struct{} // is closed when the request is answered

	needsKeyLookup bool // others are asked about its idempotency keys before the writer gets it
	critical       bool // its messages are critical: see overtake
	bytes          int  // of the messages of a group
}

func newRequest(ops []op) *request { return &request{ops: ops, done: make(chan struct{})} }

// wait returns the writer's answer. If ctx ends or over is closed before it, the outcome is
// unknown, and the writer may still change the ops.
func (r *request) wait(ctx context.Context, stalled <-chan struct{}) error {
	select {
	case <-r.done:
		return r.err
	case <-ctx.Done():
		return context.Cause(ctx)
	case <-stalled:
		return message.ErrCommitTimeout
	}
}

// A group takes no more messages when it has so many, or so many bytes. One goroutine answers all
// of a group, so its last message waits for the others.
const (
	maxBatchMessages = 512
	maxBatchBytes    = 1 << 20
)

func (r *request) isFull() bool { return len(r.ops) >= maxBatchMessages || r.bytes >= maxBatchBytes }

// requestPool has those that were answered, for the memory of their ops.
var requestPool = sync.Pool{New: func() any { return new(request) }}

// requestQueue is where requests wait for the writer.
//
// Messages from Submit gather in groups. A group is open for more of them as long as it has to wait
// anyway: for the writer or, if it asks about keys, for its turn to do that.
type requestQueue struct {
	keys      keyReservations
	wake      chan struct{}  // capacity 1
	callbacks sync.WaitGroup // the goroutines of groups

	mu          sync.Mutex // guards what follows, and a group for as long as it is open
	requests    []*request // that the writer may take
	openBatches []*request // the groups that messages join, one of each kind
	closed      bool
}

// submit gives the writer a request, and waits for the answer: see request.wait.
func (q *requestQueue) submit(ctx context.Context, r *request, stalled <-chan struct{}) error {
	if err := q.enqueue(r, stalled); err != nil {
		q.finish(r, err)
		return err
	}
	return r.wait(ctx, stalled)
}

// enqueue asks about the keys of a request, if it has to, and then gives it to the writer.
func (q *requestQueue) enqueue(r *request, stalled <-chan struct{}) error {
	if r.needsKeyLookup {
		if err := q.keys.lookupRemote(r.ops); err != nil {
			return err
		}
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	switch {
	case q.closed:
		return message.ErrClosed
	case isClosed(stalled):
		return message.ErrDiskStalled
	}
	q.enqueueLocked(r)
	return nil
}

func (q *requestQueue) enqueueLocked(r *request) {
	q.requests = append(q.requests, r)
	if len(q.requests) == 1 {
		signal(q.wake)
	}
}

// commitOps has the writer commit ops, and waits for that.
func (q *requestQueue) commitOps(ctx context.Context, ops ...op) error {
	err := q.submit(ctx, newRequest(ops), nil)
	if err == nil && len(ops) == 1 {
		return ops[0].err
	}
	return err
}

// addToBatch adds an append to the open group of its kind, or opens one. Unless it returns an error, the
// op's done is called once: when the writer has answered, or over is closed.
func (q *requestQueue) addToBatch(o *op, stalled <-chan struct{}) error {
	needsKeyLookup, critical := q.keys.needsRemoteLookup(o), o.priority == message.Critical
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.closed {
		q.keys.release(o)
		return message.ErrClosed
	}
	i := slices.IndexFunc(q.openBatches, func(req *request) bool {
		return req.needsKeyLookup == needsKeyLookup && req.critical == critical
	})
	if i < 0 {
		i = len(q.openBatches)
		q.openBatchLocked(needsKeyLookup, critical, stalled)
	}
	req := q.openBatches[i]
	req.ops = append(req.ops, *o)
	req.bytes += len(o.payload)
	if req.isFull() {
		q.openBatches = slices.Delete(q.openBatches, i, i+1)
	}
	return nil
}

func (q *requestQueue) openBatchLocked(needsKeyLookup, critical bool, stalled <-chan struct{}) {
	req := requestPool.Get().(*request)
	*req = request{ops: req.ops[:0], done: make(chan struct{}), needsKeyLookup: needsKeyLookup, critical: critical}
	q.openBatches = append(q.openBatches, req)
	if !needsKeyLookup {
		q.enqueueLocked(req)
	}
	q.callbacks.Go(func() { q.runCallbacks(req, stalled) })
}

// runCallbacks waits for a group to be written, and gives each of its callers their receipt. It has a
// goroutine of its own, so the writer waits neither for them nor for a question.
func (q *requestQueue) runCallbacks(req *request, stalled <-chan struct{}) {
	var err error
	if req.needsKeyLookup {
		q.keys.lookupSlots <- struct{}{}
		q.closeBatch(req)
		err = q.submit(context.Background(), req, stalled)
		<-q.keys.lookupSlots // not before: asking faster than the disk writes makes only more work
	} else {
		err = req.wait(context.Background(), stalled)
		q.closeBatch(req) // if the disk hangs, the writer may not have taken it yet
	}
	if err != nil { // the writer may still have the group
		for i := range req.ops {
			req.ops[i].callback(message.Receipt{Err: err})
		}
		return
	}
	for i := range req.ops {
		req.ops[i].callback(req.ops[i].receipt())
	}
	clear(req.ops)
	requestPool.Put(req)
}

func (q *requestQueue) closeBatch(req *request) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.openBatches = slices.DeleteFunc(q.openBatches, func(other *request) bool { return other == req })
}

// takeAll returns the requests that wait already, and those that have come since, in the order in
// which they are to be written. It closes the groups among them.
func (q *requestQueue) takeAll(waiting []*request) (all []*request, closed bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	all = append(waiting, q.requests...)
	clear(q.requests)
	q.requests = q.requests[:0]
	q.openBatches = slices.DeleteFunc(q.openBatches, func(req *request) bool { return !req.needsKeyLookup })
	promoteCritical(all)
	return all, q.closed
}

// promoteCritical moves the first urgent request to the second place, unless it has the first. So if more
// waits than fits one commit, critical messages take turns with the others, and neither starve.
func promoteCritical(reqs []*request) {
	i := slices.IndexFunc(reqs, func(r *request) bool { return r.critical })
	if i > 1 {
		critical := reqs[i]
		copy(reqs[2:], reqs[1:i])
		reqs[1] = critical
	}
}

// finish ends the wait for a request.
func (q *requestQueue) finish(r *request, err error) {
	r.err = err
	for i := range r.ops {
		q.keys.release(&r.ops[i])
	}
	close(r.done)
}

// close has the inbox refuse all further requests.
func (q *requestQueue) close() {
	q.mu.Lock()
	q.closed = true
	q.mu.Unlock()
	signal(q.wake)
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

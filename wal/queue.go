package wal

import (
	"context"
	"slices"
	"sync"

	"forebay/wal/message"
)

// writeRequest is a list of operations that the writer goroutine executes and reports on as a unit.
// A request holds either the operations of one caller or a batch of appends from many callers. A
// request without operations writes only the checkpoint; see CheckWriterAlive.
type writeRequest struct {
	ops           []op
	opsAddedToTxn int // number of ops already added to a transaction
	err           error
	done          chan struct{} // closed when the request has finished

	needsIdempotencyLookup bool // run the RemoteIdempotencyLookup before queuing
	hasCriticalPriority    bool // the messages have critical priority; see promoteCriticalRequest
	payloadBytes           int  // total payload size of a batch of appends
	callCount              int  // the calls whose appends are in the batch
}

// wait blocks until the writer has finished the request, and returns the request's error. It
// returns early if ctx is done or the channel stalled is closed. The request's outcome is then
// unknown, and the writer may still modify the request's ops.
func (r *writeRequest) wait(ctx context.Context, stalled <-chan struct{}) error {
	select {
	case <-r.done:
		return r.err
	case <-ctx.Done():
		return context.Cause(ctx)
	case <-stalled:
		return message.ErrCommitTimeout
	}
}

// These constants limit the size of a batch that is collected from many callers. A single goroutine
// runs the callbacks of a batch one after another, so the limits bound how long the last callback
// has to wait.
const (
	maxBatchMessages = 512
	maxBatchBytes    = 1 << 20
)

func (r *writeRequest) isFull() bool {
	return len(r.ops) >= maxBatchMessages || r.payloadBytes >= maxBatchBytes
}

// advancePastAddedOp advances past the op that the writer has just added to a transaction. If that
// op failed temporarily, the remaining ops of the same AppendOrdered call fail with the same error.
func (r *writeRequest) advancePastAddedOp() {
	err := r.ops[r.opsAddedToTxn].err
	r.opsAddedToTxn++
	if isTemporaryAppendError(err) {
		for r.opsAddedToTxn < len(r.ops) && r.ops[r.opsAddedToTxn].followsPrevious {
			r.ops[r.opsAddedToTxn].err = err
			r.opsAddedToTxn++
		}
	}
}

// requestPool recycles finished requests in order to reuse their ops slices.
var requestPool = sync.Pool{New: func() any { return new(writeRequest) }}

// requestQueue holds the requests that are waiting for the writer.
//
// All messages are collected into batches. Batching adds no delay, because a message joins
// a batch only if the batch has to wait anyway. A batch may be waiting for the writer, or for its
// turn to run the RemoteIdempotencyLookup.
type requestQueue struct {
	idempotencyReservations idempotencyReservations
	burst                   burstDetector
	wake                    chan struct{}  // wakes the writer; buffered with capacity 1
	callbackGoroutines      sync.WaitGroup // the goroutines that run each batch's callbacks

	// guards the fields below and the contents of the requests in unsealedBatches
	mu       sync.Mutex
	requests []*writeRequest // ready for the writer
	// unsealedBatches holds the batches that still accept messages.
	unsealedBatches []*writeRequest
	closed          bool
}

// submit queues r for the goroutine that writes the WAL, and waits for the result.
func (q *requestQueue) submit(ctx context.Context, r *writeRequest, stalled <-chan struct{}) error {
	if err := q.enqueue(r, stalled); err != nil {
		q.finishRequest(r, err)
		return err
	}
	return r.wait(ctx, stalled)
}

// enqueue runs the RemoteIdempotencyLookup, if r needs it, and then queues r for the writer.
func (q *requestQueue) enqueue(r *writeRequest, stalled <-chan struct{}) error {
	if r.needsIdempotencyLookup {
		if err := q.idempotencyReservations.applyRemoteLookup(r.ops); err != nil {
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

func (q *requestQueue) enqueueLocked(r *writeRequest) {
	q.requests = append(q.requests, r)
	if len(q.requests) == 1 {
		trySignal(q.wake)
	}
}

// commitOps submits ops as one request and waits until they are committed.
func (q *requestQueue) commitOps(ctx context.Context, ops ...op) error {
	err := q.submit(ctx, &writeRequest{ops: ops, done: make(chan struct{})}, nil)
	if err == nil && len(ops) == 1 {
		return ops[0].err
	}
	return err
}

// addToPendingBatch is the only way for a message to reach the writer. It adds the append
// operations ops to one batch that has room for them, and starts a new batch if necessary. Separate
// batches take the calls whose ops are all critical, and the calls in which any op needs a remote
// idempotency key lookup.
//
// If addToPendingBatch returns nil, each op's callback is called exactly once, in order: when the
// writer has finished the batch, or when diskStalled is closed.
func (q *requestQueue) addToPendingBatch(diskStalled <-chan struct{}, ops ...op) error {
	needsKeyLookup, critical, payloadBytes := false, true, 0
	for i := range ops {
		needsKeyLookup = needsKeyLookup || q.idempotencyReservations.needsRemoteLookup(&ops[i])
		critical = critical && ops[i].priority == message.Critical
		payloadBytes += len(ops[i].payload)
	}

	q.mu.Lock()
	defer q.mu.Unlock()
	if q.closed {
		for i := range ops {
			q.idempotencyReservations.release(&ops[i])
		}
		return message.ErrClosed
	}

	i := slices.IndexFunc(q.unsealedBatches, func(req *writeRequest) bool {
		return req.needsIdempotencyLookup == needsKeyLookup &&
			req.hasCriticalPriority == critical && len(req.ops)+len(ops) <= maxBatchMessages
	})
	if i < 0 {
		i = len(q.unsealedBatches)
		q.openBatchLocked(needsKeyLookup, critical, diskStalled)
	}

	req := q.unsealedBatches[i]
	req.ops = append(req.ops, ops...)
	req.payloadBytes += payloadBytes
	req.callCount++
	q.burst.addCall()
	if req.isFull() {
		q.unsealedBatches = slices.Delete(q.unsealedBatches, i, i+1)
	}
	return nil
}

func (q *requestQueue) openBatchLocked(needsKeyLookup, isCritical bool, stalled <-chan struct{}) {
	req := requestPool.Get().(*writeRequest)
	*req = writeRequest{
		ops:                    req.ops[:0],
		done:                   make(chan struct{}),
		needsIdempotencyLookup: needsKeyLookup,
		hasCriticalPriority:    isCritical,
	}
	q.unsealedBatches = append(q.unsealedBatches, req)
	if !needsKeyLookup {
		q.enqueueLocked(req)
	}
	q.callbackGoroutines.Go(func() { q.runCallbacks(req, stalled) })
}

// runCallbacks waits until the messages in req have been written. It then passes each message's
// receipt to that message's callback. Each req gets its own goroutine for runCallbacks, so that the
// writer never waits for a callback or for the RemoteIdempotencyLookup.
func (q *requestQueue) runCallbacks(req *writeRequest, stalled <-chan struct{}) {
	var err error
	if req.needsIdempotencyLookup {
		slots := q.idempotencyReservations.remoteLookupSlots
		if req.hasCriticalPriority {
			slots = q.idempotencyReservations.criticalLookupSlots
		}
		slots <- struct{}{}
		q.sealBatch(req)
		err = q.submit(context.Background(), req, stalled)
		// Hold the lookup slot until the commit has finished. This keeps the idempotency key
		// lookups from running ahead of the disk writes.
		<-slots
	} else {
		err = req.wait(context.Background(), stalled)
		// Normally the writer has already closed the batch. It has not done so if the disk hangs.
		q.sealBatch(req)
	}
	defer q.burst.finishCalls(req.callCount)

	// Do not recycle req after an error, because the writer may still be using req.ops.
	if err != nil {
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

func (q *requestQueue) sealBatch(req *writeRequest) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.unsealedBatches = slices.DeleteFunc(q.unsealedBatches, func(r *writeRequest) bool {
		return r == req
	})
}

// takeAll empties the queue and returns all unwritten requests in write order. The result starts
// from alreadyTaken, the requests that did not fit into the writer's previous commit. Once a
// request has been returned, no more messages can be added to it. The result "closed" is true if
// the queue has been closed.
func (q *requestQueue) takeAll(
	alreadyTaken []*writeRequest,
) (requests []*writeRequest, closed bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	requests = append(alreadyTaken, q.requests...)
	clear(q.requests)
	q.requests = q.requests[:0]
	q.unsealedBatches = slices.DeleteFunc(q.unsealedBatches, func(req *writeRequest) bool {
		return !req.needsIdempotencyLookup
	})
	promoteCriticalRequest(requests)
	return requests, q.closed
}

// promoteCriticalRequest moves the first critical request in reqs to the second position, unless
// that request is already first. It runs before every commit. During a backlog, critical requests
// therefore overtake the others, but never the request at the front of the queue. As a result, the
// two kinds alternate and neither starves.
func promoteCriticalRequest(reqs []*writeRequest) {
	i := slices.IndexFunc(reqs, func(r *writeRequest) bool { return r.hasCriticalPriority })
	if i > 1 {
		criticalRequest := reqs[i]
		copy(reqs[2:], reqs[1:i])
		reqs[1] = criticalRequest
	}
}

// finishRequest sets r's result, releases r's idempotency keys, and wakes the goroutine that waits
// for r.
func (q *requestQueue) finishRequest(r *writeRequest, err error) {
	r.err = err
	for i := range r.ops {
		q.idempotencyReservations.release(&r.ops[i])
	}
	close(r.done)
}

// close makes the queue reject all further requests.
func (q *requestQueue) close() {
	q.mu.Lock()
	q.closed = true
	q.mu.Unlock()
	trySignal(q.wake)
}

func isClosed(ch <-chan struct{}) bool {
	select {
	case <-ch:
		return true
	default:
		return false
	}
}

func trySignal(ch chan struct{}) {
	select {
	case ch <- struct{}{}:
	default:
	}
}

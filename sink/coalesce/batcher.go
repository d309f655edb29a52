// Package coalesce lets concurrent callers share a call to the store, as in a group commit. A caller
// that finds no call under way starts one at once. Those that arrive meanwhile share the next one.
// Nobody joins a call that has started, so a read sees all that was committed before it was asked for.
//
// Callers are isolated from each other:
//
//   - Tenants share a Batcher's capacity fairly, so a flood leaves room in the next batch.
//   - A batch that fails is split until the error reaches only the caller that has caused it, unless
//     the store is unavailable.
//   - A batch is canceled only when all of its callers are.
//   - A shared batch that is slow, for example because of a lock, is overtaken by the next ones.
package coalesce

import (
	"context"
	"errors"
	"sync"
	"time"

	"forebay/raftstate/fairshare"
	"forebay/wal/message"
)

const (
	// capacity limits the items in all of a Batcher's batches. Further callers wait for room.
	capacity = 1024
	// maxCallWeight is the most that one caller's items count, so that any number of them fit.
	maxCallWeight = capacity / 4
	// overtakeAfter is how long a batch holds up the next one, unless maxRunning are under way.
	overtakeAfter = 250 * time.Millisecond
	maxRunning    = 8
)

// Options configures a Batcher.
type Options struct {
	// PerTenant gives each tenant its own batches, one at a time, so that a tenant whose batches are
	// slow holds a single connection.
	PerTenant bool
}

// Batcher combines the items of concurrent callers. It is safe for concurrent use.
type Batcher[T any] struct {
	process func(context.Context, []T) error
	options Options
	room    fairshare.Pool

	mu    sync.Mutex          // guards the fields below, and the batches' calls and waiters
	lanes map[string]*lane[T] // those with a batch under way; the key is "" unless PerTenant
}

// lane is a sequence of batches.
type lane[T any] struct {
	key     string
	next    *batch[T] // collects callers; may be nil
	blocker *batch[T] // the batch that next waits for; may be nil
	running int
}

type batch[T any] struct {
	calls   []*call[T]
	waiters int
	cancel  context.CancelFunc // nil until the batch starts
	done    chan struct{}
}

type call[T any] struct {
	ctx    context.Context
	tenant string
	items  []T
	err    error
}

func (c *call[T]) weight() int64 { return int64(min(len(c.items), maxCallWeight)) }

// New returns a Batcher that passes each batch to process, which must be idempotent and safe for
// concurrent use. Its context has none of the callers' values.
func New[T any](process func(context.Context, []T) error, options Options) *Batcher[T] {
	b := &Batcher[T]{process: process, options: options, lanes: map[string]*lane[T]{}}
	b.room.SetSize(capacity)
	return b
}

// Do processes items in one batch. Items can be pointers that receive results. If ctx is done first,
// Do returns its cause. The items may then still be processed, so the caller must not touch them.
func (b *Batcher[T]) Do(ctx context.Context, tenant string, items ...T) error {
	if len(items) == 0 {
		return nil
	}
	c := &call[T]{ctx: ctx, tenant: tenant, items: items}
	if err := b.room.Acquire(ctx, tenant, c.weight()); err != nil {
		return err
	}
	joined := b.join(c)
	select {
	case <-joined.done:
		return c.err
	case <-ctx.Done():
		b.leave(joined)
		return context.Cause(ctx)
	}
}

// join adds c to the next batch.
func (b *Batcher[T]) join(c *call[T]) *batch[T] {
	key := ""
	if b.options.PerTenant {
		key = c.tenant
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	l := b.lanes[key]
	if l == nil {
		l = &lane[T]{key: key}
		b.lanes[key] = l
	}
	if l.next == nil {
		l.next = &batch[T]{done: make(chan struct{})}
	}
	joined := l.next
	joined.calls = append(joined.calls, c)
	joined.waiters++
	b.startNextLocked(l)
	return joined
}

// leave gives up on a batch. Its last caller stops it and joins its goroutine.
func (b *Batcher[T]) leave(joined *batch[T]) {
	b.mu.Lock()
	joined.waiters--
	mustStop := joined.waiters == 0 && joined.cancel != nil
	b.mu.Unlock()
	if mustStop {
		joined.cancel()
		<-joined.done
	}
}

func (b *Batcher[T]) startNextLocked(l *lane[T]) {
	isAtLimit := l.running == maxRunning || (b.options.PerTenant && l.running > 0)
	if l.next == nil || l.blocker != nil || isAtLimit {
		return
	}
	started := l.next
	ctx, cancel := context.WithCancel(context.Background())
	started.cancel = cancel
	l.next, l.blocker = nil, started
	l.running++
	go b.run(ctx, l, started)
}

func (b *Batcher[T]) run(ctx context.Context, l *lane[T], started *batch[T]) {
	defer close(started.done)
	defer started.cancel()
	unblockLocked := func() {
		if l.blocker == started {
			l.blocker = nil
		}
		b.startNextLocked(l)
	}
	defer time.AfterFunc(overtakeAfter, func() {
		b.mu.Lock()
		defer b.mu.Unlock()
		unblockLocked()
	}).Stop()

	b.processCalls(ctx, started.calls)
	for _, c := range started.calls {
		b.room.Release(c.tenant, c.weight())
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	l.running--
	if unblockLocked(); l.running == 0 {
		delete(b.lanes, l.key)
	}
}

// processCalls sets the error of each call.
func (b *Batcher[T]) processCalls(ctx context.Context, calls []*call[T]) {
	var live []*call[T]
	var items []T
	for _, c := range calls {
		if c.err = context.Cause(c.ctx); c.err == nil {
			live, items = append(live, c), append(items, c.items...)
		}
	}
	if len(live) == 0 {
		return
	}
	err := b.process(ctx, items)
	if err != nil && len(live) > 1 && !errors.Is(err, message.ErrUnavailable) {
		b.processCalls(ctx, live[:len(live)/2])
		b.processCalls(ctx, live[len(live)/2:])
		return
	}
	for _, c := range live {
		c.err = err
	}
}

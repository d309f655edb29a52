package wal

import (
	"context"
	"fmt"
	"sync"
	"time"

	"forebay/wal/message"
)

const (
	// A lane whose oldest message has waited for so long gets a tenth of every batch, whatever its
	// priority.
	starvationAge     = 30 * time.Second
	starvationDivisor = 10

	// So many messages are read back from disk at once: with fewer, the seek is most of the cost.
	minLoadCount = 2048

	batchBytesDivisor = 4 // one call of Next returns at most a quarter of PrefetchBytes
)

// prefetchBuffer is the buffer of messages that Next returns. New messages stay in memory while there is
// room. After that they are only on disk, and are read back in order. In each lane, all messages up
// to the one named loaded are in memory or were returned by Next, and all after it are only on
// disk. A block is in memory whole or not at all.
type prefetchBuffer struct {
	log *Log

	consumerSlot chan struct{} // held by the one call of Next that collects; capacity 1
	wake         chan struct{} // gets an element with each commit; capacity 1
	skipLinger   chan struct{} // see Hurry; capacity 1
	closed       <-chan struct{}

	mu          sync.Mutex
	capacity    int
	maxBytes    int64
	queues      [message.NumPriorities]priorityQueue
	inFlight    map[message.ID]inFlightEntry // handed out and not complete
	queuedCount int                          // records in memory, waiting
	bytes       int64                        // of the messages in memory, also of those in taken
}

type queuedEntry struct {
	message.Entry
	block *block
}

// inFlightEntry is what is remembered of a message from Next until Complete.
type inFlightEntry struct {
	block      *block
	size       int64
	acceptedAt message.Instant
}

type priorityQueue struct {
	inMemory      []queuedEntry   // ascending ids
	lastLoadedID  message.ID      // last message that is or was in memory: see prefetch
	lastDurableID message.ID      // last message on disk
	diskOnlyCount int             // how many are only on disk: those after loaded, up to durable
	oldestOnDisk  message.Instant // none of these was accepted earlier
}

func (q *priorityQueue) len() int { return len(q.inMemory) + q.diskOnlyCount }

// oldestAcceptedAt returns when the first message that waits was accepted, or a time shortly before that;
// Never if none waits.
func (q *priorityQueue) oldestAcceptedAt() message.Instant {
	switch {
	case len(q.inMemory) > 0:
		return q.inMemory[0].Accepted.Node
	case q.diskOnlyCount > 0:
		return q.oldestOnDisk
	}
	return message.Never
}

func newPrefetch(l *Log, insp *inspection, closed <-chan struct{}) *prefetchBuffer {
	b := &prefetchBuffer{
		log:          l,
		consumerSlot: make(chan struct{}, 1),
		wake:         make(chan struct{}, 1),
		skipLinger:   make(chan struct{}, 1),
		closed:       closed,
		capacity:     l.cfg.Capacity,
		maxBytes:     l.cfg.PrefetchBytes,
		queues:       insp.queues,
		inFlight:     map[message.ID]inFlightEntry{},
	}
	for i := range b.queues {
		b.queues[i].lastDurableID = insp.checkpoint.ID
	}
	signal(b.wake)
	return b
}

func (b *prefetchBuffer) configure(limits Limits) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.capacity, b.maxBytes = limits.Capacity, limits.PrefetchBytes
}

// completionOps returns the ops that complete messages, each with its block.
func (b *prefetchBuffer) completionOps(entries []message.Entry) []op {
	b.mu.Lock()
	defer b.mu.Unlock()
	ops := make([]op, len(entries))
	for i, e := range entries {
		block := b.inFlight[e.ID].block
		ops[i] = op{kind: opComplete, id: e.ID, seq: e.Seq, priority: e.ID.Priority(), block: block}
	}
	return ops
}

// onCommit is called by the writer after each commit.
func (b *prefetchBuffer) onCommit(committed *batch) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, blk := range committed.blocks {
		b.addBlock(blk)
	}
	for _, o := range committed.ops {
		if o.kind == opComplete {
			b.bytes -= b.inFlight[o.id].size // 0 if it was complete before
			delete(b.inFlight, o.id)
		}
	}
	signal(b.wake)
}

// addBlock keeps a new block in memory if there is room, unless messages before it are only on
// disk.
func (b *prefetchBuffer) addBlock(blk *blockBuilder) {
	first, size := blk.ops[0], int64(0)
	for _, o := range blk.ops {
		size += int64(len(o.payload))
	}
	q := &b.queues[first.priority]
	q.lastDurableID = blk.lastID
	fits := b.queuedCount+len(blk.ops) <= b.capacity && b.bytes+size <= b.maxBytes
	if q.diskOnlyCount > 0 || !fits {
		if q.diskOnlyCount == 0 {
			q.oldestOnDisk = first.acceptedAt.Node
		}
		q.diskOnlyCount += len(blk.ops)
		return
	}
	for _, o := range blk.ops {
		q.inMemory = append(q.inMemory, queuedEntry{o.entry(), blk.block})
	}
	q.lastLoadedID = blk.lastID
	b.queuedCount += len(blk.ops)
	b.bytes += size
}

// QueuedCount returns how many messages Next has not returned yet.
func (l *Log) QueuedCount() (n int) {
	b := l.prefetch
	b.mu.Lock()
	defer b.mu.Unlock()
	for i := range b.queues {
		n += b.queues[i].len()
	}
	return n
}

// backlog returns how many messages of each lane are not complete, and when the oldest was
// accepted; Never if there is none.
func (b *prefetchBuffer) backlog() (counts [message.NumPriorities]int, oldest message.Instant) {
	b.mu.Lock()
	defer b.mu.Unlock()
	oldest = message.Never
	for i := range b.queues {
		counts[i] = b.queues[i].len()
		oldest = min(oldest, b.queues[i].oldestAcceptedAt())
	}
	for id, t := range b.inFlight {
		counts[id.Priority()]++
		oldest = min(oldest, t.acceptedAt)
	}
	return counts, oldest
}

// NextBatch returns messages for the store. For linger from the call, it waits until there are max;
// after that, one is enough. So a message that comes after a quiet time waits for nothing.
//
// Messages of a higher priority come first, and those of the same priority in the order in which
// they were accepted. But a lane whose oldest message has waited for 30 s gets a tenth of each
// batch. Fewer than max are returned if they are large. No message is returned twice, until the log
// is opened again.
//
// The error is the cause of ctx, ErrClosed, or that the log can't be read.
func (l *Log) NextBatch(ctx context.Context, max int, linger time.Duration) ([]message.Entry, error) {
	b := l.prefetch
	select { // one call collects at a time
	case b.consumerSlot <- struct{}{}:
		defer func() { <-b.consumerSlot }()
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	case <-b.closed:
		return nil, message.ErrClosed
	}
	timer := time.NewTimer(linger)
	defer timer.Stop()
	for {
		n := l.QueuedCount()
		if n >= max || n > 0 && linger <= 0 {
			return b.collectBatch(max)
		}
		select {
		case <-b.wake:
		case <-b.skipLinger:
			linger = 0
		case <-timer.C:
			linger = 0
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		case <-b.closed:
			return nil, message.ErrClosed
		}
	}
}

// SkipLinger has Next return what there is, without waiting for more.
func (l *Log) SkipLinger() { signal(l.prefetch.skipLinger) }

// collectBatch returns up to max messages. Only the call of Next that holds gather may call it.
func (b *prefetchBuffer) collectBatch(max int) (out []message.Entry, err error) {
	counts, total, bytes := b.allocateBatch(max, b.log.Now().Node)
	for i, n := range counts {
		if n == 0 {
			continue
		}
		byteBudget := bytes * int64(n) / int64(total)
		out, err = b.takeFromQueue(message.Priority(i), n, byteBudget, out)
		if err != nil {
			break
		}
	}
	if err == nil {
		err = b.log.loadStates(out)
	}
	if err != nil && len(out) > 0 { // the caller must get them, as they would not be returned again
		b.log.cfg.Logger.Error("can't read the log back", "err", err)
		return out, nil
	}
	return out, err
}

// allocateBatch returns how many messages of each lane a batch of max has: first a tenth of each lane that
// has waited too long, then by priority. all is their sum, and bytes about how large the batch may
// be.
func (b *prefetchBuffer) allocateBatch(
	max int, now message.Instant,
) (counts [message.NumPriorities]int, total int, bytes int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	remaining := max
	for i := range b.queues {
		q := &b.queues[i]
		if i > 0 && q.oldestAcceptedAt() < now.Add(-starvationAge) {
			counts[i] = min(q.len(), (max+starvationDivisor-1)/starvationDivisor, remaining)
			remaining -= counts[i]
		}
	}
	for i := range b.queues {
		n := min(b.queues[i].len()-counts[i], remaining)
		counts[i] += n
		remaining -= n
	}
	return counts, max - remaining, b.maxBytes/batchBytesDivisor + 1
}

// takeFromQueue adds up to n messages of a lane to out, and about so many bytes, but at least one
// message.
func (b *prefetchBuffer) takeFromQueue(
	p message.Priority, n int, bytes int64, out []message.Entry,
) ([]message.Entry, error) {
	for n > 0 && bytes >= 0 {
		before := len(out)
		out, bytes = b.takeFromMemory(p, n, bytes, out)
		n -= len(out) - before
		if n == 0 || bytes < 0 {
			return out, nil
		}
		if loaded, err := b.loadFromDisk(p, n); err != nil || loaded == 0 {
			return out, err
		}
	}
	return out, nil
}

// takeFromMemory adds up to n messages of a lane to out that are in memory. It returns how many bytes may
// still follow.
func (b *prefetchBuffer) takeFromMemory(
	p message.Priority, n int, bytes int64, out []message.Entry,
) ([]message.Entry, int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	q := &b.queues[p]
	for ; n > 0 && bytes >= 0 && len(q.inMemory) > 0; n-- {
		e := q.inMemory[0]
		q.inMemory[0] = queuedEntry{} // else the payload would stay in memory
		q.inMemory = q.inMemory[1:]
		b.inFlight[e.ID] = inFlightEntry{e.block, int64(len(e.Payload)), e.Accepted.Node}
		b.queuedCount--
		bytes -= int64(len(e.Payload))
		out = append(out, e.Entry)
	}
	return out, bytes
}

// loadFromDisk reads messages of a lane that are only on disk into memory: at least n, if there are as
// many. It holds no lock meanwhile, so the writer can go on.
func (b *prefetchBuffer) loadFromDisk(p message.Priority, n int) (int, error) {
	b.mu.Lock()
	q, freeBytes := b.queues[p], b.maxBytes-b.bytes
	b.mu.Unlock()
	if q.diskOnlyCount == 0 {
		return 0, nil
	}
	n, freeBytes = max(n, minLoadCount), max(freeBytes, 1<<20)
	found, more, err := b.log.readRange(p, q.lastLoadedID, q.lastDurableID, n, freeBytes)
	reachedEnd := err == nil && !more
	if missing := b.addLoaded(p, found, reachedEnd, q.lastDurableID); missing > 0 {
		err = fmt.Errorf("%w: %d messages of lane %s are not where they were written",
			errCorrupt, missing, p)
		b.log.fail(err)
	}
	return len(found), err
}

// addLoaded keeps what load has found. If that should be all up to the message to, it returns how many
// are missing.
func (b *prefetchBuffer) addLoaded(p message.Priority, found []queuedEntry, reachedEnd bool, to message.ID) int {
	b.mu.Lock()
	defer b.mu.Unlock()
	q := &b.queues[p]
	q.inMemory = append(q.inMemory, found...)
	q.diskOnlyCount -= len(found)
	b.queuedCount += len(found)
	for _, e := range found {
		b.bytes += int64(len(e.Payload))
		q.lastLoadedID, q.oldestOnDisk = e.block.lastID, e.Accepted.Node
	}
	if !reachedEnd || to != q.lastDurableID {
		return 0
	}
	missing := q.diskOnlyCount
	q.diskOnlyCount = 0
	return missing
}

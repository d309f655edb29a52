package wal

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"forebay/wal/message"
)

const (
	// If a priority's oldest message has waited longer than starvationThreshold, that priority is
	// guaranteed a tenth of every batch. This prevents starvation.
	starvationThreshold         = 30 * time.Second
	starvedPriorityBatchDivisor = 10
	// Up to a quarter of a full batch is marked as quiet. More would hardly be inserted sooner than
	// the rest.
	quietBatchDivisor = 4

	// minPrefetchMessages is the minimum number of messages to read back from disk at once. If
	// fewer were read, seeking to the first message would take most of the time.
	minPrefetchMessages = 2048

	prefetchToBatchRatio = 4 // one NextBatch result holds at most about PrefetchBytes/4 bytes
	prefetchToLaneRatio  = 4 // the expressLane holds at most another PrefetchBytes/4 bytes
)

// prefetchBuffer holds the messages that NextBatch will return. New messages stay in memory while
// the buffer has capacity. Once the buffer is full, new messages exist only on disk and are read
// back in order later.
//
// Invariants: within each priority, all messages up to lastLoadedID are in memory or have been
// returned by NextBatch, and all later messages are only on disk or have left through the lane. A
// block is never loaded partially.
type prefetchBuffer struct {
	log *Log

	// consumerSemaphore is a semaphore of capacity 1 that allows only one NextBatch call at a time.
	consumerSemaphore chan struct{}
	wake              chan struct{} // signaled after each commit; capacity 1
	// skipBatchWait (capacity 1) tells NextBatch to stop waiting for a full batch; see
	// Log.StopWaitingForFullBatch.
	skipBatchWait chan struct{}
	closed        <-chan struct{}

	mu       sync.Mutex
	capacity int
	maxBytes int64
	queues   [message.NumPriorities]priorityQueue
	lane     *expressLane
	// inFlight holds the messages that NextBatch has returned and that have not yet been marked as
	// drained to the store.
	inFlight map[message.ID]drainingMessage
	// queuedMessageCount is the number of messages in memory that NextBatch has not yet returned.
	queuedMessageCount int
	payloadBytes       int64 // payload size of the queued and in-flight messages
	deliveries         deliveryCounters
}

type prefetchedEntry struct {
	message.Entry
	block *block
}

// drainingMessage tracks a message between NextBatch and Complete.
type drainingMessage struct {
	block      *block
	payload    []byte
	acceptedAt message.NodeInstant
}

// priorityQueue is the FIFO queue of the messages of one priority.
type priorityQueue struct {
	loadedEntries []prefetchedEntry // in ascending ID order
	lastLoadedID  message.ID        // last message loaded into memory; see prefetchBuffer
	lastDurableID message.ID        // ID of this priority's last message on disk
	// number of queued messages after lastLoadedID, up to lastDurableID
	diskOnlyMessageCount int
	// oldestOnDiskAcceptedAt is a lower bound on the acceptance times of the messages that are only
	// on disk.
	oldestOnDiskAcceptedAt message.NodeInstant
	rowCount               int // of all queued messages; see message.Message.RowCount
}

func (q *priorityQueue) len() int { return len(q.loadedEntries) + q.diskOnlyMessageCount }

// oldestAcceptedAt returns the acceptance time of the oldest queued message. If that message is
// only on disk, the result may be slightly too early. The result is message.MaxNodeInstant if the
// queue is empty.
func (q *priorityQueue) oldestAcceptedAt() message.NodeInstant {
	switch {
	case len(q.loadedEntries) > 0:
		return q.loadedEntries[0].AcceptedAt.Node
	case q.diskOnlyMessageCount > 0:
		return q.oldestOnDiskAcceptedAt
	}
	return message.MaxNodeInstant
}

// removeLoaded removes the given messages, which must be in ascending order, from loadedEntries. It
// moves only the entries after them, which are normally few.
func (q *priorityQueue) removeLoaded(ids []message.ID) {
	if len(ids) == 0 {
		return
	}
	start, _ := slices.BinarySearchFunc(q.loadedEntries, ids[0],
		func(e prefetchedEntry, id message.ID) int { return e.ID.Compare(id) })
	rest := slices.DeleteFunc(q.loadedEntries[start:], func(e prefetchedEntry) bool {
		_, found := slices.BinarySearchFunc(ids, e.ID, message.ID.Compare)
		return found
	})
	q.loadedEntries = q.loadedEntries[:start+len(rest)]
}

func newPrefetchBuffer(
	l *Log, inspected *inspectionResult, closed <-chan struct{},
) *prefetchBuffer {
	b := &prefetchBuffer{
		log:               l,
		consumerSemaphore: make(chan struct{}, 1),
		wake:              make(chan struct{}, 1),
		skipBatchWait:     make(chan struct{}, 1),
		closed:            closed,
		capacity:          l.cfg.PrefetchCapacity,
		maxBytes:          l.cfg.PrefetchBytes,
		queues:            inspected.queues,
		lane:              inspected.lane,
		deliveries:        inspected.deliveries,
		inFlight:          map[message.ID]drainingMessage{},
	}
	for i := range b.queues {
		b.queues[i].lastDurableID = inspected.checkpoint.ID
	}
	trySignal(b.wake)
	return b
}

func (b *prefetchBuffer) configure(limits Limits) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.capacity, b.maxBytes = limits.PrefetchCapacity, limits.PrefetchBytes
}

// completionOps returns an opMarkDrained for each entry, with a reference to the entry's block.
func (b *prefetchBuffer) completionOps(entries []message.Entry) []op {
	b.mu.Lock()
	defer b.mu.Unlock()
	ops := make([]op, len(entries))
	for i, e := range entries {
		block := b.inFlight[e.ID].block
		ops[i] = op{
			kind: opMarkDrained, id: e.ID, seq: e.Seq, priority: e.ID.Priority(), block: block,
		}
	}
	return ops
}

// onCommit adds a committed batch's new messages to the buffer, and removes the messages that the
// batch marked as drained to the store. Only the WAL's writer calls onCommit.
func (b *prefetchBuffer) onCommit(committed *batch) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, blk := range committed.blocks {
		b.addBlock(blk)
	}
	b.lane.shrinkTo(b.maxBytes / prefetchToLaneRatio)
	for _, o := range committed.ops {
		if o.kind != opMarkDrained {
			continue
		}
		// A message that was already marked as drained is no longer in b.inFlight, and must not be
		// subtracted twice.
		if m, ok := b.inFlight[o.id]; ok {
			b.payloadBytes -= int64(len(m.payload))
			b.deliveries.add(m.payload, o.priority, m.acceptedAt, -1)
			delete(b.inFlight, o.id)
		}
	}
	trySignal(b.wake)
}

// addBlock queues the messages of a new block. The messages stay in memory if two conditions hold:
// the buffer has capacity for them, and all earlier queued messages of the same priority are in
// memory. Otherwise the new messages are read back from disk later.
func (b *prefetchBuffer) addBlock(blk *blockBuilder) {
	firstOp, size := blk.ops[0], int64(0)
	q := &b.queues[firstOp.priority]
	for _, o := range blk.ops {
		size += int64(len(o.payload))
		b.deliveries.add(o.payload, firstOp.priority, o.acceptedAt.Node, 1)
		rows := message.PeekRowCount(o.payload)
		q.rowCount += rows
		b.lane.add(prefetchedEntry{o.toEntry(), blk.block}, rows)
	}
	q.lastDurableID = blk.lastID
	fitsInBuffer := b.queuedMessageCount+len(blk.ops) <= b.capacity &&
		b.payloadBytes+size <= b.maxBytes
	if q.diskOnlyMessageCount > 0 || !fitsInBuffer {
		if q.diskOnlyMessageCount == 0 {
			q.oldestOnDiskAcceptedAt = firstOp.acceptedAt.Node
		}
		q.diskOnlyMessageCount += len(blk.ops)
		return
	}
	for _, o := range blk.ops {
		q.loadedEntries = append(q.loadedEntries, prefetchedEntry{o.toEntry(), blk.block})
	}
	q.lastLoadedID = blk.lastID
	b.queuedMessageCount += len(blk.ops)
	b.payloadBytes += size
}

// QueuedCount returns the number of messages that NextBatch has not yet returned.
func (l *Log) QueuedCount() int {
	n, _ := l.prefetch.countQueued(message.Low)
	return n
}

// QueuedRows is like QueuedCount, but counts rows; see message.Message.RowCount.
func (l *Log) QueuedRows() int {
	_, rows := l.prefetch.countQueued(message.Low)
	return rows
}

// countQueued counts the queued messages of the priorities down to lowest, and their rows.
func (b *prefetchBuffer) countQueued(lowest message.Priority) (n, rows int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for i := range lowest + 1 {
		n += b.queues[i].len()
		rows += b.queues[i].rowCount
	}
	return n, rows
}

// hasQueuedSince reports whether a message that was accepted at or before t is still queued.
func (b *prefetchBuffer) hasQueuedSince(t message.NodeInstant) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.ContainsFunc(b.queues[:], func(q priorityQueue) bool {
		return q.oldestAcceptedAt() <= t
	})
}

// backlog returns, for each priority, the number of messages that have not yet been drained to the
// store, and the time when the oldest of them was accepted, or message.MaxNodeInstant if there are
// none.
func (b *prefetchBuffer) backlog() (
	counts [message.NumPriorities]int, oldestAcceptedAt [message.NumPriorities]message.NodeInstant,
) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for i := range b.queues {
		counts[i] = b.queues[i].len()
		oldestAcceptedAt[i] = b.queues[i].oldestAcceptedAt()
	}
	for id, t := range b.inFlight {
		counts[id.Priority()]++
		oldestAcceptedAt[id.Priority()] = min(oldestAcceptedAt[id.Priority()], t.acceptedAt)
	}
	return counts, oldestAcceptedAt
}

// NextBatch returns messages to drain to the store. The batch is full with the message at which it
// reaches max rows (see message.Message.RowCount). NextBatch first waits up to linger for a
// full batch. Once linger has passed, NextBatch returns as soon as any message is queued. A message
// that arrives when the call has already waited for linger is therefore returned immediately.
//
// Messages are returned by priority, and within a priority in order of acceptance. To prevent
// starvation, a priority whose oldest message has waited more than 30 s gets a tenth of each batch.
// If the messages are large, a batch may have fewer than max rows. No message is returned twice
// unless the WAL is reopened.
//
// In a full batch, the messages that NextExpressBatch would have returned next have IsQuiet set.
//
// While IsAbsorbingBurst is true, it returns only critical messages, and those without lingering.
// That also holds for a call that was already waiting when the burst began.
//
// The error is context.Cause(ctx), ErrClosed, or a read error.
func (l *Log) NextBatch(
	ctx context.Context, max int, linger time.Duration,
) ([]message.Entry, error) {
	b := l.prefetch
	if err := b.acquireConsumerSemaphore(ctx); err != nil {
		return nil, err
	}
	defer func() { <-b.consumerSemaphore }()

	timer := time.NewTimer(linger)
	defer timer.Stop()
	for {
		lowest, recheckBurst := message.Low, (<-chan time.Time)(nil)
		if l.IsAbsorbingBurst() {
			lowest, linger, recheckBurst = message.Critical, 0, time.After(burstPollInterval)
		}

		n, rows := b.countQueued(lowest)
		if n > 0 && rows >= max {
			return b.finishBatch(b.collectFullBatch(max, lowest))
		}
		if n > 0 && linger <= 0 {
			return b.finishBatch(b.collectBatch(max, lowest))
		}

		var skipWait <-chan struct{}
		if !b.hasMessagesInFlight() {
			skipWait = b.skipBatchWait
		}
		select {
		case <-b.wake:
		case <-recheckBurst:
		case <-skipWait:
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

// NextExpressBatch is like NextBatch, but returns only messages that may pass a backlog, and does
// not wait for any to arrive. The result may be empty.
//
// Critical messages come first. Unless onlyCritical is set or IsAbsorbingBurst is true, the rest of
// the batch goes to the accounts with the fewest queued rows of a priority. Between them,
// NextBatch and NextExpressBatch return an account's messages of one priority in order of
// acceptance.
func (l *Log) NextExpressBatch(
	ctx context.Context, max int, onlyCritical bool,
) ([]message.Entry, error) {
	b := l.prefetch
	if err := b.acquireConsumerSemaphore(ctx); err != nil {
		return nil, err
	}
	defer func() { <-b.consumerSemaphore }()
	out, err := b.collectBatch(max, message.Critical)
	if err == nil && !onlyCritical && !l.IsAbsorbingBurst() {
		out = b.takeFromLane(max-message.CountRows(out), out)
	}
	return b.finishBatch(out, err)
}

func (b *prefetchBuffer) acquireConsumerSemaphore(ctx context.Context) error {
	select {
	case b.consumerSemaphore <- struct{}{}:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	case <-b.closed:
		return message.ErrClosed
	}
}

// StopWaitingForFullBatch makes NextBatch stop waiting for a full batch. It affects the call in
// progress or, if there is none, the next call.
//
// The request takes effect only once all earlier batches are complete, as in Nagle's algorithm.
// Otherwise a busy store would get many small concurrent batches. If an earlier message is never
// completed, NextBatch waits for its linger time as usual.
func (l *Log) StopWaitingForFullBatch() { trySignal(l.prefetch.skipBatchWait) }

func (b *prefetchBuffer) hasMessagesInFlight() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return len(b.inFlight) > 0
}

// collectFullBatch is like collectBatch, and sets IsQuiet.
func (b *prefetchBuffer) collectFullBatch(
	max int, lowest message.Priority,
) ([]message.Entry, error) {
	b.mu.Lock()
	quietFlows := b.lane.shortestFlows(max / quietBatchDivisor)
	b.mu.Unlock()
	out, err := b.collectBatch(max, lowest)
	if len(quietFlows) > 0 {
		for i := range out {
			out[i].IsQuiet = quietFlows[flowKeyOf(&out[i])]
		}
	}
	return out, err
}

// collectBatch dequeues messages of up to max rows, of the priorities down to lowest. The caller
// must hold consumerSemaphore.
func (b *prefetchBuffer) collectBatch(
	max int, lowest message.Priority,
) (out []message.Entry, err error) {
	counts, totalCount, totalBytes := b.splitBatchAmongPriorities(max, lowest, b.log.Now().Node)
	out = make([]message.Entry, 0, totalCount)
	for i, n := range counts {
		if n == 0 {
			continue
		}
		byteBudget := totalBytes * int64(n) / int64(totalCount)
		out, err = b.takeFromQueue(message.Priority(i), n, byteBudget, out)
		if err != nil {
			break
		}
	}
	return out, err
}

// finishBatch loads the states of the dequeued messages. err is the error of dequeuing them.
func (b *prefetchBuffer) finishBatch(out []message.Entry, err error) ([]message.Entry, error) {
	if err == nil {
		err = b.log.loadStates(out)
	}
	// A corrupt table may have hidden an earlier message, or that one is canceled. The messages
	// stay on disk for the next start.
	if err := b.log.db.CorruptionErr(); err != nil {
		b.log.enterFailedState(err)
		return nil, b.log.Err()
	}
	// If some messages were collected before the error, return them and only log the error. Those
	// messages are already dequeued, so no later call would return them.
	if err != nil && len(out) > 0 {
		b.log.cfg.Logger.Error("cannot read messages back from the WAL", "err", err)
		return out, nil
	}
	return out, err
}

// splitBatchAmongPriorities decides how many rows of each priority go into a batch of at most
// maxRows. First, each priority whose oldest message has waited longer than starvationThreshold
// gets up to a tenth of the batch. The remaining places are filled starting with the highest
// priority.
//
// It returns the number of rows per priority, the sum of those numbers, and the batch's
// approximate size limit in bytes.
func (b *prefetchBuffer) splitBatchAmongPriorities(
	maxRows int, lowest message.Priority, now message.NodeInstant,
) (counts [message.NumPriorities]int, total int, bytes int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	remainingCount := maxRows
	for i := range lowest + 1 {
		q := &b.queues[i]
		if i > 0 && q.oldestAcceptedAt() < now.Add(-starvationThreshold) {
			counts[i] = min(q.rowCount,
				(maxRows+starvedPriorityBatchDivisor-1)/starvedPriorityBatchDivisor,
				remainingCount)
			remainingCount -= counts[i]
		}
	}
	for i := range lowest + 1 {
		n := min(b.queues[i].rowCount-counts[i], remainingCount)
		counts[i] += n
		remainingCount -= n
	}
	return counts, maxRows - remainingCount, b.maxBytes/prefetchToBatchRatio + 1
}

// takeFromQueue appends messages of priority p to out, loading them from disk if necessary. n and
// byteBudget are soft limits on their rows and their total size: the last message may exceed them.
// The method therefore takes at least one message unless the queue is empty.
func (b *prefetchBuffer) takeFromQueue(
	p message.Priority, n int, byteBudget int64, out []message.Entry,
) ([]message.Entry, error) {
	for n > 0 && byteBudget >= 0 {
		out, n, byteBudget = b.takeFromMemory(p, n, byteBudget, out)
		if n <= 0 || byteBudget < 0 {
			return out, nil
		}
		if loaded, err := b.loadFromDisk(p, n); err != nil || loaded == 0 {
			return out, err
		}
	}
	return out, nil
}

// takeFromMemory appends in-memory messages of priority p to out, and marks them as in flight. n
// and batchBytes are soft limits on their rows and their total size. The method returns the
// extended slice and what remains of the limits.
func (b *prefetchBuffer) takeFromMemory(
	p message.Priority, n int, batchBytes int64, out []message.Entry,
) ([]message.Entry, int, int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	q := &b.queues[p]
	for n > 0 && batchBytes >= 0 && len(q.loadedEntries) > 0 {
		e := q.loadedEntries[0]
		q.loadedEntries[0] = prefetchedEntry{} // let the payload be garbage collected
		q.loadedEntries = q.loadedEntries[1:]
		b.inFlight[e.ID] = drainingMessage{e.block, e.Payload, e.AcceptedAt.Node}
		b.queuedMessageCount--
		rows := message.PeekRowCount(e.Payload)
		q.rowCount -= rows
		b.lane.remove(&e.Entry, rows)
		n -= rows
		batchBytes -= int64(len(e.Payload))
		out = append(out, e.Entry)
	}
	return out, n, batchBytes
}

// takeFromLane appends up to n rows of the lane to out, removes them from their queues, and
// marks them as in flight. The caller must hold consumerSemaphore.
func (b *prefetchBuffer) takeFromLane(n int, out []message.Entry) []message.Entry {
	b.mu.Lock()
	defer b.mu.Unlock()
	var loadedIDs [message.NumPriorities][]message.ID
	for _, e := range b.lane.take(n) {
		out = append(out, e.Entry)
		b.inFlight[e.ID] = drainingMessage{e.block, e.Payload, e.AcceptedAt.Node}
		p := e.ID.Priority()
		q := &b.queues[p]
		q.rowCount -= message.PeekRowCount(e.Payload)
		if e.ID.Compare(q.lastLoadedID) <= 0 {
			loadedIDs[p] = append(loadedIDs[p], e.ID)
			b.queuedMessageCount--
			continue
		}
		b.payloadBytes += int64(len(e.Payload))
		if q.diskOnlyMessageCount--; q.diskOnlyMessageCount == 0 {
			q.lastLoadedID = q.lastDurableID
		}
	}
	for p, ids := range loadedIDs {
		b.queues[p].removeLoaded(ids)
	}
	return out
}

// loadFromDisk reads queued messages of priority p from disk into memory, and returns the number of
// messages read. It reads at least n messages if that many exist and fit into the buffer. No lock
// is held during the disk reads, so the WAL's writer is not blocked.
func (b *prefetchBuffer) loadFromDisk(p message.Priority, n int) (int, error) {
	b.mu.Lock()
	q, freeBytes := b.queues[p], b.maxBytes-b.payloadBytes
	b.mu.Unlock()
	if q.diskOnlyMessageCount == 0 {
		return 0, nil
	}
	n, freeBytes = max(n, minPrefetchMessages), max(freeBytes, 1<<20)
	loadedEntries, hasMore, err := b.log.readEntriesInRange(
		p, q.lastLoadedID, q.lastDurableID, n, freeBytes,
	)
	reachedEnd := err == nil && !hasMore
	missingCount := b.enqueueLoadedMessages(p, loadedEntries, reachedEnd, q.lastDurableID)
	if missingCount > 0 {
		err = fmt.Errorf("%w: %d messages of priority %s are missing from the WAL",
			errCorrupt, missingCount, p)
		b.log.enterFailedState(err)
	}
	return len(loadedEntries), err
}

// enqueueLoadedMessages queues the messages that loadFromDisk has read. It returns the number of
// messages that should have been on disk but were missing.
//
// Missing messages can be counted only after the whole queue has been read, so the result is 0 in
// two cases:
//
//   - The read stopped early (reachedEnd is false).
//   - The queue has grown since the read began, so its last durable ID no longer equals the "to"
//     argument, the upper bound of the read.
func (b *prefetchBuffer) enqueueLoadedMessages(
	p message.Priority, loadedEntries []prefetchedEntry, reachedEnd bool, to message.ID,
) int {
	b.mu.Lock()
	defer b.mu.Unlock()
	q := &b.queues[p]
	q.loadedEntries = slices.Grow(q.loadedEntries, len(loadedEntries))
	for _, e := range loadedEntries {
		q.lastLoadedID, q.oldestOnDiskAcceptedAt = e.block.lastID, e.AcceptedAt.Node
		// A message that has left through the lane may have been completed since it was read.
		if _, ok := b.inFlight[e.ID]; ok || b.log.contentSummary.completions.isDrained(e.Seq) {
			continue
		}
		q.loadedEntries = append(q.loadedEntries, e)
		q.diskOnlyMessageCount--
		b.queuedMessageCount++
		b.payloadBytes += int64(len(e.Payload))
	}
	if !reachedEnd || to != q.lastDurableID {
		return 0
	}
	missingCount := q.diskOnlyMessageCount
	q.diskOnlyMessageCount = 0
	return missingCount
}

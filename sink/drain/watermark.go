package drain

import (
	"slices"
	"sync"

	"forebay/sink"
	"forebay/wal/message"
)

// watermarkTracker computes the sink.DrainWatermark. The WAL returns the messages of a priority in
// ID order, so a stored message can have overtaken only two kinds of message: those that a worker
// has read and not yet inserted, and those that the previous process left in the WAL.
type watermarkTracker struct {
	onChange func(sink.DrainWatermark) // called with mu held, to keep calls in order; may be nil

	mu    sync.Mutex // guards the fields below
	reads []*walRead // the unfinished reads, oldest first
	// unreadFromStartup counts the messages of the previous process that no worker has read yet.
	unreadFromStartup [message.NumPriorities]int
	lastReadIDs       [message.NumPriorities]message.ID
}

// walRead is a result of Log.NextBatch. A worker inserts it in one or more batches.
type walRead struct {
	entries  []message.Entry
	firstIDs sink.DrainWatermark
	// expeditedCount is the number of critical entries, at the start of entries, that get an insert
	// of their own.
	expeditedCount int
}

// beginRead must be called with each result of Log.NextBatch, before the next call of NextBatch.
func (t *watermarkTracker) beginRead(entries []message.Entry) *walRead {
	read := &walRead{entries: entries, firstIDs: sink.MaxDrainWatermark()}
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, e := range entries {
		priority := e.ID.Priority()
		if read.firstIDs.IsAbove(e.ID) {
			read.firstIDs[priority] = e.ID
		}
		t.lastReadIDs[priority] = e.ID
		t.unreadFromStartup[priority] = max(t.unreadFromStartup[priority]-1, 0)
	}
	t.reads = append(t.reads, read)
	t.publishLocked()
	return read
}

// finishRead records that each entry of read has been stored or rejected.
func (t *watermarkTracker) finishRead(read *walRead) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.reads = slices.DeleteFunc(t.reads, func(other *walRead) bool { return other == read })
	t.publishLocked()
}

// finishCriticalEntries is like finishRead, for the critical entries of read.
func (t *watermarkTracker) finishCriticalEntries(read *walRead) {
	t.mu.Lock()
	defer t.mu.Unlock()
	read.firstIDs[message.Critical] = sink.MaxDrainWatermark()[message.Critical]
	t.publishLocked()
}

func (t *watermarkTracker) unfinishedReadCount() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.reads)
}

// hasEarlierRead reports whether an unfinished read precedes read. The result is false for nil.
func (t *watermarkTracker) hasEarlierRead(read *walRead) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Index(t.reads, read) > 0
}

func (t *watermarkTracker) publishLocked() {
	if t.onChange == nil {
		return
	}
	watermark := sink.MaxDrainWatermark()
	for priority, count := range t.unreadFromStartup {
		if count > 0 {
			watermark[priority] = t.lastReadIDs[priority]
		}
	}
	for _, read := range t.reads {
		watermark = watermark.Min(read.firstIDs)
	}
	t.onChange(watermark)
}

package wal

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// contentSummary records the WAL's last checkpoint, the space that its blocks use, and which of its
// messages are complete. A message is complete when it is no longer waiting for the store. The
// summary is modified only by the writer goroutine and by the methods scanBlockSizes and
// Log.SetStoreChangeCounter.
type contentSummary struct {
	completions *drainedSeqSet
	// writtenMessageStateCount is the number of message states in the WAL. While the count is 0,
	// reads skip the lookup of those states.
	writtenMessageStateCount atomic.Int64
	storeChangeCounter       atomic.Uint64 // the last value passed to Log.SetStoreChangeCounter

	// initialScanDone is closed once the byte counts below include the blocks that were already on
	// disk at startup.
	initialScanDone chan struct{}
	blockBytes      atomic.Int64 // total size of all blocks; see totalBlockBytes
	// The part of blockBytes that is already drained but kept; see Config.RetainCompleted.
	retainedBytes atomic.Int64
	// The part of blockBytes that holds replicas of other nodes' blocks, except retained ones.
	replicaBytes atomic.Int64

	mu             sync.Mutex     // guards the fields below
	lastCheckpoint checkpoint     // the checkpoint that the last commit wrote
	timeIndex      []seqTimestamp // maps times to sequence numbers; see Log.FirstSequenceSince
}

func newContentSummary(l *Log, insp *inspectionResult) *contentSummary {
	c := &contentSummary{
		completions:     insp.completions,
		initialScanDone: make(chan struct{}),
		lastCheckpoint:  insp.checkpoint,
		timeIndex:       insp.timeIndex,
	}
	c.lastCheckpoint.Time = l.Now()
	c.writtenMessageStateCount.Store(insp.messageStateCount)
	c.storeChangeCounter.Store(insp.checkpoint.StorePosition)
	return c
}

// scanBlockSizes adds the sizes of the message blocks that are already on disk to c's byte
// counters. It runs in the background so that Open need not wait. It closes snapshotTaken as soon
// as it has taken a Badger snapshot.
//
// Open's integrity check cannot supply the sizes. That check reads Badger's raw files, which still
// contain deleted blocks, so its totals would be too high.
func (c *contentSummary) scanBlockSizes(
	ctx context.Context, db *badgerfile.DB, retainedBlocks map[message.ID]bool,
	snapshotTaken chan<- struct{},
) {
	_ = db.Read(nil, func(txn *badger.Txn) error {
		close(snapshotTaken)
		it := newBlockIterator(txn)
		defer it.Close()
		for it.Rewind(); it.Valid() && ctx.Err() == nil; it.Next() {
			size, key := it.Item().ValueSize(), it.Item().Key()
			c.blockBytes.Add(size)
			switch {
			case retainedBlocks[message.ID(key[priorityOffsetInKey+1:])]:
				c.retainedBytes.Add(size)
			case isReplicaKey(key):
				c.replicaBytes.Add(size)
			}
		}
		return nil
	})
	close(c.initialScanDone)
}

func (c *contentSummary) totalBlockBytes() int64 {
	<-c.initialScanDone
	return c.blockBytes.Load()
}

// DiskUsage is an approximate breakdown of the WAL's size on disk, in bytes.
type DiskUsage struct {
	PendingBytes  int64 `json:"waiting"`  // blocks with messages that are not yet in the store
	RetainedBytes int64 `json:"retained"` // drained messages, kept in case the store loses them
	ReplicaBytes  int64 `json:"replicas"` // other nodes' messages that are not yet in the store
	// IdempotencyKeyBytes includes expired keys that await compaction.
	IdempotencyKeyBytes int64 `json:"idempotency_keys"`
	// ReclaimableBytes is the part of the WAL's size that the four fields above do not cover. It
	// is mostly deleted data that awaits compaction.
	ReclaimableBytes int64 `json:"deleted"`
}

// diskUsage splits the WAL's size into the categories of DiskUsage. It returns the zero value until
// the initial scan of block sizes has finished.
func (c *contentSummary) diskUsage(size dirSize) (u DiskUsage) {
	select {
	case <-c.initialScanDone:
		u.RetainedBytes = max(c.retainedBytes.Load(), 0)
		u.ReplicaBytes = max(c.replicaBytes.Load(), 0)
		u.PendingBytes = max(c.blockBytes.Load()-u.RetainedBytes-u.ReplicaBytes, 0)
		u.IdempotencyKeyBytes = size.keys
		blockBytes := u.PendingBytes + u.RetainedBytes + u.ReplicaBytes
		u.ReclaimableBytes = max(size.total-size.keys-blockBytes, 0)
	default:
	}
	return u
}

func (c *contentSummary) setCheckpoint(cp checkpoint) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.lastCheckpoint = cp
}

// durableCheckpoint returns the checkpoint written by the last commit.
func (c *contentSummary) durableCheckpoint() checkpoint {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.lastCheckpoint
}

// LastIssuedPosition returns the highest durable sequence number and message ID.
func (l *Log) LastIssuedPosition() message.SeqPosition {
	cp := l.contentSummary.durableCheckpoint()
	return message.SeqPosition{Seq: cp.Seq, ID: cp.ID}
}

// StoreChangeCounter returns the embedded store's change counter, as passed to
// SetStoreChangeCounter and saved by the WAL's last commit. If the store itself reports a lower
// counter, the store has lost data.
func (l *Log) StoreChangeCounter() uint64 {
	return l.contentSummary.durableCheckpoint().StorePosition
}

// LastAcceptedID returns the ID of the most recently accepted message, or zero if there has been
// none.
func (l *Log) LastAcceptedID() message.ID { return l.contentSummary.durableCheckpoint().ID }

// ContainsSequence reports whether the message with sequence number seq is in the WAL and has not
// yet been drained to the store.
func (l *Log) ContainsSequence(seq uint64) bool {
	return seq > 0 && seq <= l.contentSummary.durableCheckpoint().Seq &&
		!l.contentSummary.completions.isDrained(seq)
}

// seqTimestamp records when a sequence number was issued.
type seqTimestamp struct {
	Seq       uint64
	UnixMilli int64
}

const (
	timeIndexInterval = 10 * time.Minute
	// When the time index has maxSeqTimestamps entries, every other entry is dropped. The index
	// therefore gets sparser for older times.
	maxSeqTimestamps = 256
)

// addTimeIndexEntry appends entry to the time index if at least timeIndexInterval has passed since
// the previous entry. It reports whether the entry was added.
func (c *contentSummary) addTimeIndexEntry(entry seqTimestamp) bool {
	n := len(c.timeIndex)
	if n > 0 && entry.UnixMilli-c.timeIndex[n-1].UnixMilli < timeIndexInterval.Milliseconds() {
		return false
	}
	var thinnedIndex []seqTimestamp
	for i, indexEntry := range c.timeIndex {
		if n < maxSeqTimestamps || i%2 == 0 {
			thinnedIndex = append(thinnedIndex, indexEntry)
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.timeIndex = append(thinnedIndex, entry)
	return true
}

// SampleAcceptanceTimes returns the acceptance times of a few messages, by sequence number. The
// sample covers the WAL's whole life, and includes messages that the WAL has deleted.
func (l *Log) SampleAcceptanceTimes() map[uint64]time.Time {
	c := l.contentSummary
	c.mu.Lock()
	defer c.mu.Unlock()
	times := map[uint64]time.Time{}
	for _, entry := range c.timeIndex {
		times[entry.Seq] = time.UnixMilli(entry.UnixMilli).UTC()
	}
	return times
}

// FirstSequenceSince returns the first sequence number issued at or after t. The result may be
// somewhat too high, because the WAL records the issue time for only a sample of the sequence
// numbers. If the WAL has no sample from t or later, the result is the next sequence number to be
// issued.
//
// `forebay verify` uses the result to determine which messages the store must contain. The answer
// comes from the WAL because the store is the component being verified.
func (l *Log) FirstSequenceSince(t time.Time) uint64 {
	c := l.contentSummary
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, entry := range c.timeIndex {
		if entry.UnixMilli >= t.UnixMilli() {
			return entry.Seq
		}
	}
	return c.lastCheckpoint.Seq + 1
}

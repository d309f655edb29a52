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

// contents tracks what the WAL holds and its last durable position. Only the writer modifies it,
// apart from the initial scan and storePosition.
type contents struct {
	completions   *completionSet
	stateCount    atomic.Int64  // number of stored states; if 0, state lookups are skipped
	storePosition atomic.Uint64 // see SetStorePosition

	initialScanDone chan struct{} // closed once the sizes below include the blocks found at startup
	liveBytes       atomic.Int64  // total size of all blocks; see totalBlockBytes
	retainedBytes   atomic.Int64  // the part of liveBytes in retained blocks
	replicaBytes    atomic.Int64  // the part of liveBytes in replicas of other nodes' blocks

	mu              sync.Mutex       // guards the fields below
	lastCheckpoint  checkpoint       // written by the last commit
	timeIndex       []timeIndexEntry // see FirstSequenceSince
	completedBlocks []message.ID     // see TakeCompletedBlocks
}

func newContents(l *Log, insp *inspection) *contents {
	c := &contents{
		completions:     insp.completions,
		initialScanDone: make(chan struct{}),
		lastCheckpoint:  insp.checkpoint,
		timeIndex:       insp.timeIndex,
	}
	c.lastCheckpoint.Time = l.Now()
	c.stateCount.Store(insp.stateCount)
	c.storePosition.Store(insp.checkpoint.StorePosition)
	if l.cfg.RetainCompleted {
		c.completedBlocks = insp.completedBlocks
	}
	return c
}

// scanBlockSizes adds the sizes of the existing blocks to the byte counters. It closes started once
// it has a snapshot, and runs in the background so that Open need not wait. The sizes cannot come
// from inspect, which reads the raw files and so also sees deleted blocks.
func (c *contents) scanBlockSizes(
	ctx context.Context, db *badgerfile.DB, completedBlocks []message.ID, started chan<- struct{},
) {
	retained := map[message.ID]bool{}
	for _, lastID := range completedBlocks {
		retained[lastID] = true
	}
	_ = db.Read(nil, func(txn *badger.Txn) error {
		close(started)
		it := newBlockIterator(txn)
		defer it.Close()
		for it.Rewind(); it.Valid() && ctx.Err() == nil; it.Next() {
			size, key := it.Item().ValueSize(), it.Item().Key()
			c.liveBytes.Add(size)
			switch {
			case isReplicaKey(key):
				c.replicaBytes.Add(size)
			case retained[message.ID(key[priorityOffset+1:])]:
				c.retainedBytes.Add(size)
			}
		}
		return nil
	})
	close(c.initialScanDone)
}

func (c *contents) totalBlockBytes() int64 {
	<-c.initialScanDone
	return c.liveBytes.Load()
}

// DiskUsage is an approximate breakdown of the WAL's size on disk, in bytes.
type DiskUsage struct {
	Pending     int64 `json:"waiting"`  // blocks with messages that are not yet in the store
	Retained    int64 `json:"retained"` // completed blocks, kept in case the store loses them
	Replicas    int64 `json:"replicas"` // replicas of other nodes' blocks
	Reclaimable int64 `json:"deleted"`  // the rest, mostly deleted data awaiting compaction
}

// diskUsage breaks down the WAL's total size, onDisk. It returns the zero value until the initial
// scan has finished.
func (c *contents) diskUsage(onDisk int64) (u DiskUsage) {
	select {
	case <-c.initialScanDone:
		u.Retained = max(c.retainedBytes.Load(), 0)
		u.Replicas = max(c.replicaBytes.Load(), 0)
		u.Pending = max(c.liveBytes.Load()-u.Retained-u.Replicas, 0)
		u.Reclaimable = max(onDisk-u.Pending-u.Retained-u.Replicas, 0)
	default:
	}
	return u
}

// retainBlock records that a block is complete but stays on disk; see TakeCompletedBlocks.
func (c *contents) retainBlock(blk *block) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.completedBlocks = append(c.completedBlocks, blk.lastID)
	c.retainedBytes.Add(int64(blk.size))
}

func (c *contents) setCheckpoint(cp checkpoint) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.lastCheckpoint = cp
}

// durableCheckpoint returns the checkpoint written by the last commit.
func (c *contents) durableCheckpoint() checkpoint {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.lastCheckpoint
}

// LastIssued returns the highest durable sequence number and message ID.
func (l *Log) LastIssued() message.SeqPosition {
	cp := l.contents.durableCheckpoint()
	return message.SeqPosition{Seq: cp.Seq, ID: cp.ID}
}

// StorePosition returns the last value from SetStorePosition that has been committed. An embedded
// store that is behind this position has lost data.
func (l *Log) StorePosition() uint64 { return l.contents.durableCheckpoint().StorePosition }

// LastID returns the ID of the most recently accepted message, or zero if there has been none.
func (l *Log) LastID() message.ID { return l.contents.durableCheckpoint().ID }

// ContainsSequence reports whether the message with sequence number seq is in the WAL and not yet
// complete.
func (l *Log) ContainsSequence(seq uint64) bool {
	return seq > 0 && seq <= l.contents.durableCheckpoint().Seq &&
		!l.contents.completions.isComplete(seq)
}

// timeIndexEntry records when a sequence number was issued.
type timeIndexEntry struct {
	Seq       uint64
	UnixMilli int64
}

const (
	timeIndexInterval = 10 * time.Minute
	// When full, every second entry is dropped, so old entries get sparser.
	maxTimeIndexEntries = 256
)

// addTimeIndexEntry appends entry to the time index if at least timeIndexInterval has passed since
// the previous entry. It reports whether the entry was added.
func (c *contents) addTimeIndexEntry(entry timeIndexEntry) bool {
	n := len(c.timeIndex)
	if n > 0 && entry.UnixMilli-c.timeIndex[n-1].UnixMilli < timeIndexInterval.Milliseconds() {
		return false
	}
	var thinned []timeIndexEntry
	for i, earlier := range c.timeIndex {
		if n < maxTimeIndexEntries || i%2 == 0 {
			thinned = append(thinned, earlier)
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.timeIndex = append(thinned, entry)
	return true
}

// FirstSequenceSince returns the first sequence number issued at or after t, or a somewhat later
// number, because the time index is sparse. If there is none, it returns the next number to be
// issued. Verification uses it to determine, independently of the store, which messages the store
// must contain.
func (l *Log) FirstSequenceSince(t time.Time) uint64 {
	c := l.contents
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, entry := range c.timeIndex {
		if entry.UnixMilli >= t.UnixMilli() {
			return entry.Seq
		}
	}
	return c.lastCheckpoint.Seq + 1
}

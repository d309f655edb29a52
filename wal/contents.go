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

// contents says what is in the log, and how far it has come. Only the writer changes it.
type contents struct {
	completions   *completionSet
	stateCount    atomic.Int64  // amended messages; while there is none, nobody looks for states
	storePosition atomic.Uint64 // see SetStorePosition

	initialScanDone chan struct{} // is closed when the following include what was there at the start
	liveBytes       atomic.Int64  // size of all blocks: see live
	retainedBytes   atomic.Int64  // of these, of the complete ones that Config.Keep leaves on disk
	replicaBytes    atomic.Int64  // of these, of copies of other nodes' blocks

	mu              sync.Mutex       // guards what follows
	lastCheckpoint  checkpoint       // as of the last commit
	timeIndex       []timeIndexEntry // see FirstSequenceSince
	completedBlocks []message.ID     // see Done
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

// scanBlockSizes adds the blocks that are there when it closes begun. inspect can't, as it also sees those
// that are deleted; and a start need not wait for it.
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

// DiskUsage says what the log's bytes on disk are, as far as that is known.
type DiskUsage struct {
	Pending     int64 `json:"waiting"`  // blocks with messages that the store does not have yet
	Retained    int64 `json:"retained"` // those that it has, kept in case it loses them: see Config.Keep
	Replicas    int64 `json:"replicas"` // copies of other nodes' messages
	Reclaimable int64 `json:"deleted"`  // all else: deletions, and what the next compactions free
}

// diskUsage is zero for the first moments after a start.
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

// retainBlock notes a block that is complete, and stays on disk: see Done.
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

// durableCheckpoint returns the head that the last commit has written.
func (c *contents) durableCheckpoint() checkpoint {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.lastCheckpoint
}

// LastIssued returns those of the last commit.
func (l *Log) LastIssued() message.SeqPosition {
	cp := l.contents.durableCheckpoint()
	return message.SeqPosition{Seq: cp.Seq, ID: cp.ID}
}

// StorePosition returns what SetStorePosition was told before the last commit. A store that has not come
// that far has lost something.
func (l *Log) StorePosition() uint64 { return l.contents.durableCheckpoint().StorePosition }

// LastID returns the id of the message that was accepted last; zero if none ever was.
func (l *Log) LastID() message.ID { return l.contents.durableCheckpoint().ID }

// ContainsSequence reports whether the log has the message with that sequence number.
func (l *Log) ContainsSequence(seq uint64) bool {
	return seq > 0 && seq <= l.contents.durableCheckpoint().Seq && !l.contents.completions.isComplete(seq)
}

// timeIndexEntry says when a number was issued.
type timeIndexEntry struct {
	Seq       uint64
	UnixMilli int64 // Unix ms
}

const (
	timeIndexInterval   = 10 * time.Minute
	maxTimeIndexEntries = 256 // then every other one is dropped: the older, the further they lie apart
)

// addTimeIndexEntry keeps a moment, and reports true, if the last one that it has kept is old enough.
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

// FirstSequenceSince returns the first number that was issued at t or later, or one soon after it; if there
// is none yet, the next that will be issued. So an audit knows from the log itself which messages
// the store must have.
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

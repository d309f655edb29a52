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
	completions *completions
	states      atomic.Int64  // amended messages; while there is none, nobody looks for states
	store       atomic.Uint64 // see NoteStore

	counted     chan struct{} // is closed when the following include what was there at the start
	liveBytes   atomic.Int64  // size of all blocks: see live
	keptBytes   atomic.Int64  // of these, of the complete ones that Config.Keep leaves on disk
	copiedBytes atomic.Int64  // of these, of copies of other nodes' blocks

	mu      sync.Mutex   // guards what follows
	durable head         // as of the last commit
	times   []moment     // see FirstSince
	done    []message.ID // see Done
}

func newContents(l *Log, rec *recovered) *contents {
	c := &contents{
		completions: rec.completions,
		counted:     make(chan struct{}),
		durable:     rec.head,
		times:       rec.times,
	}
	c.durable.At = l.Now()
	c.states.Store(rec.states)
	c.store.Store(rec.head.Store)
	if l.cfg.Keep {
		c.done = rec.done
	}
	return c
}

// count adds the blocks that are there when it closes begun. inspect can't, as it also sees those
// that are deleted; and a start need not wait for it.
func (c *contents) count(
	ctx context.Context, db *badgerfile.DB, done []message.ID, begun chan<- struct{},
) {
	kept := map[message.ID]bool{}
	for _, last := range done {
		kept[last] = true
	}
	_ = db.Read(nil, func(txn *badger.Txn) error {
		close(begun)
		it := allBlocks(txn)
		defer it.Close()
		for it.Rewind(); it.Valid() && ctx.Err() == nil; it.Next() {
			size, key := it.Item().ValueSize(), it.Item().Key()
			c.liveBytes.Add(size)
			switch {
			case isCopy(key):
				c.copiedBytes.Add(size)
			case kept[message.ID(key[laneAt+1:])]:
				c.keptBytes.Add(size)
			}
		}
		return nil
	})
	close(c.counted)
}

func (c *contents) live() int64 {
	<-c.counted
	return c.liveBytes.Load()
}

// Uses says what the log's bytes on disk are, as far as that is known.
type Uses struct {
	Waiting int64 `json:"waiting"`  // blocks with messages that the store does not have yet
	Kept    int64 `json:"retained"` // those that it has, kept in case it loses them: see Config.Keep
	Copies  int64 `json:"replicas"` // copies of other nodes' messages
	Deleted int64 `json:"deleted"`  // all else: deletions, and what the next compactions free
}

// uses is zero for the first moments after a start.
func (c *contents) uses(onDisk int64) (u Uses) {
	select {
	case <-c.counted:
		u.Kept = max(c.keptBytes.Load(), 0)
		u.Copies = max(c.copiedBytes.Load(), 0)
		u.Waiting = max(c.liveBytes.Load()-u.Kept-u.Copies, 0)
		u.Deleted = max(onDisk-u.Waiting-u.Kept-u.Copies, 0)
	default:
	}
	return u
}

// keep notes a block that is complete, and stays on disk: see Done.
func (c *contents) keep(k *block) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.done = append(c.done, k.last)
	c.keptBytes.Add(int64(k.size))
}

func (c *contents) committed(h head) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.durable = h
}

// highWater returns the head that the last commit has written.
func (c *contents) highWater() head {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.durable
}

// Issued returns those of the last commit.
func (l *Log) Issued() message.SeqPosition {
	h := l.contents.highWater()
	return message.SeqPosition{Seq: h.Seq, ID: h.ID}
}

// StorePosition returns what NoteStore was told before the last commit. A store that has not come
// that far has lost something.
func (l *Log) StorePosition() uint64 { return l.contents.highWater().Store }

// Newest returns the id of the message that was accepted last; zero if none ever was.
func (l *Log) Newest() message.ID { return l.contents.highWater().ID }

// Holds reports whether the log has the message with that sequence number.
func (l *Log) Holds(seq uint64) bool {
	return seq > 0 && seq <= l.contents.highWater().Seq && !l.contents.completions.isDone(seq)
}

// moment says when a number was issued.
type moment struct {
	Seq uint64
	At  int64 // Unix ms
}

const (
	momentEvery = 10 * time.Minute
	maxMoments  = 256 // then every other one is dropped: the older, the further they lie apart
)

// noteTime keeps a moment, and reports true, if the last one that it has kept is old enough.
func (c *contents) noteTime(m moment) bool {
	n := len(c.times)
	if n > 0 && m.At-c.times[n-1].At < momentEvery.Milliseconds() {
		return false
	}
	var kept []moment
	for i, earlier := range c.times {
		if n < maxMoments || i%2 == 0 {
			kept = append(kept, earlier)
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.times = append(kept, m)
	return true
}

// FirstSince returns the first number that was issued at t or later, or one soon after it; if there
// is none yet, the next that will be issued. So an audit knows from the log itself which messages
// the store must have.
func (l *Log) FirstSince(t time.Time) uint64 {
	c := l.contents
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, m := range c.times {
		if m.At >= t.UnixMilli() {
			return m.Seq
		}
	}
	return c.durable.Seq + 1
}

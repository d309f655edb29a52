package wal

import (
	"context"
	"maps"
	"math/bits"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

const chunkSeqs = 8192 // how many sequence numbers one chunk of the completions covers

type bitmap [chunkSeqs / 64]uint64

func (b *bitmap) get(i uint64) bool { return b[i/64]>>(i%64)&1 == 1 }
func (b *bitmap) set(i uint64)      { b[i/64] |= 1 << (i % 64) }

func (b *bitmap) count() (n int) {
	for _, w := range b {
		n += bits.OnesCount64(w)
	}
	return n
}

// completions knows of each sequence number that was ever issued whether its message is complete.
// Numbers have no gaps. So a message that is neither complete nor in the log is lost, and that is
// how a start notices it.
//
// A chunk of 8,192 numbers takes 1 KiB, in memory and on disk, until all of them are complete; then
// it is deleted. If a chunk was lost instead, the count of all that are complete, which the head
// has, does not match.
//
// Only the writer changes completions, and so it may read them without the lock.
type completions struct {
	last uint64 // last number issued; numbers start at 1
	done uint64 // how many are complete

	mu   sync.Mutex         // guards what follows
	open map[uint64]*bitmap // all chunks in which a number is not complete
}

func place(seq uint64) (chunk, bit uint64) { return (seq - 1) / chunkSeqs, (seq - 1) % chunkSeqs }

// adopt makes the completions of the head and the chunks that are on disk. All other chunks count
// as complete; lost means that one of them was not, as the count in the head does not match.
func adopt(h head, chunks map[uint64]*bitmap) (c *completions, lost bool) {
	c = &completions{last: h.Seq, open: chunks}
	total := (h.Seq + chunkSeqs - 1) / chunkSeqs
	c.done = (total - min(total, uint64(len(c.open)))) * chunkSeqs
	for _, b := range c.open {
		c.done += uint64(b.count())
	}
	return c, c.done != h.Done
}

func (c *completions) issue() uint64 {
	c.last++
	if chunk, bit := place(c.last); bit == 0 {
		c.mu.Lock()
		c.open[chunk] = new(bitmap)
		c.mu.Unlock()
	}
	return c.last
}

func (c *completions) isDone(seq uint64) bool {
	chunk, bit := place(seq)
	c.mu.Lock()
	defer c.mu.Unlock()
	b := c.open[chunk]
	return b == nil || b.get(bit)
}

// complete marks a number and returns its chunk. fresh is false if it was marked before, or never
// issued.
func (c *completions) complete(seq uint64) (chunk uint64, fresh bool) {
	chunk, bit := place(seq)
	if seq == 0 || seq > c.last || c.isDone(seq) {
		return chunk, false
	}
	c.mu.Lock()
	c.open[chunk].set(bit)
	c.mu.Unlock()
	c.done++
	return chunk, true
}

// skip issues all numbers up to the given one, and marks them as complete.
func (c *completions) skip(to uint64) {
	for c.last < to {
		if _, bit := place(c.last + 1); bit == 0 && to-c.last >= chunkSeqs {
			full := (to - c.last) / chunkSeqs * chunkSeqs // whole chunks are not kept
			c.last += full
			c.done += full
			continue
		}
		chunk, _ := c.complete(c.issue())
		c.dropIfFull(chunk)
	}
}

// dropIfFull returns the bitmap of a chunk. If all of it is complete, it drops the chunk and
// returns nil.
func (c *completions) dropIfFull(chunk uint64) *bitmap {
	b := c.open[chunk]
	if b != nil && b.count() == chunkSeqs {
		c.mu.Lock()
		delete(c.open, chunk)
		c.mu.Unlock()
		return nil
	}
	return b
}

type census map[uint64]*bitmap // the numbers of messages, by chunk

// add reports whether the number is new.
func (c census) add(seq uint64) bool {
	chunk, bit := place(seq)
	b := c[chunk]
	if b == nil {
		b = new(bitmap)
		c[chunk] = b
	}
	if b.get(bit) {
		return false
	}
	b.set(bit)
	return true
}

func (c census) has(seq uint64) bool {
	chunk, bit := place(seq)
	return c[chunk] != nil && c[chunk].get(bit)
}

// missing returns the numbers up to last that are neither complete nor there, ascending: a finding
// without a text for each run of them.
func (c *completions) missing(last uint64, there census) (all []Finding) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, chunk := range slices.Sorted(maps.Keys(c.open)) {
		for bit := range min(chunkSeqs, last-min(last, chunk*chunkSeqs)) {
			seq := chunk*chunkSeqs + 1 + bit
			if c.open[chunk].get(bit) || there.has(seq) {
				continue
			}
			if n := len(all); n > 0 && all[n-1].Last == seq-1 {
				all[n-1].Last = seq
			} else {
				all = append(all, Finding{First: seq, Last: seq})
			}
		}
	}
	return all
}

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

package wal

import (
	"maps"
	"math/bits"
	"slices"
	"sync"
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

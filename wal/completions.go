package wal

import (
	"maps"
	"math/bits"
	"slices"
	"sync"
)

const seqsPerChunk = 8192 // how many sequence numbers one chunk of the completions covers

type bitmap [seqsPerChunk / 64]uint64

func (b *bitmap) get(i uint64) bool { return b[i/64]>>(i%64)&1 == 1 }
func (b *bitmap) set(i uint64)      { b[i/64] |= 1 << (i % 64) }

func (b *bitmap) count() (n int) {
	for _, w := range b {
		n += bits.OnesCount64(w)
	}
	return n
}

// completionSet knows of each sequence number that was ever issued whether its message is complete.
// Numbers have no gaps. So a message that is neither complete nor in the log is lost, and that is
// how a start notices it.
//
// A chunk of 8,192 numbers takes 1 KiB, in memory and on disk, until all of them are complete; then
// it is deleted. If a chunk was lost instead, the count of all that are complete, which the head
// has, does not match.
//
// Only the writer changes completions, and so it may read them without the lock.
type completionSet struct {
	lastSeq   uint64 // last number issued; numbers start at 1
	completed uint64 // how many are complete

	mu         sync.Mutex         // guards what follows
	openChunks map[uint64]*bitmap // all chunks in which a number is not complete
}

func locateSeq(seq uint64) (chunk, bit uint64) {
	return (seq - 1) / seqsPerChunk, (seq - 1) % seqsPerChunk
}

// loadCompletionSet makes the completions of the head and the chunks that are on disk. All other chunks count
// as complete; lost means that one of them was not, as the count in the head does not match.
func loadCompletionSet(cp checkpoint, chunks map[uint64]*bitmap) (c *completionSet, chunkLost bool) {
	c = &completionSet{lastSeq: cp.Seq, openChunks: chunks}
	totalChunks := (cp.Seq + seqsPerChunk - 1) / seqsPerChunk
	c.completed = (totalChunks - min(totalChunks, uint64(len(c.openChunks)))) * seqsPerChunk
	for _, b := range c.openChunks {
		c.completed += uint64(b.count())
	}
	return c, c.completed != cp.Completed
}

func (c *completionSet) issueSeq() uint64 {
	c.lastSeq++
	if chunk, bit := locateSeq(c.lastSeq); bit == 0 {
		c.mu.Lock()
		c.openChunks[chunk] = new(bitmap)
		c.mu.Unlock()
	}
	return c.lastSeq
}

func (c *completionSet) isComplete(seq uint64) bool {
	chunk, bit := locateSeq(seq)
	c.mu.Lock()
	defer c.mu.Unlock()
	b := c.openChunks[chunk]
	return b == nil || b.get(bit)
}

// markComplete marks a number and returns its chunk. fresh is false if it was marked before, or never
// issued.
func (c *completionSet) markComplete(seq uint64) (chunk uint64, changed bool) {
	chunk, bit := locateSeq(seq)
	if seq == 0 || seq > c.lastSeq || c.isComplete(seq) {
		return chunk, false
	}
	c.mu.Lock()
	c.openChunks[chunk].set(bit)
	c.mu.Unlock()
	c.completed++
	return chunk, true
}

// skipTo issues all numbers up to the given one, and marks them as complete.
func (c *completionSet) skipTo(to uint64) {
	for c.lastSeq < to {
		if _, bit := locateSeq(c.lastSeq + 1); bit == 0 && to-c.lastSeq >= seqsPerChunk {
			skipped := (to - c.lastSeq) / seqsPerChunk * seqsPerChunk // whole chunks are not kept
			c.lastSeq += skipped
			c.completed += skipped
			continue
		}
		chunk, _ := c.markComplete(c.issueSeq())
		c.dropChunkIfComplete(chunk)
	}
}

// dropChunkIfComplete returns the bitmap of a chunk. If all of it is complete, it drops the chunk and
// returns nil.
func (c *completionSet) dropChunkIfComplete(chunk uint64) *bitmap {
	b := c.openChunks[chunk]
	if b != nil && b.count() == seqsPerChunk {
		c.mu.Lock()
		delete(c.openChunks, chunk)
		c.mu.Unlock()
		return nil
	}
	return b
}

type seqSet map[uint64]*bitmap // the numbers of messages, by chunk

// add reports whether the number is new.
func (s seqSet) add(seq uint64) bool {
	chunk, bit := locateSeq(seq)
	b := s[chunk]
	if b == nil {
		b = new(bitmap)
		s[chunk] = b
	}
	if b.get(bit) {
		return false
	}
	b.set(bit)
	return true
}

func (s seqSet) has(seq uint64) bool {
	chunk, bit := locateSeq(seq)
	return s[chunk] != nil && s[chunk].get(bit)
}

// findMissing returns the numbers up to last that are neither complete nor there, ascending: a finding
// without a text for each run of them.
func (c *completionSet) findMissing(lastSeq uint64, present seqSet) (findings []Finding) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, chunk := range slices.Sorted(maps.Keys(c.openChunks)) {
		for bit := range min(seqsPerChunk, lastSeq-min(lastSeq, chunk*seqsPerChunk)) {
			seq := chunk*seqsPerChunk + 1 + bit
			if c.openChunks[chunk].get(bit) || present.has(seq) {
				continue
			}
			if n := len(findings); n > 0 && findings[n-1].LastSeq == seq-1 {
				findings[n-1].LastSeq = seq
			} else {
				findings = append(findings, Finding{FirstSeq: seq, LastSeq: seq})
			}
		}
	}
	return findings
}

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
	starving      = 30 * time.Second
	starvingShare = 10

	// So many messages are read back from disk at once: with fewer, the seek is most of the cost.
	loadAtLeast = 2048

	batchShare = 4 // one call of Next returns at most a quarter of PrefetchBytes
)

// prefetch is the buffer of messages that Next returns. New messages stay in memory while there is
// room. After that they are only on disk, and are read back in order. In each lane, all messages up
// to the one named loaded are in memory or were returned by Next, and all after it are only on
// disk. A block is in memory whole or not at all.
type prefetch struct {
	log *Log

	gather chan struct{} // held by the one call of Next that collects; capacity 1
	wake   chan struct{} // gets an element with each commit; capacity 1
	hurry  chan struct{} // see Hurry; capacity 1
	closed <-chan struct{}

	mu       sync.Mutex
	capacity int
	maxBytes int64
	lanes    [message.NumPriorities]lane
	taken    map[message.ID]taken // handed out and not complete
	count    int                  // records in memory, waiting
	bytes    int64                // of the messages in memory, also of those in taken
}

type queued struct {
	message.Entry
	block *block
}

// taken is what is remembered of a message from Next until Complete.
type taken struct {
	block    *block
	size     int64
	accepted message.Instant
}

type lane struct {
	ready   []queued        // ascending ids
	loaded  message.ID      // last message that is or was in memory: see prefetch
	durable message.ID      // last message on disk
	onDisk  int             // how many are only on disk: those after loaded, up to durable
	since   message.Instant // none of these was accepted earlier
}

func (l *lane) waiting() int { return len(l.ready) + l.onDisk }

// oldest returns when the first message that waits was accepted, or a time shortly before that;
// Never if none waits.
func (l *lane) oldest() message.Instant {
	switch {
	case len(l.ready) > 0:
		return l.ready[0].Accepted.Node
	case l.onDisk > 0:
		return l.since
	}
	return message.Never
}

func newPrefetch(l *Log, rec *recovered, closed <-chan struct{}) *prefetch {
	b := &prefetch{
		log:      l,
		gather:   make(chan struct{}, 1),
		wake:     make(chan struct{}, 1),
		hurry:    make(chan struct{}, 1),
		closed:   closed,
		capacity: l.cfg.Capacity,
		maxBytes: l.cfg.PrefetchBytes,
		lanes:    rec.lanes,
		taken:    map[message.ID]taken{},
	}
	for i := range b.lanes {
		b.lanes[i].durable = rec.head.ID
	}
	signal(b.wake)
	return b
}

func (b *prefetch) configure(c Limits) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.capacity, b.maxBytes = c.Capacity, c.PrefetchBytes
}

// completing returns the ops that complete messages, each with its block.
func (b *prefetch) completing(entries []message.Entry) []op {
	b.mu.Lock()
	defer b.mu.Unlock()
	ops := make([]op, len(entries))
	for i, e := range entries {
		block := b.taken[e.ID].block
		ops[i] = op{kind: opComplete, id: e.ID, seq: e.Seq, lane: e.ID.Priority(), block: block}
	}
	return ops
}

// committed is called by the writer after each commit.
func (b *prefetch) committed(c *batch) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, k := range c.blocks {
		b.appended(k)
	}
	for _, o := range c.ops {
		if o.kind == opComplete {
			b.bytes -= b.taken[o.id].size // 0 if it was complete before
			delete(b.taken, o.id)
		}
	}
	signal(b.wake)
}

// appended keeps a new block in memory if there is room, unless messages before it are only on
// disk.
func (b *prefetch) appended(k *newBlock) {
	first, size := k.ops[0], int64(0)
	for _, o := range k.ops {
		size += int64(len(o.payload))
	}
	l := &b.lanes[first.lane]
	l.durable = k.last
	fits := b.count+len(k.ops) <= b.capacity && b.bytes+size <= b.maxBytes
	if l.onDisk > 0 || !fits {
		if l.onDisk == 0 {
			l.since = first.accepted.Node
		}
		l.onDisk += len(k.ops)
		return
	}
	for _, o := range k.ops {
		l.ready = append(l.ready, queued{o.entry(), k.block})
	}
	l.loaded = k.last
	b.count += len(k.ops)
	b.bytes += size
}

// Waiting returns how many messages Next has not returned yet.
func (l *Log) Waiting() (n int) {
	b := l.prefetch
	b.mu.Lock()
	defer b.mu.Unlock()
	for i := range b.lanes {
		n += b.lanes[i].waiting()
	}
	return n
}

// backlog returns how many messages of each lane are not complete, and when the oldest was
// accepted; Never if there is none.
func (b *prefetch) backlog() (counts [message.NumPriorities]int, oldest message.Instant) {
	b.mu.Lock()
	defer b.mu.Unlock()
	oldest = message.Never
	for i := range b.lanes {
		counts[i] = b.lanes[i].waiting()
		oldest = min(oldest, b.lanes[i].oldest())
	}
	for id, t := range b.taken {
		counts[id.Priority()]++
		oldest = min(oldest, t.accepted)
	}
	return counts, oldest
}

// Next returns messages for the store. For linger from the call, it waits until there are max;
// after that, one is enough. So a message that comes after a quiet time waits for nothing.
//
// Messages of a higher priority come first, and those of the same priority in the order in which
// they were accepted. But a lane whose oldest message has waited for 30 s gets a tenth of each
// batch. Fewer than max are returned if they are large. No message is returned twice, until the log
// is opened again.
//
// The error is the cause of ctx, ErrClosed, or that the log can't be read.
func (l *Log) Next(ctx context.Context, max int, linger time.Duration) ([]message.Entry, error) {
	b := l.prefetch
	select { // one call collects at a time
	case b.gather <- struct{}{}:
		defer func() { <-b.gather }()
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	case <-b.closed:
		return nil, message.ErrClosed
	}
	timer := time.NewTimer(linger)
	defer timer.Stop()
	for {
		n := l.Waiting()
		if n >= max || n > 0 && linger <= 0 {
			return b.collect(max)
		}
		select {
		case <-b.wake:
		case <-b.hurry:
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

// Hurry has Next return what there is, without waiting for more.
func (l *Log) Hurry() { signal(l.prefetch.hurry) }

// collect returns up to max messages. Only the call of Next that holds gather may call it.
func (b *prefetch) collect(max int) (out []message.Entry, err error) {
	shares, all, bytes := b.shares(max, b.log.Now().Node)
	for i, n := range shares {
		if n == 0 {
			continue
		}
		itsBytes := bytes * int64(n) / int64(all)
		out, err = b.takeFrom(message.Priority(i), n, itsBytes, out)
		if err != nil {
			break
		}
	}
	if err == nil {
		err = b.log.addStates(out)
	}
	if err != nil && len(out) > 0 { // the caller must get them, as they would not be returned again
		b.log.cfg.Logger.Error("can't read the log back", "err", err)
		return out, nil
	}
	return out, err
}

// shares returns how many messages of each lane a batch of max has: first a tenth of each lane that
// has waited too long, then by priority. all is their sum, and bytes about how large the batch may
// be.
func (b *prefetch) shares(
	max int, now message.Instant,
) (share [message.NumPriorities]int, all int, bytes int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	left := max
	for i := range b.lanes {
		l := &b.lanes[i]
		if i > 0 && l.oldest() < now.Add(-starving) {
			share[i] = min(l.waiting(), (max+starvingShare-1)/starvingShare, left)
			left -= share[i]
		}
	}
	for i := range b.lanes {
		n := min(b.lanes[i].waiting()-share[i], left)
		share[i] += n
		left -= n
	}
	return share, max - left, b.maxBytes/batchShare + 1
}

// takeFrom adds up to n messages of a lane to out, and about so many bytes, but at least one
// message.
func (b *prefetch) takeFrom(
	p message.Priority, n int, bytes int64, out []message.Entry,
) ([]message.Entry, error) {
	for n > 0 && bytes >= 0 {
		before := len(out)
		out, bytes = b.take(p, n, bytes, out)
		n -= len(out) - before
		if n == 0 || bytes < 0 {
			return out, nil
		}
		if loaded, err := b.load(p, n); err != nil || loaded == 0 {
			return out, err
		}
	}
	return out, nil
}

// take adds up to n messages of a lane to out that are in memory. It returns how many bytes may
// still follow.
func (b *prefetch) take(
	p message.Priority, n int, bytes int64, out []message.Entry,
) ([]message.Entry, int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	l := &b.lanes[p]
	for ; n > 0 && bytes >= 0 && len(l.ready) > 0; n-- {
		e := l.ready[0]
		l.ready[0] = queued{} // else the payload would stay in memory
		l.ready = l.ready[1:]
		b.taken[e.ID] = taken{e.block, int64(len(e.Payload)), e.Accepted.Node}
		b.count--
		bytes -= int64(len(e.Payload))
		out = append(out, e.Entry)
	}
	return out, bytes
}

// load reads messages of a lane that are only on disk into memory: at least n, if there are as
// many. It holds no lock meanwhile, so the writer can go on.
func (b *prefetch) load(p message.Priority, n int) (int, error) {
	b.mu.Lock()
	lane, room := b.lanes[p], b.maxBytes-b.bytes
	b.mu.Unlock()
	if lane.onDisk == 0 {
		return 0, nil
	}
	n, room = max(n, loadAtLeast), max(room, 1<<20)
	found, more, err := b.log.read(p, lane.loaded, lane.durable, n, room)
	all := err == nil && !more
	if missing := b.loaded(p, found, all, lane.durable); missing > 0 {
		err = fmt.Errorf("%w: %d messages of lane %s are not where they were written",
			errDamaged, missing, p)
		b.log.fail(err)
	}
	return len(found), err
}

// loaded keeps what load has found. If that should be all up to the message to, it returns how many
// are missing.
func (b *prefetch) loaded(p message.Priority, found []queued, all bool, to message.ID) int {
	b.mu.Lock()
	defer b.mu.Unlock()
	l := &b.lanes[p]
	l.ready = append(l.ready, found...)
	l.onDisk -= len(found)
	b.count += len(found)
	for _, e := range found {
		b.bytes += int64(len(e.Payload))
		l.loaded, l.since = e.block.last, e.Accepted.Node
	}
	if !all || to != l.durable {
		return 0
	}
	missing := l.onDisk
	l.onDisk = 0
	return missing
}

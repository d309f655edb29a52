package wal

import (
	"math/rand/v2"
	"slices"
	"time"

	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// writer has the one goroutine that writes to the database.
type writer struct {
	log         *Log
	contents    *contents    // of the log: only the writer changes them
	completions *completions // of the contents
	metrics     metrics

	last               message.ID // the last one that was issued
	resume             time.Time  // when the next commit may begin: see Config.Copy
	buffers            [][]byte   // of former blocks, to be used again
	maxBytes, maxCount int64      // how much fits one transaction
}

func newWriter(l *Log, last message.ID) *writer {
	most := badgerfile.MaxTransactionSize(l.cfg.MemTable)
	return &writer{
		log:         l,
		contents:    l.contents,
		completions: l.contents.completions,
		metrics:     newMetrics(l),
		last:        last,
		maxBytes:    most,
		maxCount:    most / 100,
	}
}

// run commits what comes into the inbox, until that is closed and empty.
func (w *writer) run() {
	var reqs []*request
	for {
		var closed bool
		time.Sleep(time.Until(w.resume))
		reqs, closed = w.log.inbox.take(reqs)
		switch {
		case len(reqs) == 0 && closed:
			return
		case len(reqs) == 0:
			<-w.log.inbox.wake // also when it is closed
		case !w.log.db.PrepareCommit():
			reqs = w.awaitSpace(reqs, closed)
		default:
			w.log.stall.begin()
			reqs = w.commitBatch(reqs)
			w.log.stall.end()
		}
	}
}

const spacePoll = 50 * time.Millisecond // how often a full disk is asked again

// awaitSpace refuses appends, as the disk is full. Other requests free more space than they take:
// they wait for some, unless the log is being closed.
func (w *writer) awaitSpace(reqs []*request, closed bool) []*request {
	reqs = slices.DeleteFunc(reqs, func(r *request) bool {
		appends := len(r.ops) > 0 && r.ops[0].kind == opAppend
		begun := r.next > 0
		refused := closed || len(r.ops) == 0 || appends && !begun
		if refused {
			w.log.inbox.answer(r, message.ErrWALFull)
		}
		return refused
	})
	if len(reqs) > 0 {
		time.Sleep(spacePoll)
	}
	return reqs
}

// commitBatch writes as many ops as fit one transaction, answers the requests that are done, and
// returns the others.
func (w *writer) commitBatch(reqs []*request) []*request {
	whole, err := w.write(reqs)
	if err != nil {
		w.log.fail(err)
		whole = len(reqs)
		err = w.log.Err()
	}
	for _, r := range reqs[:whole] {
		w.log.inbox.answer(r, err)
	}
	return slices.Delete(reqs, 0, whole)
}

// write commits one transaction, and returns how many requests are in it to their end.
func (w *writer) write(reqs []*request) (whole int, err error) {
	if err := w.log.Err(); err != nil {
		return 0, err
	}
	started := time.Now()
	b := &batch{
		now:      w.log.Now(),
		claimTTL: w.log.limits.Load().IdempotencyTTL,
		txn:      w.log.db.NewTransaction(true),
		chunks:   map[uint64]bool{},
	}
	whole = w.fill(b, reqs)
	if err := w.finish(b); err != nil {
		return 0, err
	}
	w.publish(b)
	if b.appended > 0 {
		w.metrics.append.Observe(time.Since(started).Seconds())
		w.metrics.batch.Observe(float64(b.appended))
	}
	return whole, nil
}

// fill adds ops to the batch until it is full, and returns how many requests are in it to their
// end.
func (w *writer) fill(b *batch, reqs []*request) (whole int) {
	for _, r := range reqs {
		for r.next < len(r.ops) {
			if added := w.add(b, &r.ops[r.next]); !added {
				return whole
			}
			r.next++
		}
		whole++
	}
	return whole
}

const (
	perEntry   = 64 // bytes at most, for the key, its version and what Badger adds
	chunkBytes = chunkSeqs / 8
	// spareBytes of a transaction are kept for the chunks that appends begin, and for the head.
	spareBytes = 2 * (chunkBytes + perEntry)
)

// cost returns how many bytes and entries an op may add to the batch.
func (w *writer) cost(b *batch, o *op) (size, count int64) {
	size, count = int64(recordHead+len(o.payload)+perEntry), 1
	if o.key != nil {
		size += int64(len(o.key)) + 2*perEntry
		count++
	}
	amended := w.contents.states.Load() > 0
	switch {
	case amended && o.kind == opComplete: // it may delete a state and a block
		size += perEntry
		count++
	case amended && o.kind == opPut && len(o.payload) == 0: // it may delete all states of a block
		size += blockBytes
		count += int64(blockBytes / recordHead)
	}
	if chunk, _ := place(o.seq); o.kind == opComplete && !b.chunks[chunk] {
		size += chunkBytes
	}
	return size, count
}

// add puts one op into the batch, unless that is full. The first op always fits: MaxRecord sees to
// that.
func (w *writer) add(b *batch, o *op) bool {
	size, count := w.cost(b, o)
	full := b.bytes+size > w.maxBytes-spareBytes || b.count+count > w.maxCount
	if full && len(b.ops) > 0 {
		return false
	}
	b.bytes += size
	b.count += count
	b.ops = append(b.ops, o)
	switch o.kind {
	case opAppend:
		w.append(b, o)
	case opComplete:
		w.complete(b, o)
	case opAmend:
		w.amend(b, o)
	case opAdvance:
		w.advance(b, o)
	case opPad: // it expires after a second: the next compaction drops it
		b.setFor(time.Second, padKey(o.seq), o.payload)
	case opPut:
		w.put(b, o)
	}
	return true
}

// claimSlack is how much longer an idempotency key stays on disk than it is valid. Badger deletes
// it by the wall clock, which may be set forward.
const claimSlack = time.Hour

// claim reports whether a message with an idempotency key is to be written. If not, it has its
// answer: that of another node, or of an earlier message here.
func (w *writer) claim(b *batch, o *op) bool {
	if o.replayed || o.err != nil {
		return false
	}
	c, err := getClaim(b.txn, o.key)
	b.note(err)
	known := c.Expiry > b.now.Node
	switch {
	case known && c.Fingerprint == o.reservation.key.Fingerprint:
		o.replay(c.ID, c.Accepted)
	case known:
		o.err = message.ErrIdempotencyMismatch
	case o.reservation.state.CompareAndSwap(pending, writing):
		return true
	default: // it has yielded
		o.err = message.ErrIdempotencyInProgress
	}
	return false
}

// append writes a message, and the claim to its idempotency key.
func (w *writer) append(b *batch, o *op) {
	if o.key != nil && !w.claim(b, o) {
		return
	}
	o.seq = w.completions.issue()
	o.id = w.issue(uint64(b.now.Wall), o.lane)
	o.accepted = b.now
	if chunk, bit := place(o.seq); bit == 0 {
		b.chunks[chunk] = true // a new chunk must be on disk with its first message
	}
	b.put(o, w.buffer)
	if o.key != nil {
		c := claim{
			ID:          o.id,
			Fingerprint: o.reservation.key.Fingerprint,
			Accepted:    b.now,
			Expiry:      b.now.Node.Add(b.claimTTL),
		}
		b.setFor(b.claimTTL+w.log.cfg.slack, o.key, encode(o.key, c))
	}
	b.appended++
}

func (w *writer) buffer() (b []byte) {
	if n := len(w.buffers); n > 0 {
		b, w.buffers = w.buffers[n-1], w.buffers[:n-1]
	}
	return b
}

func (w *writer) complete(b *batch, o *op) {
	if o.block == nil {
		return // it was complete before
	}
	chunk, fresh := w.completions.complete(o.seq)
	if !fresh {
		return
	}
	b.chunks[chunk] = true
	o.block.left--
	if o.block.left == 0 {
		w.completeBlock(b, o.block)
	}
	if !w.log.cfg.Keep {
		w.deleteState(b, o.id)
	}
}

// completeBlock deletes a block whose messages are all complete, unless it is to be kept.
func (w *writer) completeBlock(b *batch, k *block) {
	b.changes = AppendForget(b.changes, k.last)
	if w.log.cfg.Keep {
		w.contents.keep(k)
		return
	}
	b.delete(blockKey(k.last))
	w.contents.liveBytes.Add(-int64(k.size))
}

// deleteState deletes what Amend has written beside a message, if anything.
func (w *writer) deleteState(b *batch, id message.ID) {
	if w.contents.states.Load() == 0 {
		return
	}
	if k := stateKey(id); b.has(k) {
		b.delete(k)
		w.contents.states.Add(-1)
	}
}

// amend writes a state beside a message, unless the message is complete.
func (w *writer) amend(b *batch, o *op) {
	own := o.id.Node() == w.log.cfg.Node
	if own && w.completions.isDone(o.seq) {
		o.err = message.ErrNotFound
		return
	}
	k := stateKey(o.id)
	if !b.has(k) {
		w.contents.states.Add(1)
	}
	value := encode(k, o.payload)
	b.set(k, value)
	if own {
		b.changes = appendChange(b.changes, k, value)
	}
}

// advance has numbers and ids go on behind those of the op: see Advance.
func (w *writer) advance(b *batch, o *op) {
	if o.id.Compare(w.last) > 0 {
		w.last = o.id
	}
	first := w.completions.last + 1
	if o.seq < first {
		return
	}
	w.completions.skip(o.seq)
	// The chunks between these two are complete, and so they need not be written.
	for _, seq := range []uint64{first, o.seq} {
		chunk, _ := place(seq)
		b.chunks[chunk] = true
	}
}

// issue makes the next ID: later than all before it, whatever the clock does.
func (w *writer) issue(now uint64, lane message.Priority) message.ID {
	const lastCounter = 4095 // of a millisecond
	ms, counter := now, uint16(0)
	if ms <= w.last.UnixMilli() {
		ms, counter = w.last.UnixMilli(), w.last.Counter()+1
	}
	if counter > lastCounter {
		ms, counter = ms+1, 0 // the clock will catch up
	}
	w.last = message.NewID(ms, counter, w.log.cfg.Node, lane, rand.Uint64())
	return w.last
}

// finish adds the blocks, the completions and the head to the transaction, and commits it.
func (w *writer) finish(b *batch) error {
	for _, k := range b.blocks {
		key := blockKey(k.last)
		k.value = pack(w.buffer(), key, k.records)
		k.size = len(k.value)
		w.contents.liveBytes.Add(int64(k.size))
		b.set(key, k.value)
		if w.log.cfg.Copy != nil {
			b.changes = appendChange(b.changes, key, k.value)
		}
	}
	for chunk := range b.chunks {
		k := chunkKey(chunk)
		if bits := w.completions.dropIfFull(chunk); bits != nil {
			b.set(k, encode(k, bits[:]))
		} else {
			b.delete(k)
		}
	}
	w.setHead(b)
	if b.err != nil {
		b.txn.Discard()
		return b.err
	}
	if w.log.cfg.Copy != nil && len(b.changes) > 0 {
		pause := w.log.cfg.Copy(b.changes, message.SeqPosition{Seq: b.head.Seq, ID: b.head.ID})
		w.resume = time.Now().Add(pause)
	}
	if err := w.log.cfg.commit(b.txn); err != nil {
		return err
	}
	if w.log.cfg.unsafe {
		return nil
	}
	return w.log.db.Sync()
}

// setHead writes down how far the log has come with the batch, and now and then when that was.
func (w *writer) setHead(b *batch) {
	b.head = head{
		Seq:   w.completions.last,
		Done:  w.completions.done,
		ID:    w.last,
		At:    b.now,
		Store: w.contents.store.Load(),
	}
	b.set(keyHead, encode(keyHead, b.head))
	if b.appended == 0 {
		return
	}
	first := b.head.Seq - uint64(b.appended) + 1
	if noted := w.contents.noteTime(moment{first, b.now.Wall}); noted {
		b.set(keyTimes, encode(keyTimes, w.contents.times))
	}
}

// publish tells the other parts what was committed.
func (w *writer) publish(b *batch) {
	w.contents.committed(b.head)
	w.log.prefetch.committed(b)
	for _, k := range b.blocks {
		w.buffers = append(w.buffers, k.records[:0], k.value[:0])
	}
	w.log.space.wrote(b.bytes)
	w.log.wakeUpkeep()
}

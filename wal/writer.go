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
	contents    *contents      // of the log: only the writer changes them
	completions *completionSet // of the contents
	metrics     metrics

	lastID               message.ID // the last one that was issued
	nextCommitAt         time.Time  // when the next commit may begin: see Config.Copy
	freeBuffers          [][]byte   // of former blocks, to be used again
	maxBytes, maxEntries int64      // how much fits one transaction
}

func newWriter(l *Log, lastID message.ID) *writer {
	maxBytes := badgerfile.MaxTransactionSize(l.cfg.MemTableSize)
	return &writer{
		log:         l,
		contents:    l.contents,
		completions: l.contents.completions,
		metrics:     newMetrics(l),
		lastID:      lastID,
		maxBytes:    maxBytes,
		maxEntries:  maxBytes / 100,
	}
}

// run commits what comes into the inbox, until that is closed and empty.
func (w *writer) run() {
	var reqs []*request
	for {
		var closed bool
		time.Sleep(time.Until(w.nextCommitAt))
		reqs, closed = w.log.queue.takeAll(reqs)
		switch {
		case len(reqs) == 0 && closed:
			return
		case len(reqs) == 0:
			<-w.log.queue.wake // also when it is closed
		case !w.log.db.PrepareCommit():
			reqs = w.handleDiskFull(reqs, closed)
		default:
			w.log.stall.beginCommit()
			reqs = w.commitBatch(reqs)
			w.log.stall.endCommit()
		}
	}
}

const spacePollInterval = 50 * time.Millisecond // how often a full disk is asked again

// handleDiskFull refuses appends, as the disk is full. Other requests free more space than they take:
// they wait for some, unless the log is being closed.
func (w *writer) handleDiskFull(reqs []*request, closed bool) []*request {
	reqs = slices.DeleteFunc(reqs, func(r *request) bool {
		isAppend := len(r.ops) > 0 && r.ops[0].kind == opAppend
		started := r.committedOps > 0
		rejected := closed || len(r.ops) == 0 || isAppend && !started
		if rejected {
			w.log.queue.finish(r, message.ErrWALFull)
		}
		return rejected
	})
	if len(reqs) > 0 {
		time.Sleep(spacePollInterval)
	}
	return reqs
}

// commitBatch writes as many ops as fit one transaction, answers the requests that are done, and
// returns the others.
func (w *writer) commitBatch(reqs []*request) []*request {
	finished, err := w.writeTransaction(reqs)
	if err != nil {
		w.log.fail(err)
		finished = len(reqs)
		err = w.log.Err()
	}
	for _, r := range reqs[:finished] {
		w.log.queue.finish(r, err)
	}
	return slices.Delete(reqs, 0, finished)
}

// writeTransaction commits one transaction, and returns how many requests are in it to their end.
func (w *writer) writeTransaction(reqs []*request) (finished int, err error) {
	if err := w.log.Err(); err != nil {
		return 0, err
	}
	started := time.Now()
	b := &batch{
		now:            w.log.Now(),
		idempotencyTTL: w.log.limits.Load().IdempotencyTTL,
		txn:            w.log.db.NewTransaction(true),
		dirtyChunks:    map[uint64]bool{},
	}
	finished = w.fillBatch(b, reqs)
	if err := w.finalizeAndCommit(b); err != nil {
		return 0, err
	}
	w.publishCommit(b)
	if b.appendCount > 0 {
		w.metrics.commitDuration.Observe(time.Since(started).Seconds())
		w.metrics.batchSize.Observe(float64(b.appendCount))
	}
	return finished, nil
}

// fillBatch adds ops to the batch until it is full, and returns how many requests are in it to their
// end.
func (w *writer) fillBatch(b *batch, reqs []*request) (finished int) {
	for _, r := range reqs {
		for r.committedOps < len(r.ops) {
			if added := w.addOp(b, &r.ops[r.committedOps]); !added {
				return finished
			}
			r.committedOps++
		}
		finished++
	}
	return finished
}

const (
	entryOverhead = 64 // bytes at most, for the key, its version and what Badger adds
	chunkBytes    = seqsPerChunk / 8
	// reservedTxnBytes of a transaction are kept for the chunks that appends begin, and for the head.
	reservedTxnBytes = 2 * (chunkBytes + entryOverhead)
)

// opCost returns how many bytes and entries an op may add to the batch.
func (w *writer) opCost(b *batch, o *op) (size, count int64) {
	size, count = int64(recordHeaderSize+len(o.payload)+entryOverhead), 1
	if o.key != nil {
		size += int64(len(o.key)) + 2*entryOverhead
		count++
	}
	hasStates := w.contents.stateCount.Load() > 0
	switch {
	case hasStates && o.kind == opComplete: // it may delete a state and a block
		size += entryOverhead
		count++
	case hasStates && o.kind == opPut && len(o.payload) == 0: // it may delete all states of a block
		size += maxBlockBytes
		count += int64(maxBlockBytes / recordHeaderSize)
	}
	if chunk, _ := locateSeq(o.seq); o.kind == opComplete && !b.dirtyChunks[chunk] {
		size += chunkBytes
	}
	return size, count
}

// addOp puts one op into the batch, unless that is full. The first op always fits: MaxRecordSize sees to
// that.
func (w *writer) addOp(b *batch, o *op) bool {
	size, count := w.opCost(b, o)
	full := b.bytes+size > w.maxBytes-reservedTxnBytes || b.entryCount+count > w.maxEntries
	if full && len(b.ops) > 0 {
		return false
	}
	b.bytes += size
	b.entryCount += count
	b.ops = append(b.ops, o)
	switch o.kind {
	case opAppend:
		w.applyAppend(b, o)
	case opComplete:
		w.applyComplete(b, o)
	case opUpdateState:
		w.applyUpdateState(b, o)
	case opAdvance:
		w.applyAdvance(b, o)
	case opPad: // it expires after a second: the next compaction drops it
		b.setWithTTL(time.Second, paddingKey(o.seq), o.payload)
	case opPut:
		w.applyPut(b, o)
	}
	return true
}

// defaultIdempotencySlack is how much longer an idempotency key stays on disk than it is valid. Badger deletes
// it by the wall clock, which may be set forward.
const defaultIdempotencySlack = time.Hour

// claimIdempotencyKey reports whether a message with an idempotency key is to be written. If not, it has its
// answer: that of another node, or of an earlier message here.
func (w *writer) claimIdempotencyKey(b *batch, o *op) bool {
	if o.replayed || o.err != nil {
		return false
	}
	rec, err := getIdempotencyRecord(b.txn, o.key)
	b.recordError(err)
	known := rec.ExpiresAt > b.now.Node
	switch {
	case known && rec.Fingerprint == o.reservation.key.Fingerprint:
		o.markReplayed(rec.ID, rec.AcceptedAt)
	case known:
		o.err = message.ErrIdempotencyMismatch
	case o.reservation.state.CompareAndSwap(reservationPending, reservationWriting):
		return true
	default: // it has yielded
		o.err = message.ErrIdempotencyInProgress
	}
	return false
}

// applyAppend writes a message, and the claim to its idempotency key.
func (w *writer) applyAppend(b *batch, o *op) {
	if o.key != nil && !w.claimIdempotencyKey(b, o) {
		return
	}
	o.seq = w.completions.issueSeq()
	o.id = w.nextID(uint64(b.now.Wall), o.priority)
	o.acceptedAt = b.now
	if chunk, bit := locateSeq(o.seq); bit == 0 {
		b.dirtyChunks[chunk] = true // a new chunk must be on disk with its first message
	}
	b.addMessage(o, w.getBuffer)
	if o.key != nil {
		rec := idempotencyRecord{
			ID:          o.id,
			Fingerprint: o.reservation.key.Fingerprint,
			AcceptedAt:  b.now,
			ExpiresAt:   b.now.Node.Add(b.idempotencyTTL),
		}
		b.setWithTTL(b.idempotencyTTL+w.log.cfg.idempotencySlack, o.key, encodeValue(o.key, rec))
	}
	b.appendCount++
}

func (w *writer) getBuffer() (b []byte) {
	if n := len(w.freeBuffers); n > 0 {
		b, w.freeBuffers = w.freeBuffers[n-1], w.freeBuffers[:n-1]
	}
	return b
}

func (w *writer) applyComplete(b *batch, o *op) {
	if o.block == nil {
		return // it was complete before
	}
	chunk, changed := w.completions.markComplete(o.seq)
	if !changed {
		return
	}
	b.dirtyChunks[chunk] = true
	o.block.incomplete--
	if o.block.incomplete == 0 {
		w.completeBlock(b, o.block)
	}
	if !w.log.cfg.RetainCompleted {
		w.deleteState(b, o.id)
	}
}

// completeBlock deletes a block whose messages are all complete, unless it is to be kept.
func (w *writer) completeBlock(b *batch, blk *block) {
	b.replicaChanges = AppendBlockDeletion(b.replicaChanges, blk.lastID)
	if w.log.cfg.RetainCompleted {
		w.contents.retainBlock(blk)
		return
	}
	b.delete(blockKey(blk.lastID))
	w.contents.liveBytes.Add(-int64(blk.size))
}

// deleteState deletes what Amend has written beside a message, if anything.
func (w *writer) deleteState(b *batch, id message.ID) {
	if w.contents.stateCount.Load() == 0 {
		return
	}
	if k := stateKey(id); b.has(k) {
		b.delete(k)
		w.contents.stateCount.Add(-1)
	}
}

// applyUpdateState writes a state beside a message, unless the message is complete.
func (w *writer) applyUpdateState(b *batch, o *op) {
	isLocal := o.id.Node() == w.log.cfg.Node
	if isLocal && w.completions.isComplete(o.seq) {
		o.err = message.ErrNotFound
		return
	}
	k := stateKey(o.id)
	if !b.has(k) {
		w.contents.stateCount.Add(1)
	}
	value := encodeValue(k, o.payload)
	b.set(k, value)
	if isLocal {
		b.replicaChanges = appendChange(b.replicaChanges, k, value)
	}
}

// applyAdvance has numbers and ids go on behind those of the op: see Advance.
func (w *writer) applyAdvance(b *batch, o *op) {
	if o.id.Compare(w.lastID) > 0 {
		w.lastID = o.id
	}
	first := w.completions.lastSeq + 1
	if o.seq < first {
		return
	}
	w.completions.skipTo(o.seq)
	// The chunks between these two are complete, and so they need not be written.
	for _, seq := range []uint64{first, o.seq} {
		chunk, _ := locateSeq(seq)
		b.dirtyChunks[chunk] = true
	}
}

// nextID makes the next ID: later than all before it, whatever the clock does.
func (w *writer) nextID(now uint64, priority message.Priority) message.ID {
	const maxCounter = 4095 // of a millisecond
	ms, counter := now, uint16(0)
	if ms <= w.lastID.UnixMilli() {
		ms, counter = w.lastID.UnixMilli(), w.lastID.Counter()+1
	}
	if counter > maxCounter {
		ms, counter = ms+1, 0 // the clock will catch up
	}
	w.lastID = message.NewID(ms, counter, w.log.cfg.Node, priority, rand.Uint64())
	return w.lastID
}

// finalizeAndCommit adds the blocks, the completions and the head to the transaction, and commits it.
func (w *writer) finalizeAndCommit(b *batch) error {
	for _, k := range b.blocks {
		key := blockKey(k.lastID)
		k.value = encodeBlock(w.getBuffer(), key, k.records)
		k.size = len(k.value)
		w.contents.liveBytes.Add(int64(k.size))
		b.set(key, k.value)
		if w.log.cfg.Replicate != nil {
			b.replicaChanges = appendChange(b.replicaChanges, key, k.value)
		}
	}
	for chunk := range b.dirtyChunks {
		k := chunkKey(chunk)
		if bits := w.completions.dropChunkIfComplete(chunk); bits != nil {
			b.set(k, encodeValue(k, bits[:]))
		} else {
			b.delete(k)
		}
	}
	w.writeCheckpoint(b)
	if b.err != nil {
		b.txn.Discard()
		return b.err
	}
	if w.log.cfg.Replicate != nil && len(b.replicaChanges) > 0 {
		pause := w.log.cfg.Replicate(b.replicaChanges, message.SeqPosition{Seq: b.checkpoint.Seq, ID: b.checkpoint.ID})
		w.nextCommitAt = time.Now().Add(pause)
	}
	if err := w.log.cfg.commit(b.txn); err != nil {
		return err
	}
	if w.log.cfg.noSync {
		return nil
	}
	return w.log.db.Sync()
}

// writeCheckpoint writes down how far the log has come with the batch, and now and then when that was.
func (w *writer) writeCheckpoint(b *batch) {
	b.checkpoint = checkpoint{
		Seq:           w.completions.lastSeq,
		Completed:     w.completions.completed,
		ID:            w.lastID,
		Time:          b.now,
		StorePosition: w.contents.storePosition.Load(),
	}
	b.set(checkpointKey, encodeValue(checkpointKey, b.checkpoint))
	if b.appendCount == 0 {
		return
	}
	first := b.checkpoint.Seq - uint64(b.appendCount) + 1
	if added := w.contents.addTimeIndexEntry(timeIndexEntry{first, b.now.Wall}); added {
		b.set(timeIndexKey, encodeValue(timeIndexKey, w.contents.timeIndex))
	}
}

// publishCommit tells the other parts what was committed.
func (w *writer) publishCommit(b *batch) {
	w.contents.setCheckpoint(b.checkpoint)
	w.log.prefetch.onCommit(b)
	for _, blk := range b.blocks {
		w.freeBuffers = append(w.freeBuffers, blk.records[:0], blk.value[:0])
	}
	w.log.space.recordWrite(b.bytes)
	w.log.wakeMaintainer()
}

package wal

import (
	"math/rand/v2"
	"slices"
	"time"

	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// writer holds the state of the single goroutine that writes to the WAL's Badger database.
type writer struct {
	log            *Log
	contentSummary *contentSummary // shortcut for log.contentSummary
	completions    *drainedSeqSet  // shortcut for log.contentSummary.completions
	metrics        metrics

	lastID message.ID // the most recently issued ID
	// nextCommitAt is the earliest time at which the next commit may start. It enforces the pause
	// that Config.Replicate returns.
	nextCommitAt         time.Time
	freeBuffers          [][]byte // reusable buffers from committed blocks
	maxBytes, maxEntries int64    // limits for one transaction
}

func newWriter(l *Log, lastID message.ID) *writer {
	maxBytes := badgerfile.MaxTransactionSize(l.cfg.MemTableSize)
	return &writer{
		log:            l,
		contentSummary: l.contentSummary,
		completions:    l.contentSummary.completions,
		metrics:        newMetrics(l),
		lastID:         lastID,
		maxBytes:       maxBytes,
		maxEntries:     maxBytes / 100,
	}
}

// run commits queued requests until the queue is closed and empty.
func (w *writer) run() {
	var reqs []*writeRequest
	for {
		var queueClosed bool
		time.Sleep(time.Until(w.nextCommitAt))
		reqs, queueClosed = w.log.queue.takeAll(reqs)
		switch {
		case len(reqs) == 0 && queueClosed:
			return
		case len(reqs) == 0:
			<-w.log.queue.wake // wait for a new request, or for the queue to be closed
		case !w.log.spaceMonitor.prepareCommit():
			reqs = w.handleDiskFull(reqs, queueClosed)
		default:
			w.log.stallDetector.beginCommit()
			reqs = w.commitBatch(reqs)
			w.log.stallDetector.endCommit()
		}
	}
}

// diskSpacePollInterval is how long the writer waits between retries while the disk is full.
const diskSpacePollInterval = 50 * time.Millisecond

// handleDiskFull decides what happens to reqs when the disk is full. A request fails with
// ErrWALFull in each of these cases:
//
//   - The WAL is closing.
//   - The request has no operations.
//   - The request is an append, and none of its messages has been written yet.
//
// handleDiskFull sleeps briefly and then returns the other requests for a retry. Most of those
// requests, such as removals of stored messages (Log.Complete), free more space than they use.
func (w *writer) handleDiskFull(reqs []*writeRequest, walClosing bool) []*writeRequest {
	reqs = slices.DeleteFunc(reqs, func(r *writeRequest) bool {
		isAppend := len(r.ops) > 0 && r.ops[0].kind == opAppend
		partlyWritten := r.opsAddedToTxn > 0
		shouldReject := walClosing || len(r.ops) == 0 || (isAppend && !partlyWritten)
		if shouldReject {
			w.log.queue.finishRequest(r, message.ErrWALFull)
		}
		return shouldReject
	})
	if len(reqs) > 0 {
		time.Sleep(diskSpacePollInterval)
	}
	return reqs
}

// commitBatch commits the operations in reqs, up to the number that fit into one transaction. A
// request is finished once all of its operations are written. commitBatch returns the requests that
// are still unfinished.
func (w *writer) commitBatch(reqs []*writeRequest) []*writeRequest {
	finishedRequestCount, err := w.commitTransaction(reqs)
	if err != nil {
		w.log.enterFailedState(err)
		finishedRequestCount = len(reqs)
		err = w.log.Err()
	}
	for _, r := range reqs[:finishedRequestCount] {
		w.log.queue.finishRequest(r, err)
	}
	return slices.Delete(reqs, 0, finishedRequestCount)
}

// commitTransaction commits one transaction and returns the number of requests that are now fully
// written.
func (w *writer) commitTransaction(reqs []*writeRequest) (finishedRequests int, err error) {
	if err := w.log.Err(); err != nil {
		return 0, err
	}
	started := time.Now()
	b := &batch{
		now:                   w.log.Now(),
		idempotencyTTL:        w.log.limits.Load().IdempotencyTTL,
		txn:                   w.log.db.NewTransaction(true),
		dirtyCompletionChunks: map[uint64]bool{},
	}
	finishedRequests = w.addRequestsToBatch(b, reqs)
	if err := w.finalizeAndCommit(b); err != nil {
		return 0, err
	}
	w.publishCommit(b)
	if b.appendCount > 0 {
		w.metrics.commitDuration.Observe(time.Since(started).Seconds())
		w.metrics.batchSize.Observe(float64(b.appendCount))
	}
	return finishedRequests, nil
}

// addRequestsToBatch adds the requests' ops to the batch until the batch is full. It returns the
// number of requests for which every op has been added.
func (w *writer) addRequestsToBatch(b *batch, reqs []*writeRequest) (addedRequestCount int) {
	for _, r := range reqs {
		for r.opsAddedToTxn < len(r.ops) {
			if added := w.tryAddOp(b, &r.ops[r.opsAddedToTxn]); !added {
				return addedRequestCount
			}
			r.advancePastAddedOp()
		}
		addedRequestCount++
	}
	return addedRequestCount
}

const (
	// badgerEntryOverheadBytes is an upper bound for the size of a Badger entry without its value.
	// It covers the key, the key's version and Badger's metadata.
	badgerEntryOverheadBytes = 64
	completionBitmapBytes    = seqsPerChunk / 8
	// reservedTxnBytes is the space that each transaction reserves for the checkpoint and for one
	// new completion bitmap. A new bitmap is needed after every 8,192 appends.
	reservedTxnBytes = 2 * (completionBitmapBytes + badgerEntryOverheadBytes)
)

// maxKeyEntryBytes returns an upper bound for the size of an idempotency key with its record.
func maxKeyEntryBytes(key []byte) int64 { return int64(len(key)) + 2*badgerEntryOverheadBytes }

// maxAddedBytesAndEntries returns an upper bound on the bytes and entries that o adds to the batch.
func (w *writer) maxAddedBytesAndEntries(b *batch, o *op) (size, count int64) {
	size, count = int64(recordHeaderSize+len(o.payload)+badgerEntryOverheadBytes), 1
	if o.badgerKey != nil {
		size += maxKeyEntryBytes(o.badgerKey)
		count++
	}
	hasStoredStates := w.contentSummary.writtenMessageStateCount.Load() > 0
	switch {
	// Marking a message complete may delete two entries: the message's block and the message's
	// stored state.
	case hasStoredStates && o.kind == opMarkDrained:
		size += badgerEntryOverheadBytes
		count++
	// An opPutOrDeleteKey with an empty payload deletes a block. It may also delete the stored
	// state of every message in that block.
	case hasStoredStates && o.kind == opPutOrDeleteKey && len(o.payload) == 0:
		size += maxBlockBytes
		count += int64(maxBlockBytes / recordHeaderSize)
	}
	chunk, _ := seqChunkAndBit(o.seq)
	if o.kind == opMarkDrained && !b.dirtyCompletionChunks[chunk] {
		size += completionBitmapBytes
	}
	return size, count
}

// tryAddOp applies o to the batch, or returns false if the batch is full. An op always fits into an
// empty batch, because MaxRecordSize limits the size of an op.
func (w *writer) tryAddOp(b *batch, o *op) bool {
	size, count := w.maxAddedBytesAndEntries(b, o)
	batchFull := b.sizeBytes+size > w.maxBytes-reservedTxnBytes ||
		b.txnEntryCount+count > w.maxEntries
	if batchFull && len(b.ops) > 0 {
		return false
	}
	b.sizeBytes += size
	b.txnEntryCount += count
	b.ops = append(b.ops, o)
	switch o.kind {
	case opAppend:
		w.applyAppend(b, o)
	case opMarkDrained:
		w.applyMarkDrained(b, o)
	case opAdvanceSequence:
		w.applyAdvanceSeq(b, o)
	case opPadMemtable: // the short TTL lets a compaction drop the padding; see fillMemtable
		b.setWithTTL(time.Second, memtablePaddingKey(o.seq), o.payload)
	case opPutOrDeleteKey:
		w.putOrDeleteKey(b, o)
	case opRetainReplica:
		w.retainReplica(b, o.id)
	}
	return true
}

// defaultIdempotencyKeyGracePeriod is how long an idempotency key stays on disk after it has
// expired. Badger uses the wall clock to decide when to delete a key. Without this margin, Badger
// would delete keys that are still valid if the wall clock jumped forward.
const defaultIdempotencyKeyGracePeriod = time.Hour

// claimIdempotencyKey tries to claim the idempotency key of the append operation o, and reports
// whether the operation's message should be written. If not, the operation already has its result:
// either an error, or the receipt of an earlier message with the same key. The earlier message may
// be in this WAL or outside it.
func (w *writer) claimIdempotencyKey(b *batch, o *op) bool {
	if o.isIdempotentReplay || o.err != nil {
		return false
	}
	rec, err := getIdempotencyRecord(b.txn, o.badgerKey)
	b.recordError(err)
	keyInUse := rec.ExpiresAt > b.now.Node
	switch {
	case keyInUse && rec.Fingerprint == o.reservation.key.Fingerprint:
		o.markIdempotentReplay(rec.ID, rec.AcceptedAt)
	case keyInUse:
		o.err = message.ErrIdempotencyMismatch
	case o.reservation.state.CompareAndSwap(reservationStatePending, reservationStateWriting):
		return true
	default: // a concurrent append with the same key has taken precedence
		o.err = message.ErrIdempotencyInProgress
	}
	return false
}

// applyAppend adds a message and its idempotency record, if any, to the batch.
func (w *writer) applyAppend(b *batch, o *op) {
	if o.badgerKey != nil && !w.claimIdempotencyKey(b, o) {
		return
	}
	o.seq = w.completions.issueNextSeq()
	o.id = w.nextID(uint64(b.now.Wall), o.priority)
	o.acceptedAt = b.now
	if chunk, bit := seqChunkAndBit(o.seq); bit == 0 {
		// This is the first sequence number in a new chunk of the completion bitmap. The chunk must
		// be committed in the same transaction as this message.
		b.dirtyCompletionChunks[chunk] = true
	}
	b.addMessage(o, w.getBuffer)
	if o.badgerKey != nil {
		rec := idempotencyRecord{
			ID:          o.id,
			Fingerprint: o.reservation.key.Fingerprint,
			AcceptedAt:  b.now,
			ExpiresAt:   b.now.Node.Add(b.idempotencyTTL),
		}
		b.setWithTTL(b.idempotencyTTL+w.log.cfg.expiredKeyRetention,
			o.badgerKey, rec.encode(o.badgerKey))
		b.keyBytes += maxKeyEntryBytes(o.badgerKey)
	}
	b.appendCount++
}

func (w *writer) getBuffer() (b []byte) {
	if n := len(w.freeBuffers); n > 0 {
		b, w.freeBuffers = w.freeBuffers[n-1], w.freeBuffers[:n-1]
	}
	return b
}

func (w *writer) applyMarkDrained(b *batch, o *op) {
	if o.block == nil {
		return // the message has already been marked complete
	}
	chunk, changed := w.completions.markDrained(o.seq)
	if !changed {
		return
	}
	b.dirtyCompletionChunks[chunk] = true
	if o.block.isDrained(w.completions) {
		w.deleteOrRetainBlock(b, o.block)
	}
	if !w.log.cfg.RetainCompleted {
		w.deleteState(b, o.id)
	}
}

// deleteOrRetainBlock deletes a block whose messages have all been drained to the store. If
// Config.RetainCompleted is set, the block stays on disk instead. The WAL follower is told to do
// the same with its replica.
func (w *writer) deleteOrRetainBlock(b *batch, blk *block) {
	w.log.clientRefs.remove(blk)
	if w.log.cfg.RetainCompleted {
		b.encodedWritesForFollowers = AppendBlockRetention(b.encodedWritesForFollowers, blk.lastID)
		w.log.retained.add(blk.lastID)
		w.contentSummary.retainedBytes.Add(int64(blk.storedBytes))
		return
	}

	b.encodedWritesForFollowers = AppendBlockDeletion(b.encodedWritesForFollowers, blk.lastID)
	b.delete(blockKey(blk.lastID))
	w.contentSummary.blockBytes.Add(-int64(blk.storedBytes))
}

// deleteState deletes a message's state, if it has one.
func (w *writer) deleteState(b *batch, id message.ID) {
	if w.contentSummary.writtenMessageStateCount.Load() == 0 {
		return
	}
	if k := messageStateKey(id); b.hasBadgerKey(k) {
		b.delete(k)
		w.contentSummary.writtenMessageStateCount.Add(-1)
	}
}

// applyAdvanceSeq raises the WAL's last sequence number to o.seq and its last ID to o.id; see
// AdvanceSequenceTo.
func (w *writer) applyAdvanceSeq(b *batch, o *op) {
	if o.id.Compare(w.lastID) > 0 {
		w.lastID = o.id
	}
	firstSeq := w.completions.lastSeq + 1
	if o.seq < firstSeq {
		return
	}
	w.completions.skipToSeq(o.seq)
	// The skipped sequence numbers may span many chunks. Write bitmaps only for the first and the
	// last of those chunks. A chunk without a bitmap counts as having no messages left to drain,
	// which is true of all the chunks in between.
	for _, seq := range []uint64{firstSeq, o.seq} {
		chunk, _ := seqChunkAndBit(seq)
		b.dirtyCompletionChunks[chunk] = true
	}
}

// nextID returns a new ID that is greater than all previous IDs, even if the wall clock goes back.
// now is in Unix milliseconds.
func (w *writer) nextID(now uint64, priority message.Priority) message.ID {
	const maxCounter = 4095 // the counter has 12 bits
	ms, counter := now, uint16(0)
	if ms <= w.lastID.UnixMilli() {
		ms, counter = w.lastID.UnixMilli(), w.lastID.Counter()+1
	}
	if counter > maxCounter {
		// The counter has overflowed. Use the next millisecond in the ID, although the clock has
		// not reached that millisecond yet.
		ms, counter = ms+1, 0
	}
	w.lastID = message.NewID(ms, counter, w.log.cfg.Node, priority, rand.Uint64())
	return w.lastID
}

// finalizeAndCommit adds the blocks, completion bitmaps and checkpoint to the transaction, passes
// the changes to Config.Replicate, and then commits and syncs.
func (w *writer) finalizeAndCommit(b *batch) error {
	for _, blk := range b.blocks {
		key := blockKey(blk.lastID)
		blk.encodedValue = encodeBlock(w.getBuffer(), key, blk.records)
		blk.storedBytes = len(blk.encodedValue)
		w.contentSummary.blockBytes.Add(int64(blk.storedBytes))
		b.set(key, blk.encodedValue)
		if w.log.cfg.Replicate != nil {
			b.encodedWritesForFollowers = appendReplicatedWrite(
				b.encodedWritesForFollowers, key, blk.encodedValue)
		}
	}

	for chunk := range b.dirtyCompletionChunks {
		key := completionChunkKey(chunk)
		if chunkBitmap := w.completions.getOrPruneBitmap(chunk); chunkBitmap != nil {
			b.set(key, encodeValue(key, chunkBitmap[:]))
		} else {
			b.delete(key)
		}
	}

	w.writeCheckpoint(b)
	b.recordError(w.log.db.CorruptionErr()) // the batch may have missed an idempotency key
	if b.err != nil {
		b.txn.Discard()
		return b.err
	}

	if w.log.cfg.Replicate != nil && len(b.encodedWritesForFollowers) > 0 {
		position := message.SeqPosition{Seq: b.checkpoint.Seq, ID: b.checkpoint.ID}
		pauseBeforeNextCommit := w.log.cfg.Replicate(b.encodedWritesForFollowers, position)
		w.nextCommitAt = time.Now().Add(pauseBeforeNextCommit)
	}

	if err := w.log.cfg.commit(b.txn); err != nil {
		return err
	}
	if w.log.cfg.noSync {
		return nil
	}
	return w.log.db.Sync()
}

// writeCheckpoint adds a write of the new checkpoint to the batch b. If the time index has gained
// an entry for this batch, writeCheckpoint adds a write of the time index too.
func (w *writer) writeCheckpoint(b *batch) {
	b.checkpoint = checkpoint{
		Seq:            w.completions.lastSeq,
		CompletedCount: w.completions.completedMessageCount,
		ID:             w.lastID,
		Time:           b.now,
		StorePosition:  w.contentSummary.storeChangeCounter.Load(),
	}
	b.set(checkpointKey, encodeValue(checkpointKey, b.checkpoint))
	if b.appendCount == 0 {
		return
	}
	firstSeq := b.checkpoint.Seq - uint64(b.appendCount) + 1
	if added := w.contentSummary.addTimeIndexEntry(seqTimestamp{firstSeq, b.now.Wall}); added {
		b.set(timeIndexKey, encodeValue(timeIndexKey, w.contentSummary.timeIndex))
	}
}

// publishCommit passes a committed batch to the checkpoint cache, the prefetch buffer and the disk
// space monitor, and recycles the batch's buffers.
func (w *writer) publishCommit(b *batch) {
	w.contentSummary.setCheckpoint(b.checkpoint)
	w.log.prefetch.onCommit(b)
	for _, blk := range b.blocks {
		w.log.clientRefs.add(blk.block)
		w.freeBuffers = append(w.freeBuffers, blk.records[:0], blk.encodedValue[:0])
	}
	w.log.spaceMonitor.recordWrite(b.sizeBytes, b.keyBytes)
	w.log.triggerMaintenance()
}

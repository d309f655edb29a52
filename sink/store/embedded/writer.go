package embedded

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/dgraph-io/badger/v4"
	"github.com/klauspost/compress/s2"

	"forebay/sink"
	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// transaction wraps a Badger transaction. If a method has no error result, it saves any error in
// the field err instead. The commit method returns the first saved error.
type transaction struct {
	txn                 *badger.Txn
	keyCount, byteCount int // the estimated size of the transaction so far
	heldBytes           int // the size of the changed records, which wait for the hooks
	err                 error
	scratch             []byte // temporary space for encoding one value
}

// setKey writes a key and a copy of data. For an index key, data is nil, because only the key's
// presence matters.
func (t *transaction) setKey(key, data []byte) { t.setWithTTL(0, key, data) }

// setBlock compresses the entries of a block and writes them under key.
func (t *transaction) setBlock(key, entries []byte) {
	t.scratch = slices.Grow(t.scratch[:0], s2.MaxEncodedLen(len(entries)))
	t.setKey(key, s2.Encode(t.scratch[:cap(t.scratch)], entries))
}

// setWithTTL writes a key that expires after ttl. A ttl of 0 means no expiry.
func (t *transaction) setWithTTL(ttl time.Duration, key, data []byte) {
	e := badger.NewEntry(key, addChecksum(key, data))
	if ttl > 0 {
		e = e.WithTTL(ttl)
	}
	t.countEntrySize(len(key) + len(e.Value))
	t.err = cmp.Or(t.err, t.txn.SetEntry(e))
}

func (t *transaction) delete(keys ...[]byte) {
	for _, key := range keys {
		t.countEntrySize(len(key))
		t.err = cmp.Or(t.err, t.txn.Delete(key))
	}
}

func (t *transaction) countEntrySize(size int) {
	t.keyCount++
	t.byteCount += size + keyOverheadBytes
}

// encodedRecord is a message together with its encoding in a block.
type encodedRecord struct {
	*record
	data []byte
}

func (t *transaction) writeBlock(messages []encodedRecord) {
	ids := newIDRange(messages[0].ID, messages[len(messages)-1].ID)
	indexDataByAccount := map[string][]byte{}
	data := make([]byte, 0, maxBlockBytes+maxMessagesPerBlock*blockItemHeaderLen)
	for _, m := range messages {
		data = appendBlockEntry(data, m.ID, m.data)
		indexDataByAccount[m.Account] = appendSummaryEntry(indexDataByAccount[m.Account], &m.Record)
	}
	t.setBlock(append([]byte{keyPrefixMessage}, ids[:]...), data)
	t.writeAccountIndex(ids, indexDataByAccount)
}

func (t *transaction) writeAccountIndex(ids idRange, itemsByAccount map[string][]byte) {
	for account, encodedItems := range itemsByAccount {
		key := append(accountIndexKeyPrefix(prefixAccountIndex, account), ids[:]...)
		t.setBlock(key, encodedItems)
	}
}

// writer applies changes to the database, and splits them across several transactions if necessary.
// A writer holds the write lock from the call to beginWrite until the call to close.
type writer struct {
	store *database
	db    *badgerfile.DB
	// A view of the store from the time when beginWrite was called.
	snapshot            *snapshot
	insertedRecordsByID map[message.ID]*record // the messages from Insert that snapshot lacks
	// Usage changes and hook calls collected in this transaction.
	sideEffects sink.SideEffects

	transaction
	unwrittenRecords []encodedRecord // inserted messages that are not in a block yet
	// pendingCommit is set if an update's context ended while its commit was still running. The
	// channel receives the result of that commit.
	pendingCommit chan error
}

const (
	// usableTxnLimitFraction is the fraction of Badger's transaction limits that the writer uses.
	// The fraction is below 1 because Badger estimates a transaction's size slightly higher than
	// this package does.
	usableTxnLimitFraction = 0.8
	keyOverheadBytes       = 32
	// txnKeysPerMessage and txnOverheadPerMessage are the capacity to reserve in a
	// transaction for each message, beyond what the message's content needs. This capacity covers
	// the message's status callbacks and all index keys, including one for each recipient.
	txnKeysPerMessage, txnOverheadPerMessage = 128, 64 << 10
	// maxDeliveryRecordBytes is the maximum size of the record that is stored for the delivery of
	// an event to one endpoint. The size includes the record's Badger keys.
	maxDeliveryRecordBytes = 736
)

// update runs work under the write lock and commits its changes.
func (d *database) update(ctx context.Context, op string, work func(*writer) error) error {
	defer d.metrics.Observe(op, time.Now(), d.Settings().SlowQueryThreshold)
	w, err := d.beginWrite(ctx)
	if err != nil {
		return err
	}
	defer w.close()
	// Check ctx even if the work function returns nil. A scan inside that function stops early once
	// ctx is done, so the function may have done only part of its job.
	err = d.unlessCorrupt(w.db, cmp.Or(work(w), context.Cause(ctx)))
	if err == nil {
		err = w.commit(ctx)
	}
	if err != nil {
		return fmt.Errorf("%s: %w", op, err)
	}
	return nil
}

func (d *database) beginWrite(ctx context.Context) (*writer, error) {
	db, err := d.acquireDB(ctx)
	if err != nil {
		return nil, err
	}
	select {
	case d.writeLock <- struct{}{}:
	case <-ctx.Done():
		db.Release()
		return nil, context.Cause(ctx)
	}
	return &writer{
		store:               d,
		db:                  db,
		snapshot:            &snapshot{txn: db.NewTransaction(false)},
		insertedRecordsByID: map[message.ID]*record{},
		sideEffects:         sink.SideEffects{Hooks: &d.cfg.Hooks, Format: d.cfg.Format},
		transaction:         transaction{txn: db.NewTransaction(true)},
	}, nil
}

// close discards uncommitted changes and releases the write lock. If a commit is still in flight,
// the lock is released when that commit finishes.
func (w *writer) close() {
	w.txn.Discard()
	w.snapshot.close()
	if w.pendingCommit == nil {
		w.releaseLock()
	} else {
		go w.releaseLock() // Store.Close waits for this goroutine
	}
}

func (w *writer) releaseLock() {
	if w.pendingCommit != nil {
		_ = w.afterCommit(<-w.pendingCommit)
	}
	<-w.store.writeLock
	w.db.Release()
}

// ensureTxnCapacity makes sure that the transaction can hold one more message of the given size,
// plus the message's index keys and status callbacks. If the transaction is too full or holds too
// much memory, it is committed and a new transaction is started.
func (w *writer) ensureTxnCapacity(ctx context.Context, size int) error {
	keysFit := float64(w.keyCount+txnKeysPerMessage) <
		usableTxnLimitFraction*float64(w.db.MaxBatchCount())
	bytesFit := float64(w.byteCount+size+txnOverheadPerMessage) <
		usableTxnLimitFraction*float64(w.db.MaxBatchSize())
	if w.keyCount == 0 || (keysFit && bytesFit && w.heldBytes < sink.MaxBatchBytes) {
		return nil
	}
	if err := w.commit(ctx); err != nil {
		return err
	}
	w.transaction = transaction{txn: w.db.NewTransaction(true)}
	return nil
}

// readEnvelope is like snapshot.readEnvelope, but reflects the changes that this writer has made so
// far. A message that the writer has inserted keeps its content.
func (w *writer) readEnvelope(id message.ID) (record, error) {
	if r := w.insertedRecordsByID[id]; r != nil {
		return withCurrentState(w.txn, *r)
	}
	item, err := w.snapshot.findBlockEntry(id)
	if err != nil {
		return record{}, err
	}
	return decodeBlockEntry(w.txn, item)
}

// replaceIndexEntries replaces the index entries in oldEntries with those in newEntries. An entry
// that is in both slices is neither deleted nor rewritten.
func (w *writer) replaceIndexEntries(oldEntries, newEntries []indexEntry) {
	contains := func(keys []indexEntry, k indexEntry) bool {
		return slices.ContainsFunc(keys, func(other indexEntry) bool {
			return bytes.Equal(other.key, k.key)
		})
	}
	for _, k := range oldEntries {
		if !contains(newEntries, k) {
			w.delete(k.key)
		}
	}
	for _, k := range newEntries {
		if !contains(oldEntries, k) {
			w.setKey(k.key, k.value)
			w.store.deferred.observeKey(k.key)
			w.store.expiry.observeKey(k.key)
		}
	}
}

// writeBlocks groups w.unwrittenRecords into blocks and writes the blocks. For each block, it also
// writes one index block per account.
func (w *writer) writeBlocks() {
	slices.SortFunc(w.unwrittenRecords, func(a, b encodedRecord) int { return a.ID.Compare(b.ID) })
	for rest := w.unwrittenRecords; len(rest) > 0; {
		n := countMessagesThatFitInBlock(rest)
		w.writeBlock(rest[:n])
		rest = rest[n:]
	}
	w.unwrittenRecords = w.unwrittenRecords[:0]
}

// countMessagesThatFitInBlock returns how many messages, counted from the start of the slice, fit
// into one block. The result is at least 1.
func countMessagesThatFitInBlock(messages []encodedRecord) int {
	bucket, size := timeBucketOf(messages[0].ID), 0
	for n, m := range messages {
		size += len(m.data)
		if n > 0 &&
			(n == maxMessagesPerBlock || size > maxBlockBytes || timeBucketOf(m.ID) != bucket) {
			return n
		}
	}
	return len(messages)
}

// commit makes the transaction durable. If ctx is canceled before the commit finishes, the commit
// continues in the background. The caller must then close the writer without using it further.
func (w *writer) commit(ctx context.Context) error {
	if w.keyCount == 0 {
		return w.err
	}

	w.store.committedBytes.Add(int64(w.byteCount))
	w.writeBlocks()
	w.writeUsage()
	w.store.checkpoint.Position++
	w.setKey(checkpointKey, w.store.checkpoint.encode())

	switch {
	case w.err != nil:
		return w.err
	case w.store.fatalErrorCtx.Err() != nil:
		return w.store.unavailableError()
	case !w.db.TryPrepareCommit():
		w.store.insertRejectionReason.Store(w.store.diskFullReason())
		return w.store.unavailableError()
	}

	done := make(chan error, 1)
	w.txn.CommitWith(func(err error) {
		if err == nil {
			err = w.db.Sync()
		}
		done <- err
	})
	select {
	case err := <-done:
		return w.afterCommit(err)
	case <-ctx.Done():
		w.pendingCommit, w.err = done, context.Cause(ctx)
		return w.err
	}
}

// afterCommit handles the result of a commit. If err is nil, it calls the hooks for the
// transaction. Otherwise the state of the disk is unknown, so afterCommit marks the store as
// failed, which stops all further writes.
func (w *writer) afterCommit(err error) error {
	if err != nil {
		w.store.cancelFatalErrorCtx(err)
	}
	if w.store.fatalErrorCtx.Err() != nil {
		return w.store.unavailableError()
	}
	if w.store.cfg.OnCommit != nil {
		w.store.cfg.OnCommit(w.store.checkpoint.Position)
	}
	var finishHandoff func([]*sink.Delivery)
	if h := w.sideEffects.Hooks.Listener; h != nil && len(w.sideEffects.Deliveries) > 0 {
		// BeginDeliveryHandoff must normally be called before the new deliveries become visible.
		// Calling it after the commit is safe here, because the write lock is still held. No other
		// writer can have changed the deliveries since the commit.
		finishHandoff = h.BeginDeliveryHandoff()
	}
	w.sideEffects.CallHooks(finishHandoff)
	w.sideEffects = sink.SideEffects{Hooks: w.sideEffects.Hooks, Format: w.sideEffects.Format}
	return nil
}

// writeUsage writes the usage counts that have changed. A corrupt count restarts from zero.
func (w *writer) writeUsage() {
	var ttl time.Duration
	if retention := w.store.Settings().Retention; retention > 0 {
		ttl = retention + sink.UsageRetention
	}
	for u, n := range w.sideEffects.UsageDeltas {
		if n == 0 {
			continue
		}
		key := usageKey(u)
		data, err := getVerifiedValue(w.txn, key)
		if err == nil {
			n += int64(binary.BigEndian.Uint64(data))
		} else if err = w.store.treatCorruptAsNotFound(err); !errors.Is(err, sink.ErrNotFound) {
			w.err = err
		}
		if n > 0 {
			w.setWithTTL(ttl, key, binary.BigEndian.AppendUint64(nil, uint64(n)))
		} else {
			w.delete(key)
		}
	}
}

// messageIDForIdempotencyKey returns the ID of the message that holds an idempotency key, or zero
// if the key is unused. A key whose entry is corrupt counts as unused, even though a message may
// then be sent twice. Returning an error would be worse: the message's whole batch could never be
// stored.
func (w *writer) messageIDForIdempotencyKey(key []byte) (keyOwner message.ID, err error) {
	data, err := getVerifiedValue(w.txn, key)
	if err = w.store.treatCorruptAsNotFound(err); err == sink.ErrNotFound {
		return keyOwner, nil
	}
	copy(keyOwner[:], data)
	return keyOwner, err
}

// encodeMessage encodes a new message. If the message has to be sent, encodeMessage first sets the
// message's due time and expiry time.
func (w *writer) encodeMessage(r *record) encodedRecord {
	r.dueAt, r.expiresAt, r.isGrouped = 0, message.MaxNodeInstant, true
	if r.needsDelivery() {
		now := w.store.cfg.Now().Node
		if d := r.RemainingDelay(); d > 0 {
			r.dueAt = now.Add(d)
		}
		if ttl, ok := r.RemainingTTL(); ok {
			r.expiresAt = now.Add(ttl)
		}
	}
	w.scratch = appendRecord(w.scratch[:0], r)
	return encodedRecord{r, bytes.Clone(w.scratch)}
}

// addMessage writes a new message and all of its keys. The caller must have called
// ensureTxnCapacity.
func (w *writer) addMessage(m encodedRecord) {
	w.unwrittenRecords = append(w.unwrittenRecords, m)
	cp := &w.store.checkpoint
	cp.Seq = max(cp.Seq, m.Seq)
	if m.ID.Compare(cp.ID) > 0 {
		cp.ID = m.ID
	}
	// The size that the message takes up in its block.
	w.countEntrySize(len(m.data) + blockItemHeaderLen)
	// The message's item in the block of the account index.
	w.countEntrySize(2*blockItemHeaderLen + len(m.Account))
	w.replaceIndexEntries(nil, indexEntries(m.record))
	if m.needsDelivery() {
		w.sideEffects.AddDelivery(&m.Record, localQueue)
	}
}

// maxMessageStateSize is a size limit for a message's encoded state. A larger state is trimmed to
// its last 20 attempts.
const maxMessageStateSize = 16 << 10

// setState changes the state of a message and the time at which its next attempt is due. If dueAt
// is 0, the attempt is due immediately. setState writes the state and the changed index keys, and
// calls applySideEffects.
func (w *writer) setState(
	ctx context.Context, r *record, state message.State, dueAt message.NodeInstant,
) error {
	if err := w.ensureTxnCapacity(ctx, maxMessageStateSize); err != nil {
		return err
	}
	return w.setStateInCurrentTxn(ctx, r, state, dueAt)
}

func (w *writer) setStateInCurrentTxn(
	ctx context.Context, r *record, state message.State, dueAt message.NodeInstant,
) error {
	oldKeys, oldState := indexEntries(r), r.State
	r.State = state
	r.dueAt, r.isGrouped = dueAt, true
	r.Destination = cmp.Or(r.newDestination, r.Destination)
	data := appendMutableState(make([]byte, 0, 128), r)
	if len(data) > maxMessageStateSize {
		r.Attempts = r.Attempts[max(len(r.Attempts)-20, 0):]
		data = appendMutableState(nil, r)
	}
	w.setKey(messageStateKey(r.ID), data)
	w.replaceIndexEntries(oldKeys, indexEntries(r))
	w.heldBytes += sink.EnvelopeSize(&r.Record)
	changed := *r // the caller may change r again before the commit
	return w.applySideEffects(ctx, &changed, &oldState)
}

// requeueSentMessage puts a sent message back into the delivery queue, because its provider has
// reported a temporary failure. It returns the arguments for setState. If the suppression list
// blocks the message by now, it is suppressed instead.
func (w *writer) requeueSentMessage(
	r *record, state message.State,
) (_ message.State, dueAt message.NodeInstant, _ error) {
	requeued, now := r.Record, w.store.cfg.Now().Node
	requeued.State = state
	if err := w.markIfSuppressed(&requeued); err != nil || !requeued.Status.IsPending() {
		return requeued.State, 0, err
	}
	requeued = w.store.cfg.Hooks.PrepareRedelivery(requeued)

	// If the report came before the attempt was recorded, the message has never left the queue.
	// These fields must then stay, because setState finds the message's old keys by them.
	if !r.needsDelivery() {
		r.Destination = requeued.Destination
		if ttl, hasTTL := requeued.RemainingTTL(); hasTTL {
			r.expiresAt = now.Add(ttl)
		}
	}

	w.sideEffects.AddDelivery(&requeued, localQueue)
	return requeued.State, now.Add(requeued.RemainingDelay()), nil
}

// applySideEffects handles the consequences of r's change from oldState to its current state. It
// writes any resulting status callbacks and event deliveries, and adds the recipient to the
// account's suppression list if the new status requires that. It also records which hooks to call
// after the commit. The caller must not modify r afterward.
func (w *writer) applySideEffects(ctx context.Context, r *record, oldState *message.State) error {
	// Count the keys of two usage counters toward the size of the transaction.
	w.countEntrySize(2 * len(r.Account))
	derivedRecords := w.sideEffects.CollectFromChange(&r.Record, oldState, r.ID.Node())
	w.err = cmp.Or(w.err, w.sideEffects.Err)
	for _, derivedRecord := range derivedRecords {
		w.addMessage(w.encodeMessage(&record{Record: derivedRecord}))
	}
	suppressions, fallbackChanges := w.sideEffects.Suppressions, w.sideEffects.FallbackChanges
	w.sideEffects.Suppressions, w.sideEffects.FallbackChanges = nil, nil
	for _, change := range fallbackChanges {
		if err := w.applyFallbackChange(ctx, change); err != nil {
			return err
		}
	}
	if err := w.sideEffects.AddWaitsForFirstMessages(w.readEnvelopes); err != nil {
		return err
	}
	return w.applySuppressions(ctx, suppressions, math.MaxInt)
}

// readEnvelopes is like readEnvelope, but leaves out the messages that it does not find.
func (w *writer) readEnvelopes(ids []message.ID) (found []message.Record, _ error) {
	for _, id := range ids {
		r, err := w.readEnvelope(id)
		if err = w.store.treatCorruptAsNotFound(err); err == nil {
			found = append(found, r.Record)
		} else if !errors.Is(err, sink.ErrNotFound) {
			return nil, err
		}
	}
	return found, nil
}

// applyFallbackChange cancels or advances a fallback. That causes no callback, so it fits into the
// capacity that was reserved for the change of its first message.
func (w *writer) applyFallbackChange(ctx context.Context, change sink.FallbackChange) error {
	f, err := w.readEnvelope(change.First.ID.FallbackID())
	if err = w.store.treatCorruptAsNotFound(err); errors.Is(err, sink.ErrNotFound) {
		return nil
	}
	state, hasChanged := change.NextState(f.State)
	if err != nil || !hasChanged {
		return err
	}
	if state.Status == message.Scheduled {
		w.sideEffects.OwnersToWake = []uint16{w.store.cfg.Node}
	}
	dueAt := w.store.cfg.Now().Node.Add(max(time.Until(state.ScheduledAt), time.Millisecond))
	return w.setStateInCurrentTxn(ctx, &f, state, dueAt)
}

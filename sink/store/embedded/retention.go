package embedded

import (
	"cmp"
	"context"
	"errors"
	"math"
	"slices"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// retentionBatchSize is roughly how many messages the retention cleanup deletes or rewrites before
// it releases the write lock. The number is small because inserts wait while the lock is held.
const retentionBatchSize = 500

// monotonicNow returns the time at which the store was opened, plus the time elapsed since then on
// the monotonic clock. A jump of the wall clock therefore cannot make messages expire.
func (s *Store) monotonicNow() time.Time { return s.openedAt.Add(time.Since(s.openedAt)) }

// deleteExpiredMessages deletes the messages that are past the retention period. Their space is
// freed later; see reclaimDiskSpace.
func (s *Store) deleteExpiredMessages(ctx context.Context) error {
	return s.deleteMessagesExpiredAt(ctx, s.monotonicNow())
}

func (s *Store) deleteMessagesExpiredAt(ctx context.Context, now time.Time) error {
	retention := s.Settings().Retention
	if retention == 0 {
		return nil
	}
	cutoffBucket := timeBucketOf(message.MinIDAt(now.Add(-retention)))

	// Each batch of deletions starts where the previous batch ended, to avoid scanning the Badger
	// tombstones that earlier batches left.
	var resumeFromID message.ID
	for more := true; more; {
		more = false
		err := s.update(ctx, "apply_retention", func(w *writer) error {
			deletedCount := 0
			for b := range scanBlocks(ctx, w.snapshot.txn, resumeFromID) {
				resumeFromID = b.lastID()
				more = deletedCount >= retentionBatchSize
				if more || timeBucketOf(resumeFromID) >= cutoffBucket {
					break
				}

				err := b.err
				if err == nil {
					err = s.deleteFromBlock(ctx, w, b, sink.SendAtCutoff(now, retention))
				}
				if isCorrupt(err) {
					s.logger.Error("Expired messages are unreadable and were not deleted. An "+
						"operator must investigate.", "err", err)
					continue
				}
				if err != nil {
					return err
				}

				deletedCount += len(b.items)
				cp := &w.store.checkpoint
				cp.RetentionCutoff = max(cp.RetentionCutoff, int64(cutoffBucket)<<timeBucketBits)
			}
			return nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// deleteFromBlock deletes the messages of an expired block, with all their Badger keys. The block
// is rewritten if some have to stay: a message that still has to be sent, an event and all of its
// deliveries while one is pending, and a message that was scheduled for after sendAtCutoff.
// Nothing is deleted if the block contains an unreadable message.
func (s *Store) deleteFromBlock(
	ctx context.Context, w *writer, b parsedBlock, sendAtCutoff time.Time,
) error {
	keys := [][]byte{append([]byte{keyPrefixMessage}, b.idRange[:]...)}
	var kept []encodedRecord
	var keptBytes int
	isEventPending := map[message.ID]bool{}
	for _, item := range b.items {
		inserted, err := decodeEnvelope(item.id, item.recordData)
		if err != nil {
			return err
		}
		r, err := withCurrentState(w.snapshot.txn, inserted)
		if err != nil {
			return err
		}

		event := r.EventID
		if r.IsEvent() {
			event = r.ID
		}
		if _, isKnown := isEventPending[event]; !isKnown && !event.IsZero() {
			isEventPending[event] = s.hasPendingDeliveries(ctx, w.snapshot, event)
		}

		if r.needsDelivery() || isEventPending[event] ||
			(r.DueAt().After(sendAtCutoff) && r.Status != message.Canceled) {
			kept = append(kept, encodedRecord{&inserted, item.recordData})
			keptBytes += len(item.recordData)
			// The key contains the block's range of IDs, which may shrink.
			keys = append(keys,
				append(accountIndexKeyPrefix(prefixAccountIndex, r.Account), b.idRange[:]...))
			continue
		}

		messageKeys, err := s.badgerKeysOfMessage(w, b.idRange, &r)
		if err != nil {
			return err
		}
		keys = append(keys, messageKeys...)
	}

	if len(kept) == len(b.items) {
		return nil
	}

	if err := w.ensureTxnCapacity(ctx, keptBytes); err != nil {
		return err
	}
	w.delete(keys...)
	if len(kept) > 0 {
		w.writeBlock(kept)
	}

	w.store.checkpoint.DeletedBytes += b.storedBytes
	for _, key := range keys {
		// Both the deleted entry and its tombstone take up space.
		w.store.checkpoint.DeletedBytes += 2 * int64(len(key)+keyOverheadBytes)
	}
	return nil
}

// hasPendingDeliveries reports whether an event still has to be sent to at least one of its
// endpoints.
func (s *Store) hasPendingDeliveries(ctx context.Context, snap *snapshot, event message.ID) bool {
	q := message.Query{Event: event}
	first, endID := q.IDRange()
	for item := range s.scanNewestFirst(ctx, snap, []byte{keyPrefixMessage}, first, endID) {
		r, err := snap.readEnvelope(item.id)
		if err == nil && r.needsDelivery() {
			return true
		}
	}
	return false
}

// badgerKeysOfMessage returns all Badger keys that belong to a message, except the key of the block
// that contains the message.
func (s *Store) badgerKeysOfMessage(w *writer, ids idRange, r *record) ([][]byte, error) {
	keys := [][]byte{
		append(accountIndexKeyPrefix(prefixAccountIndex, r.Account), ids[:]...),
		messageStateKey(r.ID),
	}
	for _, k := range indexEntries(r) {
		keys = append(keys, k.key)
	}
	if r.IdempotencyKey == "" {
		return keys, nil
	}
	key := idempotencyIndexKey(r.Account, r.IdempotencyKey)
	keyOwner, err := w.messageIDForIdempotencyKey(key)
	// A zero keyOwner means that the idempotency key's entry is corrupt or missing.
	if keyOwner == r.ID || keyOwner.IsZero() {
		keys = append(keys, key)
	}
	return keys, err
}

// EraseMessages implements sink.Store.
func (s *Store) EraseMessages(ctx context.Context, ids []message.ID) error {
	return s.rewriteMessages(ctx, "erase", ids, func(r *record) { r.Record = r.Tombstone() })
}

// eraseExpiredContent erases message content whose retention period has ended. The message's
// metadata, such as its status, is kept. An account's plan can set a shorter retention period for
// content than for metadata.
func (s *Store) eraseExpiredContent(ctx context.Context) error {
	var ids []message.ID
	err := s.withSnapshot(ctx, "find_expired_texts", func(snap *snapshot) error {
		now := message.NodeInstant(s.monotonicNow().UnixMilli())
		ids = listDueMessageIDs(ctx, snap.txn, keyPrefixContentExpiry, now, math.MaxInt)
		ids = slices.DeleteFunc(ids, func(id message.ID) bool {
			r, err := snap.readEnvelope(id)
			return err == nil && r.IsEvent() && s.hasPendingDeliveries(ctx, snap, id)
		})
		return nil
	})
	if err != nil {
		return err
	}
	return s.rewriteMessages(ctx, "expire_texts", ids, func(r *record) {
		if !r.needsDelivery() { // a delivery report may have requeued the message since the scan
			r.Message = r.WithoutContent()
			r.State = r.WithoutAttemptResponses().WithoutRecipientAddresses()
			r.ContentExpiresAt = time.Time{}
		}
	})
}

// rewriteMessages applies the edit function to the given messages, and rewrites the blocks that
// contain them. Messages without a final status are skipped. The old content stays on disk until
// Badger compacts the tables. Corrupt messages are left unchanged, and the last corruption error is
// returned.
func (s *Store) rewriteMessages(
	ctx context.Context, op string, ids []message.ID, edit func(*record),
) (corruptErr error) {
	remainingIDs := map[message.ID]bool{}
	for _, id := range ids {
		remainingIDs[id] = true
	}
	for chunk := range slices.Chunk(ids, retentionBatchSize) {
		err := s.update(ctx, op, func(w *writer) error {
			for _, id := range chunk {
				if !remainingIDs[id] {
					continue
				}
				if err := s.rewriteBlock(ctx, w, id, remainingIDs, edit); isCorrupt(err) {
					corruptErr = err
				} else if err != nil {
					return err
				}
			}
			return nil
		})
		if err != nil {
			return err
		}
	}
	return corruptErr
}

// rewriteBlock rewrites the block that contains the message with the given ID. uneditedIDs is the
// set of messages that still have to be edited. If a message in the block is in that set,
// rewriteBlock calls edit on the message and removes it from the set.
func (s *Store) rewriteBlock(
	ctx context.Context, w *writer, id message.ID, uneditedIDs map[message.ID]bool,
	edit func(*record),
) error {
	snap := &snapshot{txn: w.snapshot.txn}
	_, err := snap.findBlockEntry(id)
	snap.blockIter.Close()
	if errors.Is(err, sink.ErrNotFound) {
		return nil
	}

	messages := make([]encodedRecord, len(snap.recentBlocks[0]))
	// Decode all of the block's messages before writing anything, so that a corrupt block is left
	// unchanged.
	for n, item := range snap.recentBlocks[0] {
		r, readErr := decodeEnvelope(item.id, item.recordData)
		messages[n] = encodedRecord{&r, item.recordData}
		err = cmp.Or(err, readErr)
	}
	if err == nil { // err is nil only if every message in the block was decoded
		err = w.ensureTxnCapacity(ctx, MaxRecordBytes)
	}
	if err != nil {
		return err
	}

	for n, m := range messages {
		if !uneditedIDs[m.ID] {
			continue
		}
		delete(uneditedIDs, m.ID)

		// The record is encoded again, so an envelope does not suffice.
		r, readErr := snap.loadContent(w.txn, m.ID, new(readBudget(MaxRecordBytes)))
		blockIDs := newIDRange(messages[0].ID, messages[len(messages)-1].ID)
		keys, keysErr := s.badgerKeysOfMessage(w, blockIDs, &r)
		if readErr = cmp.Or(readErr, keysErr); readErr != nil {
			err = readErr
			continue
		}

		edit(&r)
		// If the edited record still has an idempotency key, do not delete the Badger entry that
		// maps the idempotency key to this message.
		if r.IdempotencyKey != "" {
			isIdempotencyEntry := func(key []byte) bool { return key[0] == keyPrefixIdempotencyKey }
			keys = slices.DeleteFunc(keys, isIdempotencyEntry)
		}
		w.delete(keys...)
		w.replaceIndexEntries(nil, indexEntries(&r))
		messages[n] = encodedRecord{&r, appendRecord(nil, &r)}
		w.store.checkpoint.DeletedBytes += int64(max(len(m.data)-len(messages[n].data), 0))
	}

	w.writeBlock(messages)
	return err
}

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

// retentionBatchSize is about how many messages are deleted or changed in one turn. Inserts wait for
// that.
const retentionBatchSize = 500

// monotonicNow does not follow the wall clock: if that jumps, messages must not become old.
func (s *Store) monotonicNow() time.Time { return s.openedAt.Add(time.Since(s.openedAt)) }

// deleteExpiredMessages deletes all messages that are too old. Badger frees their space when it compacts.
func (s *Store) deleteExpiredMessages(ctx context.Context) error {
	retention := s.Settings().Retention
	if retention == 0 {
		return nil
	}
	end := timeBucketOf(message.MinIDAt(s.monotonicNow().Add(-retention)))
	var from message.ID // each turn begins behind the one before, and does not pass its tombstones
	for more := true; more; {
		more = false
		err := s.update(ctx, "apply_retention", func(w *writer) error {
			deleted := 0
			for b := range scanBlocks(ctx, w.snapshot.txn, from) {
				from = b.last()
				more = deleted >= retentionBatchSize
				if more || timeBucketOf(from) >= end {
					break
				}
				err := b.err
				if err == nil {
					err = s.deleteBlock(ctx, w, b)
				}
				if isCorrupt(err) {
					s.logger.Error("Old messages can't be read, and are not deleted. "+
						"An operator must look at them.", "err", err)
					continue
				}
				if err != nil {
					return err
				}
				deleted += len(b.items)
				w.store.checkpoint.RetentionCutoff = max(w.store.checkpoint.RetentionCutoff, int64(end)<<timeBucketBits)
			}
			return nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// deleteBlock deletes a block with all keys of its messages, unless one of them can't be read, or
// still has to be sent: itself, or its text.
func (s *Store) deleteBlock(ctx context.Context, w *writer, b block) error {
	keys := [][]byte{append([]byte{prefixMessage}, b.idRange[:]...)}
	for _, item := range b.items {
		r, err := decodeItem(w.snapshot.txn, item)
		if err != nil || r.hasDelivery() || s.hasPendingDeliveries(ctx, w.snapshot, &r) {
			return err
		}
		messageKeys, err := s.messageKeys(w, b.idRange, &r)
		if err != nil {
			return err
		}
		keys = append(keys, messageKeys...)
	}
	if err := w.ensureCapacity(ctx, 0); err != nil {
		return err
	}
	w.delete(keys...)
	return nil
}

// hasPendingDeliveries reports whether a delivery of an event still has to be sent.
func (s *Store) hasPendingDeliveries(ctx context.Context, snap *snapshot, event *record) bool {
	if !event.IsEvent() {
		return false
	}
	q := message.Query{Event: event.ID}
	first, end := q.IDRange()
	for item := range s.scanNewestFirst(ctx, snap, []byte{prefixMessage}, first, end) {
		r, err := decodeItem(snap.txn, item)
		if err == nil && r.hasDelivery() {
			return true
		}
	}
	return false
}

// messageKeys returns all keys of a message but that of its block.
func (s *Store) messageKeys(w *writer, ids idRange, r *record) ([][]byte, error) {
	keys := [][]byte{append(accountPrefix(prefixAccount, r.Account), ids[:]...), stateKey(r.ID)}
	for _, k := range indexKeys(r) {
		keys = append(keys, k.key)
	}
	if r.IdempotencyKey == "" {
		return keys, nil
	}
	key := idempotencyKey(r.Account, r.IdempotencyKey)
	keyOwner, err := w.idempotencyKeyOwner(key)
	if keyOwner == r.ID || keyOwner.IsZero() { // zero means that the claim is damaged
		keys = append(keys, key)
	}
	return keys, err
}

func (s *Store) Erase(ctx context.Context, ids []message.ID) error {
	return s.rewriteMessages(ctx, "erase", ids, func(r *record) { r.Record = r.Tombstone() })
}

// eraseExpiredContent erases the texts of messages, if their plan keeps texts for less time than the rest.
func (s *Store) eraseExpiredContent(ctx context.Context) error {
	var ids []message.ID
	err := s.view(ctx, "find_expired_texts", func(snap *snapshot) error {
		now := message.Instant(s.monotonicNow().UnixMilli())
		ids, _ = dueIDs(ctx, snap.txn, []byte{prefixContentExpiry}, now, math.MaxInt)
		ids = slices.DeleteFunc(ids, func(id message.ID) bool {
			r, err := snap.readMessage(id)
			return err == nil && s.hasPendingDeliveries(ctx, snap, &r)
		})
		return nil
	})
	if err != nil {
		return err
	}
	return s.rewriteMessages(ctx, "expire_texts", ids, func(r *record) {
		if !r.hasDelivery() { // a report may have revived it meanwhile
			r.Message, r.State, r.ContentExpiresAt = r.WithoutContent(), r.WithoutResponses(), time.Time{}
		}
	})
}

// rewriteMessages changes messages that are at their end, and writes their blocks anew. The old text is
// gone from the disk when Badger has merged the tables. What can't be read is left as it is, and
// the error says so.
func (s *Store) rewriteMessages(
	ctx context.Context, op string, ids []message.ID, edit func(*record),
) (corruptErr error) {
	remaining := map[message.ID]bool{}
	for _, id := range ids {
		remaining[id] = true
	}
	for chunk := range slices.Chunk(ids, retentionBatchSize) {
		err := s.update(ctx, op, func(w *writer) error {
			for _, id := range chunk {
				if !remaining[id] {
					continue
				}
				if err := s.rewriteBlock(ctx, w, id, remaining, edit); isCorrupt(err) {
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

// rewriteBlock changes those messages that are left to be changed in the block of one of them.
func (s *Store) rewriteBlock(
	ctx context.Context, w *writer, id message.ID, remaining map[message.ID]bool, edit func(*record),
) error {
	snap := &snapshot{txn: w.snapshot.txn}
	_, err := snap.findItem(id)
	snap.blockIter.Close()
	if errors.Is(err, sink.ErrNotFound) {
		return nil
	}
	messages := make([]encodedRecord, len(snap.recentBlocks[0]))
	for n, item := range snap.recentBlocks[0] { // all are read before anything is written
		r, readErr := decodeRecord(item.id, item.data)
		messages[n] = encodedRecord{&r, item.data}
		err = cmp.Or(err, readErr)
	}
	if err == nil { // otherwise the block is damaged and stays
		err = w.ensureCapacity(ctx, MaxRecordBytes)
	}
	if err != nil {
		return err
	}
	for n, m := range messages {
		if !remaining[m.ID] {
			continue
		}
		delete(remaining, m.ID)
		r, readErr := withCurrentState(w.txn, *m.record)
		keys, keysErr := s.messageKeys(w, newIDRange(messages[0].ID, messages[len(messages)-1].ID), &r)
		if readErr = cmp.Or(readErr, keysErr); readErr != nil {
			err = readErr
			continue
		}
		edit(&r)
		if r.IdempotencyKey != "" { // then its claim holds
			keys = slices.DeleteFunc(keys, func(key []byte) bool { return key[0] == prefixIdempotency })
		}
		w.delete(keys...)
		w.replaceKeys(nil, indexKeys(&r))
		messages[n] = encodedRecord{&r, appendRecord(nil, &r)}
	}
	w.writeBlock(messages)
	return err
}

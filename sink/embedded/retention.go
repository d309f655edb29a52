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

// retainAtOnce is about how many messages are deleted or changed in one turn. Inserts wait for
// that.
const retainAtOnce = 500

// now does not follow the wall clock: if that jumps, messages must not become old.
func (s *Store) now() time.Time { return s.began.Add(time.Since(s.began)) }

// retain deletes all messages that are too old. Badger frees their space when it compacts.
func (s *Store) retain(ctx context.Context) error {
	retention := s.Tuning().Retention
	if retention == 0 {
		return nil
	}
	below := spanOf(message.MinIDAt(s.now().Add(-retention)))
	var from message.ID // each turn begins behind the one before, and does not pass its tombstones
	for more := true; more; {
		more = false
		err := s.change(ctx, "apply_retention", func(w *writer) error {
			deleted := 0
			for b := range blocks(ctx, w.before.txn, from) {
				from = b.last()
				more = deleted >= retainAtOnce
				if more || spanOf(from) >= below {
					break
				}
				err := b.err
				if err == nil {
					err = s.deleteBlock(ctx, w, b)
				}
				if isDamaged(err) {
					s.log.Error("Old messages can't be read, and are not deleted. "+
						"An operator must look at them.", "err", err)
					continue
				}
				if err != nil {
					return err
				}
				deleted += len(b.items)
				w.tree.head.Kept = max(w.tree.head.Kept, int64(below)<<spanBits)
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
	keys := [][]byte{append([]byte{prefixMessage}, b.extent[:]...)}
	for _, i := range b.items {
		r, err := decodeItem(w.before.txn, i)
		if err != nil || r.waits() || s.awaited(ctx, w.before, &r) {
			return err
		}
		of, err := s.keysOf(w, b.extent, &r)
		if err != nil {
			return err
		}
		keys = append(keys, of...)
	}
	if err := w.room(ctx, 0); err != nil {
		return err
	}
	w.delete(keys...)
	return nil
}

// awaited reports whether a delivery of an event still has to be sent.
func (s *Store) awaited(ctx context.Context, v *snapshot, event *record) bool {
	if !event.IsEvent() {
		return false
	}
	q := message.Query{Event: event.ID}
	first, below := q.IDRange()
	for i := range s.newest(ctx, v, []byte{prefixMessage}, first, below) {
		r, err := decodeItem(v.txn, i)
		if err == nil && r.waits() {
			return true
		}
	}
	return false
}

// keysOf returns all keys of a message but that of its block.
func (s *Store) keysOf(w *writer, at extent, r *record) ([][]byte, error) {
	keys := [][]byte{append(accountPrefix(prefixAccount, r.Account), at[:]...), stateKey(r.ID)}
	for _, k := range indexKeys(r) {
		keys = append(keys, k.key)
	}
	if r.IdempotencyKey == "" {
		return keys, nil
	}
	claim := claimKey(r.Account, r.IdempotencyKey)
	holder, err := w.claimed(claim)
	if holder == r.ID || holder.IsZero() { // zero means that the claim is damaged
		keys = append(keys, claim)
	}
	return keys, err
}

func (s *Store) Erase(ctx context.Context, ids []message.ID) error {
	return s.rewrite(ctx, "erase", ids, func(r *record) { r.Record = r.Tombstone() })
}

// dropTexts erases the texts of messages, if their plan keeps texts for less time than the rest.
func (s *Store) dropTexts(ctx context.Context) error {
	var ids []message.ID
	err := s.view(ctx, "find_expired_texts", func(v *snapshot) error {
		now := message.Instant(s.now().UnixMilli())
		ids, _ = timed(ctx, v.txn, []byte{prefixText}, now, math.MaxInt)
		ids = slices.DeleteFunc(ids, func(id message.ID) bool {
			r, err := v.read(id)
			return err == nil && s.awaited(ctx, v, &r)
		})
		return nil
	})
	if err != nil {
		return err
	}
	return s.rewrite(ctx, "expire_texts", ids, func(r *record) {
		if !r.waits() { // a report may have revived it meanwhile
			r.Message, r.State, r.ContentExpiresAt = r.WithoutContent(), r.WithoutResponses(), time.Time{}
		}
	})
}

// rewrite changes messages that are at their end, and writes their blocks anew. The old text is
// gone from the disk when Badger has merged the tables. What can't be read is left as it is, and
// the error says so.
func (s *Store) rewrite(
	ctx context.Context, name string, ids []message.ID, edit func(*record),
) (damage error) {
	left := map[message.ID]bool{}
	for _, id := range ids {
		left[id] = true
	}
	for some := range slices.Chunk(ids, retainAtOnce) {
		err := s.change(ctx, name, func(w *writer) error {
			for _, id := range some {
				if !left[id] {
					continue
				}
				if err := s.rewriteBlock(ctx, w, id, left, edit); isDamaged(err) {
					damage = err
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
	return damage
}

// rewriteBlock changes those messages that are left to be changed in the block of one of them.
func (s *Store) rewriteBlock(
	ctx context.Context, w *writer, id message.ID, left map[message.ID]bool, edit func(*record),
) error {
	v := &snapshot{txn: w.before.txn}
	_, err := v.find(id)
	v.blocks.Close()
	if errors.Is(err, sink.ErrNotFound) {
		return nil
	}
	texts := make([]text, len(v.recent[0]))
	for n, i := range v.recent[0] { // all are read before anything is written
		r, fault := decodeRecord(i.id, i.data)
		texts[n] = text{&r, i.data}
		err = cmp.Or(err, fault)
	}
	if err == nil { // otherwise the block is damaged and stays
		err = w.room(ctx, MaxRecordBytes)
	}
	if err != nil {
		return err
	}
	for n, t := range texts {
		if !left[t.ID] {
			continue
		}
		delete(left, t.ID)
		r, fault := readState(w.txn, *t.record)
		keys, missed := s.keysOf(w, newExtent(texts[0].ID, texts[len(texts)-1].ID), &r)
		if fault = cmp.Or(fault, missed); fault != nil {
			err = fault
			continue
		}
		edit(&r)
		if r.IdempotencyKey != "" { // then its claim holds
			keys = slices.DeleteFunc(keys, func(key []byte) bool { return key[0] == prefixClaim })
		}
		w.delete(keys...)
		w.replaceKeys(nil, indexKeys(&r))
		texts[n] = text{&r, appendRecord(nil, &r)}
	}
	w.writeBlock(texts)
	return err
}

package embedded

import (
	"context"
	"encoding/binary"
	"errors"
	"iter"
	"math"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// scanEntriesFromNode iterates over a node's messages and their sequence numbers. It skips messages
// whose ID is lower than the "from" argument. It also skips status callbacks and event deliveries,
// which have no sequence number.
//
// Messages are yielded in ascending order of ID, except that the order is arbitrary within a time
// bucket of about one second. A node's IDs and sequence numbers increase together, so the sequence
// numbers are also in roughly ascending order.
//
// The method reads the message blocks rather than an index. An index could still list a message
// that Badger has silently lost, and `forebay verify` would then miss the loss.
func (s *Store) scanEntriesFromNode(
	ctx context.Context, snap *snapshot, node uint16, from message.ID,
) iter.Seq2[uint64, blockEntry] {
	return func(yield func(uint64, blockEntry) bool) {
		for b := range scanBlocks(ctx, snap.txn, from) {
			// The messages of a corrupt block are reported as missing.
			_ = s.treatCorruptAsNotFound(b.err)
			for _, item := range b.items {
				seq, _ := binary.Varint(item.recordData)
				if seq == 0 || item.id.Node() != node || item.id.Compare(from) < 0 {
					continue
				}
				if !yield(uint64(seq), item) {
					return
				}
			}
		}
	}
}

// FirstSequenceSince implements sink.Store.
func (s *Store) FirstSequenceSince(ctx context.Context, node uint16, t time.Time) (uint64, error) {
	firstPosition := message.SeqPosition{}
	err := s.withSnapshot(ctx, "first_seq_since", func(snap *snapshot) error {
		for seq, item := range s.scanEntriesFromNode(ctx, snap, node, message.MinIDAt(t)) {
			if firstPosition.Seq != 0 && timeBucketOf(item.id) > timeBucketOf(firstPosition.ID) {
				break
			}
			if firstPosition.Seq == 0 || seq < firstPosition.Seq {
				firstPosition = message.SeqPosition{Seq: seq, ID: item.id}
			}
		}
		return nil
	})
	s.sequenceScanCursor.Store(&firstPosition)
	return firstPosition.Seq, err
}

// RetentionCutoff implements sink.Store.
func (s *Store) RetentionCutoff(ctx context.Context) (cutoff time.Time, err error) {
	err = s.withSnapshot(ctx, "read_retention_cutoff", func(snap *snapshot) error {
		data, err := getVerifiedValue(snap.txn, checkpointKey)
		if err != nil {
			return err
		}
		cp, err := decodeCheckpoint(data)
		cutoff = time.UnixMilli(cp.RetentionCutoff)
		return err
	})
	retention := s.Settings().Retention
	if retention > 0 && cutoff.Before(sink.RetentionCutoff(retention)) {
		cutoff = sink.RetentionCutoff(retention)
	}
	return cutoff, err
}

// visitSequenceRange calls visit for each message of the given node that has a sequence number in
// the range [from, to].
//
// The method remembers the first message that it visited. If the next call is for the same node and
// its range does not start before that message, the scan resumes there instead of at the beginning
// of the store. That is the usual case, because `forebay verify` requests ranges in ascending
// order.
func (s *Store) visitSequenceRange(
	ctx context.Context, op string, node uint16, from, to uint64,
	visit func(*snapshot, uint64, blockEntry),
) error {
	startCursor := *s.sequenceScanCursor.Load()
	// The lowest sequence number found in the range, with its message ID.
	firstPosition := message.SeqPosition{}
	// lastTimeBucket is the last time bucket (see timeBucketOf) that can hold a message with a
	// sequence number in [from, to].
	lastTimeBucket := uint64(math.MaxUint64)
	if startCursor.ID.Node() != node || startCursor.Seq > from {
		startCursor = message.SeqPosition{}
	}

	err := s.withSnapshot(ctx, op, func(snap *snapshot) error {
		for seq, item := range s.scanEntriesFromNode(ctx, snap, node, startCursor.ID) {
			switch {
			case timeBucketOf(item.id) > lastTimeBucket:
				return nil
			case seq > to:
				lastTimeBucket = timeBucketOf(item.id)
			case seq >= from:
				if firstPosition.Seq == 0 || seq < firstPosition.Seq {
					firstPosition = message.SeqPosition{Seq: seq, ID: item.id}
				}
				visit(snap, seq, item)
			}
		}
		return nil
	})

	if firstPosition.Seq != 0 {
		s.sequenceScanCursor.Store(&firstPosition)
	}
	return err
}

// CountInSequenceRange implements sink.Store. A corrupt message counts as stored, but not as having
// a final status.
func (s *Store) CountInSequenceRange(
	ctx context.Context, node uint16, from, to uint64,
) (counts sink.MessageCounts, err error) {
	count := func(snap *snapshot, _ uint64, item blockEntry) {
		counts.Stored++
		if r, err := decodeBlockEntry(snap.txn, item); err == nil && r.IsFinal() {
			counts.Final++
		}
	}
	err = s.visitSequenceRange(ctx, "count", node, from, to, count)
	return counts, err
}

// MissingSequences implements sink.Store.
func (s *Store) MissingSequences(
	ctx context.Context, node uint16, from, to uint64, limit int,
) (missing []uint64, err error) {
	presentSeqBitmap := map[uint64]uint64{} // a bitmap with 64 sequence numbers per entry
	markPresent := func(_ *snapshot, seq uint64, _ blockEntry) {
		presentSeqBitmap[seq/64] |= 1 << (seq % 64)
	}
	err = s.visitSequenceRange(ctx, "find_missing", node, from, to, markPresent)
	for seq := from; err == nil && seq <= to && len(missing) < limit; seq++ {
		if presentSeqBitmap[seq/64]>>(seq%64)&1 == 0 {
			missing = append(missing, seq)
		}
	}
	return missing, err
}

// CountUnqueued counts the pending messages, accepted at or after since, whose keys in the delivery
// queue Badger has lost. It includes callbacks and event deliveries. Salvage queues them again.
//
// A running store must not do that by itself, because a message that was sent looks the same once
// Badger has lost its state.
func (s *Store) CountUnqueued(ctx context.Context, since time.Time) (count uint64, err error) {
	from := message.MinIDAt(since)
	err = s.withSnapshot(ctx, "count_unqueued", func(snap *snapshot) error {
		for b := range scanBlocks(ctx, snap.txn, from) {
			for _, item := range b.items {
				r, err := decodeBlockEntry(snap.txn, item)
				if err == nil && r.needsDelivery() && r.ID.Compare(from) >= 0 {
					err = snap.checkQueueKeys(&r)
				}
				if errors.Is(err, sink.ErrNotFound) {
					count++
				} else if err != nil && !isCorrupt(err) {
					return err
				}
			}
		}
		return nil
	})
	return count, err
}

// checkQueueKeys returns sink.ErrNotFound if the delivery queue lacks a key of a pending message.
func (snap *snapshot) checkQueueKeys(r *record) error {
	for _, entry := range indexEntries(r) {
		switch entry.key[0] {
		case keyPrefixReadyDelivery, keyPrefixDeferredBySubqueue,
			keyPrefixDeferredByGroup, keyPrefixDeferredDelivery:
			if _, err := getVerifiedValue(snap.txn, entry.key); err != nil {
				return err
			}
		}
	}
	return nil
}

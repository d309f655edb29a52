package embedded

import (
	"context"
	"encoding/binary"
	"iter"
	"math"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// sequencedItems returns the messages of a node that have a number, with that number, from an id on. They
// are in order of their spans of time, but not within a span.
func (s *Store) sequencedItems(
	ctx context.Context, snap *snapshot, node uint16, from message.ID,
) iter.Seq2[uint64, blockItem] {
	return func(yield func(uint64, blockItem) bool) {
		for b := range scanBlocks(ctx, snap.txn, from) {
			_ = s.skipCorrupt(b.err) // its messages will be missing
			for _, item := range b.items {
				seq, _ := binary.Varint(item.data)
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

func (s *Store) FirstSequenceSince(ctx context.Context, node uint16, t time.Time) (uint64, error) {
	first := message.SeqPosition{}
	err := s.view(ctx, "first_seq_since", func(snap *snapshot) error {
		for seq, item := range s.sequencedItems(ctx, snap, node, message.MinIDAt(t)) {
			if first.Seq != 0 && timeBucketOf(item.id) > timeBucketOf(first.ID) {
				break
			}
			if first.Seq == 0 || seq < first.Seq {
				first = message.SeqPosition{Seq: seq, ID: item.id}
			}
		}
		return nil
	})
	s.verifyCursor.Store(&first)
	return first.Seq, err
}

func (s *Store) RetentionCutoff(ctx context.Context) (cutoff time.Time, err error) {
	err = s.view(ctx, "read_retention_cutoff", func(snap *snapshot) error {
		data, err := getValue(snap.txn, checkpointKey)
		if err != nil {
			return err
		}
		cp, err := decodeCheckpoint(data)
		cutoff = time.UnixMilli(cp.RetentionCutoff)
		return err
	})
	if retention := s.Settings().Retention; retention > 0 && cutoff.Before(sink.RetentionCutoff(retention)) {
		cutoff = sink.RetentionCutoff(retention)
	}
	return cutoff, err
}

// visitSequenceRange calls visit with the messages of a node whose numbers are in [from, to]. An audit asks
// for one range after the other, so if possible the search begins where the last range did.
func (s *Store) visitSequenceRange(
	ctx context.Context, op string, node uint16, from, to uint64,
	visit func(*snapshot, uint64, blockItem),
) error {
	begin := *s.verifyCursor.Load()
	first := message.SeqPosition{}       // of the range
	lastBucket := uint64(math.MaxUint64) // in which a message of the range can be
	if begin.ID.Node() != node || begin.Seq > from {
		begin = message.SeqPosition{}
	}
	err := s.view(ctx, op, func(snap *snapshot) error {
		for seq, item := range s.sequencedItems(ctx, snap, node, begin.ID) {
			switch {
			case timeBucketOf(item.id) > lastBucket:
				return nil
			case seq > to:
				lastBucket = timeBucketOf(item.id)
			case seq >= from:
				if first.Seq == 0 || seq < first.Seq {
					first = message.SeqPosition{Seq: seq, ID: item.id}
				}
				visit(snap, seq, item)
			}
		}
		return nil
	})
	if first.Seq != 0 {
		s.verifyCursor.Store(&first)
	}
	return err
}

// CountInRange implements sink.Store. A message that is damaged does not count as final.
func (s *Store) CountInRange(
	ctx context.Context, node uint16, from, to uint64,
) (tally sink.MessageCounts, err error) {
	err = s.visitSequenceRange(ctx, "count", node, from, to, func(snap *snapshot, _ uint64, item blockItem) {
		tally.Stored++
		if r, err := decodeItem(snap.txn, item); err == nil && r.IsFinal() {
			tally.Final++
		}
	})
	return tally, err
}

func (s *Store) MissingSequences(
	ctx context.Context, node uint16, from, to uint64, limit int,
) (missing []uint64, err error) {
	present := map[uint64]uint64{} // a bit for each of 64 numbers
	err = s.visitSequenceRange(ctx, "find_missing", node, from, to, func(_ *snapshot, seq uint64, _ blockItem) {
		present[seq/64] |= 1 << (seq % 64)
	})
	for seq := from; err == nil && seq <= to && len(missing) < limit; seq++ {
		if present[seq/64]>>(seq%64)&1 == 0 {
			missing = append(missing, seq)
		}
	}
	return missing, err
}

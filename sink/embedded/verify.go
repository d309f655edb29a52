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

// numbered returns the messages of a node that have a number, with that number, from an id on. They
// are in order of their spans of time, but not within a span.
func (s *Store) numbered(
	ctx context.Context, v *snapshot, node uint16, from message.ID,
) iter.Seq2[uint64, item] {
	return func(yield func(uint64, item) bool) {
		for b := range blocks(ctx, v.txn, from) {
			_ = s.legible(b.err) // its messages will be missing
			for _, i := range b.items {
				seq, _ := binary.Varint(i.data)
				if seq == 0 || i.id.Node() != node || i.id.Compare(from) < 0 {
					continue
				}
				if !yield(uint64(seq), i) {
					return
				}
			}
		}
	}
}

func (s *Store) FirstSequenceSince(ctx context.Context, node uint16, t time.Time) (uint64, error) {
	first := message.SeqPosition{}
	err := s.view(ctx, "first_seq_since", func(v *snapshot) error {
		for seq, i := range s.numbered(ctx, v, node, message.MinIDAt(t)) {
			if first.Seq != 0 && spanOf(i.id) > spanOf(first.ID) {
				break
			}
			if first.Seq == 0 || seq < first.Seq {
				first = message.SeqPosition{Seq: seq, ID: i.id}
			}
		}
		return nil
	})
	s.passed.Store(&first)
	return first.Seq, err
}

func (s *Store) RetentionCutoff(ctx context.Context) (kept time.Time, err error) {
	err = s.view(ctx, "read_retention_cutoff", func(v *snapshot) error {
		data, err := get(v.txn, headKey)
		if err != nil {
			return err
		}
		h, err := decodeHead(data)
		kept = time.UnixMilli(h.Kept)
		return err
	})
	if keep := s.Tuning().Retention; keep > 0 && kept.Before(sink.RetentionCutoff(keep)) {
		kept = sink.RetentionCutoff(keep)
	}
	return kept, err
}

// between calls visit with the messages of a node whose numbers are in [from, to]. An audit asks
// for one range after the other, so if possible the search begins where the last range did.
func (s *Store) between(
	ctx context.Context, op string, node uint16, from, to uint64,
	visit func(*snapshot, uint64, item),
) error {
	begin := *s.passed.Load()
	first := message.SeqPosition{}     // of the range
	lastSpan := uint64(math.MaxUint64) // in which a message of the range can be
	if begin.ID.Node() != node || begin.Seq > from {
		begin = message.SeqPosition{}
	}
	err := s.view(ctx, op, func(v *snapshot) error {
		for seq, i := range s.numbered(ctx, v, node, begin.ID) {
			switch {
			case spanOf(i.id) > lastSpan:
				return nil
			case seq > to:
				lastSpan = spanOf(i.id)
			case seq >= from:
				if first.Seq == 0 || seq < first.Seq {
					first = message.SeqPosition{Seq: seq, ID: i.id}
				}
				visit(v, seq, i)
			}
		}
		return nil
	})
	if first.Seq != 0 {
		s.passed.Store(&first)
	}
	return err
}

// CountInRange implements sink.Store. A message that is damaged does not count as final.
func (s *Store) CountInRange(
	ctx context.Context, node uint16, from, to uint64,
) (tally sink.MessageCounts, err error) {
	err = s.between(ctx, "count", node, from, to, func(v *snapshot, _ uint64, i item) {
		tally.Stored++
		if r, err := decodeItem(v.txn, i); err == nil && r.IsFinal() {
			tally.Final++
		}
	})
	return tally, err
}

func (s *Store) MissingSequences(
	ctx context.Context, node uint16, from, to uint64, limit int,
) (missing []uint64, err error) {
	there := map[uint64]uint64{} // a bit for each of 64 numbers
	err = s.between(ctx, "find_missing", node, from, to, func(_ *snapshot, seq uint64, _ item) {
		there[seq/64] |= 1 << (seq % 64)
	})
	for seq := from; err == nil && seq <= to && len(missing) < limit; seq++ {
		if there[seq/64]>>(seq%64)&1 == 0 {
			missing = append(missing, seq)
		}
	}
	return missing, err
}

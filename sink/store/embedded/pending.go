package embedded

import (
	"bytes"
	"context"
	"errors"
	"iter"
	"slices"

	"forebay/sink"
	"forebay/wal/message"
)

// VisitPending implements sink.Queue. The deliveries of an account are in two key ranges for each
// priority: one range of deferred deliveries, and one range of ready deliveries.
func (s *Store) VisitPending(
	ctx context.Context, filter sink.PendingFilter, visit func([]*sink.Delivery) error,
) error {
	keyKinds := []byte{keyPrefixDeferredBySubqueue}
	if !filter.DeferredOnly {
		keyKinds = append(keyKinds, keyPrefixReadyDelivery)
	}
	for _, keyKind := range keyKinds {
		for priority := range message.Priority(message.NumPriorities) {
			prefix := accountDeliveriesKeyPrefix(priority, filter.Account, 0)
			prefix[0] = keyKind
			if filter.Destination != "" {
				prefix = append(append(prefix, filter.Destination...), 0)
			}
			if err := s.visitKeyRange(ctx, prefix, visit); err != nil {
				return err
			}
		}
	}
	return nil
}

// visitKeyRange passes to visit the deliveries whose keys start with prefix. Each batch is read
// from a new snapshot.
func (s *Store) visitKeyRange(
	ctx context.Context, prefix []byte, visit func([]*sink.Delivery) error,
) error {
	for from := prefix; from != nil; {
		var ids []message.ID
		var nextKey []byte
		err := s.withSnapshot(ctx, "list_pending", func(snap *snapshot) error {
			for item := range scanPrefix(ctx, snap.txn, prefix, from) {
				if len(ids) == sink.PendingBatchSize {
					nextKey = bytes.Clone(item.Key())
					break
				}
				ids = append(ids, idFromKey(item.Key()))
			}
			return nil
		})
		if err != nil {
			return err
		}
		if err := sink.VisitOwnedDeliveries(ctx, s, ids, visit); err != nil {
			return err
		}
		from = nextKey
	}
	return nil
}

// FindOwnedDeliveries implements sink.Queue.
func (s *Store) FindOwnedDeliveries(
	ctx context.Context, ids []message.ID,
) (deliveries []*sink.Delivery, rest []message.ID, err error) {
	if len(ids) == 0 {
		return nil, nil, nil
	}
	now := s.cfg.Now().Node
	err = s.withSnapshot(ctx, "find_deliveries", func(snap *snapshot) error {
		budget := readBudget(sink.MaxBatchBytes)
		for i, id := range ids {
			r, err := snap.readEnvelope(id)
			switch err = s.treatCorruptAsNotFound(err); {
			case err != nil && !errors.Is(err, sink.ErrNotFound):
				return err
			case err != nil, !r.needsDelivery():
			case budget.charge(&r) != nil:
				rest = ids[i:]
				return nil
			default:
				deliveries = append(deliveries, s.newDelivery(&r, now))
			}
		}
		return nil
	})
	if err != nil {
		return nil, nil, err
	}
	return deliveries, rest, nil
}

// maxDeliveriesSortedForList limits how many deliveries scanDeliveries sorts in memory.
const maxDeliveriesSortedForList = 50_000

// scanDeliveries iterates over the pending messages that are in q's range of IDs, in q's order.
// They belong to q's account, if it has one. The entries have only an ID. ok is false if there are
// more than maxDeliveriesSortedForList deliveries. Pending messages are then common enough to be
// found by scanning the messages themselves.
func scanDeliveries(
	ctx context.Context, snap *snapshot, q *message.Query,
) (_ iter.Seq[blockEntry], ok bool) {
	var prefixes [][]byte
	for _, keyKind := range []byte{keyPrefixReadyDelivery, keyPrefixDeferredBySubqueue} {
		if q.Account == "" {
			prefixes = append(prefixes, []byte{keyKind})
			continue
		}
		for priority := range message.Priority(message.NumPriorities) {
			prefix := accountDeliveriesKeyPrefix(priority, q.Account, 0)
			prefix[0] = keyKind
			prefixes = append(prefixes, prefix)
		}
	}

	var entries []blockEntry
	for _, prefix := range prefixes {
		for item := range scanPrefix(ctx, snap.txn, prefix, nil) {
			if len(entries) == maxDeliveriesSortedForList {
				return nil, false
			}
			entries = append(entries, blockEntry{id: idFromKey(item.Key())})
		}
	}

	first, end := q.IDRange()
	entries = slices.DeleteFunc(entries, func(e blockEntry) bool {
		return e.id.Compare(first) < 0 || e.id.Compare(end) >= 0
	})
	slices.SortFunc(entries, func(a, b blockEntry) int { return q.CompareIDs(a.id, b.id) })
	return slices.Values(entries), true
}

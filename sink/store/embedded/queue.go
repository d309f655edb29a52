package embedded

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/sink"
	"forebay/wal/message"
)

// This file implements the delivery queue, an index of the messages that still have to be sent.
// Like the store's other indexes, the queue is derived from the message states (see indexEntries),
// so it agrees with those states unless Badger loses keys; see CountUnqueued.

// Ownership implements sink.Queue. The store has a single queue, and its lease never expires.
func (s *Store) Ownership() *sink.QueueOwnership { return s.queueOwnership.Load() }

// setQueueOwnership publishes that this process owns the only queue, and whether delivery is
// paused.
func (s *Store) setQueueOwnership(deliveryPaused bool) {
	s.queueOwnership.Store(&sink.QueueOwnership{
		Queues:         []sink.QueueID{localQueue},
		DeliveryPaused: deliveryPaused,
	})
}

// PauseDelivery durably pauses delivery until ResumeDelivery is called. Restoring a backup pauses
// delivery in the same way.
//
// Call PauseDelivery if the store turns out to be outdated. An outdated store may list messages as
// pending although they have already been sent.
func (s *Store) PauseDelivery(ctx context.Context) error {
	err := s.update(ctx, "pause_delivery", func(w *writer) error {
		w.setKey(deliveryPausedKey, encodePauseTime())
		s.lastInterruption.Store(newInterruption(s.checkpoint))
		return nil
	})
	if err == nil {
		s.setQueueOwnership(true)
	}
	return err
}

// encodePauseTime returns the value of deliveryPausedKey for a pause that begins now: the time in
// Unix nanoseconds, as a big-endian integer.
func encodePauseTime() []byte {
	return binary.BigEndian.AppendUint64(nil, uint64(time.Now().UnixNano()))
}

// PausedAt returns when delivery was last paused, or the zero time if delivery is not paused.
func (s *Store) PausedAt(ctx context.Context) (pausedAt time.Time, err error) {
	err = s.withSnapshot(ctx, "paused_at", func(snap *snapshot) error {
		value, err := getVerifiedValue(snap.txn, deliveryPausedKey)
		if err == nil && len(value) == 8 {
			pausedAt = time.Unix(0, int64(binary.BigEndian.Uint64(value)))
		}
		return err
	})
	if errors.Is(err, sink.ErrNotFound) {
		err = nil
	}
	return pausedAt, err
}

// ResumeDelivery resumes delivery after PauseDelivery, Restore or Salvage.
func (s *Store) ResumeDelivery(ctx context.Context) error {
	err := s.update(ctx, "resume_delivery", func(w *writer) error {
		w.delete(deliveryPausedKey)
		return nil
	})
	if err == nil {
		s.setQueueOwnership(false)
		s.cfg.Hooks.RequestRescan()
	}
	return err
}

// ScanSubqueues implements sink.Queue. A subqueue is a group of deliveries that are ready to be
// sent; see sink.Subqueue. The Badger keys of a subqueue share a prefix, so ScanSubqueues reads
// only the first key of each subqueue and skips the remaining keys with a single seek.
func (s *Store) ScanSubqueues(
	ctx context.Context, afterSubqueue sink.Subqueue, limit int,
) (subqueues []sink.Subqueue, err error) {
	prefix := []byte{keyPrefixReadyDelivery, byte(afterSubqueue.Priority)}
	startKey := prefix
	if afterSubqueue.Account != "" || afterSubqueue.Destination != "" {
		startKey = subqueueKeyUpperBound(deliverySubqueueKeyPrefix(afterSubqueue))
	}
	err = s.withSnapshot(ctx, "scan_queue", func(snap *snapshot) error {
		it := snap.txn.NewIterator(badger.IteratorOptions{Prefix: prefix})
		defer it.Close()
		for it.Seek(startKey); it.Valid() && len(subqueues) < limit && ctx.Err() == nil; {
			key := it.Item().Key()
			subqueue := bytes.Clone(key[:len(key)-idLen])
			subqueues = append(subqueues, subqueueFromDeliveryKey(subqueue))
			it.Next()
			if it.ValidForPrefix(subqueue) {
				it.Seek(subqueueKeyUpperBound(subqueue))
			}
		}
		return nil
	})
	return subqueues, err
}

// subqueueKeyUpperBound returns a Badger key that sorts after all keys of a sink.Subqueue (a group
// of queued deliveries). The argument is the subqueue's key prefix. Each of the subqueue's keys is
// that prefix followed by a message ID.
func subqueueKeyUpperBound(subqueue []byte) []byte {
	return append(subqueue, bytes.Repeat([]byte{0xff}, idLen+1)...)
}

// ReadSubqueues implements sink.Queue.
func (s *Store) ReadSubqueues(
	ctx context.Context, cursors []sink.SubqueueCursor, maxBytes int,
) (deliveries []*sink.Delivery, isCut bool, err error) {
	now := s.cfg.Now().Node
	add := func(r *record) error {
		deliveries = append(deliveries, s.newDelivery(r, now))
		return nil
	}

	err = s.withSnapshot(ctx, "read_queue", func(snap *snapshot) error {
		budget := readBudget(maxBytes)
		readRecord := func(id message.ID) (record, error) {
			return snap.readForSending(snap.txn, id, &budget)
		}

		for _, cursor := range cursors {
			prefix := deliverySubqueueKeyPrefix(cursor.Subqueue)
			// The final zero byte makes the scan start after the cursor's own key.
			from := append(append(bytes.Clone(prefix), cursor.After[:]...), 0)
			maxFoundCount := len(deliveries) + cursor.Limit
			for item := range scanPrefix(ctx, snap.txn, prefix, from) {
				if len(deliveries) >= maxFoundCount {
					break
				}
				ids := []message.ID{idFromKey(item.Key())}
				if err := s.forEachIndexedMessage(ctx, ids, readRecord, add); err != nil {
					return fmt.Errorf("read delivery: %w", err)
				}
			}
		}
		return nil
	})

	if errors.As(err, new(*sink.UnavailableError)) {
		return nil, false, err // a corrupt table may have hidden that a delivery is finished
	}
	isCut, err = wasCut(err)
	return deliveries, isCut, err
}

// newDelivery converts a pending message to a sink.Delivery. now is the current time on the node's
// monotonic clock.
func (s *Store) newDelivery(r *record, now message.NodeInstant) *sink.Delivery {
	d := &sink.Delivery{Record: r.Record, Queue: localQueue}
	d.Record.MaybeSent = r.MaybeSent || s.lastInterruption.Load().mayHaveLostOutcome(&r.Record)
	if r.expiresAt != message.MaxNodeInstant {
		d.ExpiresAt = time.Now().Add(r.expiresAt.Sub(now))
	}
	return d
}

// MarkDueDeliveriesReady implements sink.Queue.
func (s *Store) MarkDueDeliveriesReady(
	ctx context.Context, limit int,
) (readyDeliveries []*sink.Delivery, nextDueIn time.Duration, err error) {
	err = s.update(ctx, "mark_ready", func(w *writer) error {
		now := s.cfg.Now().Node
		budget := readBudget(sink.MaxBatchBytes)
		readRecord := func(id message.ID) (record, error) {
			return w.snapshot.readForSending(w.txn, id, &budget) // w.txn changes with each commit
		}
		markReady := func(r *record) error {
			due := r.Record
			due.HoldReason, due.NextAttemptAt = "", time.Time{}
			if due.Status == message.Scheduled {
				due.Status = message.Queued
				if err := w.markIfSuppressed(&due); err != nil {
					return err
				}
			}
			err := w.setState(ctx, r, due.State, 0)
			readyDeliveries = append(readyDeliveries, s.newDelivery(r, now))
			return err
		}
		nextDueIn, err = w.visitDue(ctx, &s.deferred, now, limit, nil, readRecord, markReady)
		return err
	})
	if err != nil {
		return nil, 0, err
	}
	// A message that was suppressed may have canceled its fallback in the same batch.
	hasEnded := func(d *sink.Delivery) bool { return !d.Record.Status.IsPending() }
	return slices.DeleteFunc(readyDeliveries, hasEnded), nextDueIn, nil
}

// ListExpired implements sink.Queue.
func (s *Store) ListExpired(
	ctx context.Context, limit int, except ...message.ID,
) (deliveries []*sink.Delivery, err error) {
	isExcepted := map[message.ID]bool{}
	for _, id := range except {
		isExcepted[id] = true
	}
	// Nothing is written, but the index needs the write lock.
	err = s.update(ctx, "list_expired", func(w *writer) error {
		now, budget := s.cfg.Now().Node, readBudget(sink.MaxBatchBytes)
		add := func(r *record) error {
			err := budget.charge(r)
			if err == nil {
				deliveries = append(deliveries, s.newDelivery(r, now))
			}
			return err
		}
		_, err := w.visitDue(ctx, &s.expiry, now, limit, isExcepted, w.snapshot.readEnvelope, add)
		return err
	})
	return deliveries, err
}

// RecordChanges implements sink.Queue.
func (s *Store) RecordChanges(ctx context.Context, changes []sink.DeliveryChange) error {
	return s.update(ctx, "record_outcomes", func(w *writer) error {
		for i := range changes {
			c := &changes[i]
			r, err := w.readEnvelope(c.Record.ID)
			if err = s.treatCorruptAsNotFound(err); errors.Is(err, sink.ErrNotFound) {
				continue // the message was deleted by retention, or is corrupt
			}
			if err != nil {
				return err
			}
			merged := r.Merge(c.State)
			state, reportKeys := s.mergeUnmatchedReports(ctx, w, &r.Record, merged)
			dueAt := message.NodeInstant(0)
			if c.RetryDelay > 0 {
				dueAt = s.cfg.Now().Node.Add(c.RetryDelay)
			}
			if state.Status.IsPending() && !merged.Status.IsPending() {
				if state, dueAt, err = w.requeueSentMessage(&r, state); err != nil {
					return err
				}
			}
			if r.needsDelivery() {
				r.newDestination = c.Record.Destination
			}
			destinationChanged := r.newDestination != "" && r.newDestination != r.Destination
			if destinationChanged || dueAt != r.dueAt || !state.Equivalent(&r.State) {
				err = w.setState(ctx, &r, state, dueAt)
			}
			if err != nil {
				return err
			}
			w.delete(reportKeys...)
		}
		return nil
	})
}

// FindQueueOwner implements sink.Queue.
func (s *Store) FindQueueOwner(ctx context.Context, id message.ID) (uint16, error) {
	return s.cfg.Node, s.withSnapshot(ctx, "find_queue_owner", func(snap *snapshot) error {
		r, err := snap.readEnvelope(id)
		if err == nil && !r.needsDelivery() {
			return sink.ErrNotFound
		}
		return err
	})
}

const localQueue sink.QueueID = 1 // the only queue of an embedded store

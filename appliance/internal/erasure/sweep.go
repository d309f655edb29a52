package erasure

import (
	"context"
	"errors"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"forebay/raftstate/stop"
	"forebay/wal/message"
)

// maxConcurrentLookups is how many of a stop's IDs the sweep looks up at once.
const maxConcurrentLookups = 4

// FinishErasure implements stops.Eraser. It erases what the store has of a stop with Erases or
// Forget, which is usually nothing. If ctx ends first, the next call continues. Calls must not
// overlap.
func (e *Eraser) FinishErasure(ctx context.Context, s *stop.Stop) error {
	switch {
	case s.Forget != nil:
		return e.removeEntriesAgain(ctx, s)
	case s.Cutoff != nil:
		return e.eraseAccountAgain(ctx, s)
	}

	records, err := e.findUnerased(ctx, s.IDs)
	if err != nil {
		return err
	}
	return e.eraseAgain(ctx, s.IDs, records)
}

// findUnerased returns the envelopes of those messages that are stored, and are not tombstones.
func (e *Eraser) findUnerased(ctx context.Context, ids []message.ID) ([]message.Record, error) {
	records := make([]message.Record, len(ids))
	lookups, ctx := errgroup.WithContext(ctx)
	lookups.SetLimit(maxConcurrentLookups)
	for i, id := range ids {
		lookups.Go(func() (err error) {
			records[i], err = e.cfg.Store.GetEnvelope(ctx, "", id)
			if errors.Is(err, message.ErrNotFound) {
				return nil
			}
			return err
		})
	}

	if err := lookups.Wait(); err != nil {
		return nil, err
	}
	return slices.DeleteFunc(records, func(r message.Record) bool { return r.Account == "" }), nil
}

// eraseAccountAgain erases what a cutoff covers. An erased message leaves its account's list, so a
// call that starts over reads nothing twice.
func (e *Eraser) eraseAccountAgain(ctx context.Context, s *stop.Stop) error {
	latest := s.At
	for _, id := range s.Cutoff.LastIDs {
		if id.Time().After(latest) {
			latest = id.Time()
		}
	}
	q := message.Query{Account: s.Account, AcceptedBefore: latest.Add(time.Millisecond),
		Limit: erasureBatchSize, OmitContent: true}

	for hasMorePages := true; hasMorePages; hasMorePages = !q.Cursor.IsZero() {
		page, err := e.cfg.Store.List(ctx, q)
		if err != nil {
			return err
		}
		records := slices.DeleteFunc(page.Records, func(r message.Record) bool { return !isErasedBy(s, &r) })
		if len(records) > 0 {
			if err := e.eraseAgain(ctx, recordIDs(records), records); err != nil {
				return err
			}
		}
		q.Cursor = page.Next
	}
	return nil
}

// isErasedBy reports whether a cutoff covers a record of its account. The store gives a callback its
// ID, which can therefore be later than its node's last ID.
func isErasedBy(cutoff *stop.Stop, r *message.Record) bool {
	if cutoff.IsAfter(r.ID) || !r.IsCallback {
		return cutoff.IsAfter(r.ID)
	}
	if messageID, err := message.ParseID(r.ClientRef); err == nil {
		return cutoff.IsAfter(messageID)
	}
	return r.ID.Time().Before(cutoff.At.Truncate(time.Millisecond))
}

// eraseAgain erases records, and the callbacks of the messages with the given IDs. The order is that
// of eraseRecordsWithCopies, but no other node is needed unless it has a pending message.
func (e *Eraser) eraseAgain(ctx context.Context, ids []message.ID, records []message.Record) error {
	if len(records) > 0 {
		if err := e.cancelPendingRecords(ctx, records); err != nil {
			return err
		}
		if err := e.eraseStoredCallbacks(ctx, ids); err != nil {
			return err
		}
		if err := e.cfg.Store.EraseMessages(ctx, recordIDs(records)); err != nil {
			return err
		}
	}
	return e.eraseStoredCallbacks(ctx, ids)
}

func (e *Eraser) eraseStoredCallbacks(ctx context.Context, messageIDs []message.ID) error {
	for {
		callbacks, err := e.cfg.Store.ListCallbacks(ctx, messageIDs)
		if err != nil || len(callbacks) == 0 {
			return err
		}
		if err := e.eraseRecords(ctx, callbacks); err != nil {
			return err
		}
	}
}

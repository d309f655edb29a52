package tracking

import (
	"context"
	"errors"
	"fmt"

	"forebay/httpapi/admin"
	"forebay/sink"
	"forebay/wal/message"
)

// A node that does not find the idempotency key of a retry accepts the message again, under another
// ID. The copy that reaches the store first is the original, whichever was accepted first. The ID
// of any other copy is a second ID. A client may know only that ID, so it stands for the original.

// findOriginal is like findRecord, but returns the original if id is a second ID. If retention or
// an erasure has removed the original, it returns the duplicate.
func (t *Tracker) findOriginal(
	ctx context.Context, accountID string, id message.ID, form recordForm,
) (message.Record, error) {
	r, err := t.findRecord(ctx, accountID, id, form)
	if err != nil || !r.IsSecondID() {
		return r, err
	}

	// The store had the original before the duplicate. If it lacks it now, the original's node has
	// nothing to add, and may be lost.
	original, err := t.getLocalMessage(ctx, r.Account, r.DuplicateOf, envelopeOnly)
	if !errors.Is(err, message.ErrNotFound) {
		original, err = t.findRecord(ctx, r.Account, r.DuplicateOf, form)
	}
	if errors.Is(err, message.ErrNotFound) {
		return r, nil
	}
	return original, err
}

// cancelUndrained is like drain.Drain.Cancel, but does not report a message as canceled while
// another node's copy of it can still be sent. The store decides if it can. Without the store, every
// other node must confirm that it has accepted no copy.
func (t *Tracker) cancelUndrained(ctx context.Context, r *message.Record) (message.Record, error) {
	if r.IdempotencyKey == "" {
		return t.cfg.Drain.Cancel(ctx, r.ID)
	}
	if !r.StoredAt.IsZero() {
		return message.Record{}, sink.ErrNotFound
	}
	if t.cfg.Store.Health().Up {
		stored, err := t.cfg.Drain.CancelInStore(ctx, r.ID)
		if err == nil || errors.Is(err, sink.ErrNotFound) {
			return stored, err
		}
	}
	if err := t.checkNoOtherCopy(ctx, r); err != nil {
		return message.Record{}, err
	}
	return t.cfg.Drain.Cancel(ctx, r.ID)
}

// checkNoOtherCopy returns message.ErrUnavailable if another node may have accepted r too.
func (t *Tracker) checkNoOtherCopy(ctx context.Context, r *message.Record) (errs error) {
	keys := []message.IdempotencyKey{r.ScopedIdempotencyKey()}
	req := newNodeRequest(routeIdempotencyKeys, "", keys)
	admin.CallOtherNodes(ctx, t.cfg.Nodes, req, func(statuses []idempotencyKeyStatus, err error) {
		for _, s := range statuses {
			if s.State == idempotencyKeyBeingWritten || s.State == idempotencyKeyAccepted {
				err = errors.New("another node has its idempotency key")
			}
		}
		errs = errors.Join(errs, err)
	})
	if errs != nil {
		// errs is not wrapped, because the client would be told that the message is on another node.
		return fmt.Errorf("%w: the message may have a second ID: %v", message.ErrUnavailable, errs)
	}
	return nil
}

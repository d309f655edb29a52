package tracking

import (
	"context"
	"errors"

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

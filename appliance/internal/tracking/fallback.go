package tracking

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/wal/message"
)

// cancelFallback completes the cancellation of first, which is no longer pending, and for which
// cancelMessage has returned firstErr. The request also succeeds if it cancels the fallback of a
// message that has not arrived.
func (t *Tracker) cancelFallback(ctx context.Context, first *message.Record, firstErr error) error {
	if !first.HasFallback {
		return firstErr
	}
	_, err := t.cancelMessage(ctx, first.Account, first.ID.FallbackID())
	isUnneeded := err == nil && first.DecideFallback() == message.CancelFallback
	if isUnneeded || errors.Is(err, message.ErrNotFound) || errors.Is(err, httpapi.ErrNotCancelable) {
		return firstErr
	}
	return err
}

// pairedResendHistories is like ResendHistories, but an unsuccessful message also counts as arrived
// if the other message of its pair has, or a resend of that one, and as pending while its fallback
// is. A pending resend of the other does not count: if both have failed, either may be the one that
// can reach the recipient.
func (t *Tracker) pairedResendHistories(
	ctx context.Context, accountID string, records []message.Record,
) ([]message.ResendHistory, error) {
	histories, err := t.ResendHistories(ctx, accountID, records)
	if err != nil {
		return nil, err
	}

	var groups []message.ResendGroup
	var pairedHistories []*message.ResendHistory
	for i := range records {
		h := &histories[i]
		if h.Arrived || h.Pending {
			continue
		}
		other, err := t.getOtherOfPair(ctx, accountID, records[i])
		if errors.Is(err, message.ErrNotFound) {
			continue
		}
		if err != nil {
			return nil, fmt.Errorf("get the other message of %s: %w", records[i].ID, err)
		}

		// A first message without its report is why the fallback was needed.
		isUnconfirmed := other.HasFallback && other.DecideFallback() != message.CancelFallback
		h.Arrived = other.Status.IsSuccessful() && !isUnconfirmed
		h.Pending = other.IsFallback && other.Status.IsPending()
		groups, pairedHistories = append(groups, other.ResendGroup()), append(pairedHistories, h)
	}
	if len(groups) == 0 {
		return histories, nil
	}

	resends, err := t.findResendsOnAllNodes(ctx, accountID, groups)
	for i := range resends {
		pairedHistories[i].Arrived = pairedHistories[i].Arrived ||
			!resends[i].ArrivedResendID.IsZero()
	}
	return histories, err
}

// getOtherOfPair returns the fallback or the first message of r, or of the message that r is a
// resend of. The error is message.ErrNotFound if there is none.
func (t *Tracker) getOtherOfPair(
	ctx context.Context, accountID string, r message.Record,
) (_ message.Record, err error) {
	if !r.ResendOf.IsZero() && r.Channel.HasProviders() {
		if r, err = t.Get(ctx, accountID, r.ResendOf); err != nil {
			return r, err
		}
	}
	if id := cmp.Or(r.PairedIDs()); !id.IsZero() {
		return t.Get(ctx, accountID, id)
	}
	return message.Record{}, message.ErrNotFound
}

// addFallbackMessage adds the fallback of r to its view. A list usually has both messages.
func (t *Tracker) addFallbackMessage(
	req *admin.Request, v *httpapi.MessageView, r *message.Record, listed []message.Record,
	listedResends message.Resends,
) {
	if v.Fallback.IsZero() {
		return
	}
	isFallback := func(other message.Record) bool { return other.ID == v.Fallback }
	if i := slices.IndexFunc(listed, isFallback); i >= 0 {
		v.FallbackMessage = new(t.viewWithResends(req, &listed[i], listedResends))
	} else if f, err := t.cfg.Store.GetEnvelope(req.Context(), r.Account, v.Fallback); err == nil {
		if resends, err := t.FindResends(req.Context(), "", f); err == nil {
			v.FallbackMessage = new(t.viewWithResends(req, &f, resends))
		}
	}
}

package reports

import (
	"context"
	"crypto/hmac"
	"errors"
	"fmt"
	"strings"
	"time"

	"forebay/httpapi"
	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// maxConcurrentUnsubscribes limits the unsubscribe requests that use the store at the same time. No
// plan limits a link's first requests, and every recipient of an email has a valid link. The limit
// also bounds the memory for the messages that these requests read.
const maxConcurrentUnsubscribes = 2

// Unsubscribe verifies the token of an unsubscribe link. If confirmed is set, it also adds the
// message's recipient to the account's suppression list, for email that has an unsubscribe link. An
// invalid token yields a problem.NotFound error, and too many repeats a problem.RateLimited error.
// The result is the name of the email's sender, if known.
func (h *Handler) Unsubscribe(ctx context.Context, token string, confirmed bool) (string, error) {
	text, _, _ := strings.Cut(token, ".")
	id, err := message.ParseID(text)
	validToken, signErr := h.cfg.Channels.UnsubscribeToken(id)
	if signErr != nil {
		return "", signErr
	}
	if err != nil || !hmac.Equal([]byte(token), []byte(validToken)) {
		return "", problem.New(problem.NotFound, "This link is invalid or incomplete.")
	}
	return h.unsubscribeRecipient(ctx, id, confirmed)
}

// unsubscribeRecipient is the part of Unsubscribe that uses the store.
func (h *Handler) unsubscribeRecipient(
	ctx context.Context, id message.ID, confirmed bool,
) (sender string, _ error) {
	hook := messageHook{id, hookUnsubscribePage}
	if confirmed {
		hook.kind = hookUnsubscribe
	}
	if err := h.admitMessageHook(hook); err != nil {
		return "", err
	}
	if err := h.unsubscribeSlots.Acquire(ctx, id.String(), 1); err != nil {
		return "", fmt.Errorf("wait for unsubscribe slot: %w", err)
	}
	defer h.unsubscribeSlots.Release(id.String(), 1)
	r, err := h.cfg.Tracker.GetWithContent(ctx, "", id) // an envelope has no from address
	if err == nil && confirmed {
		err = h.suppressBulkEmail(ctx, &r)
	}
	if err == nil || errors.Is(err, message.ErrNotFound) {
		h.messageHookCounts.add(hook, r.Account)
	}
	return h.cfg.Channels.SenderName(&r.Message), err
}

func (h *Handler) suppressBulkEmail(ctx context.Context, r *message.Record) error {
	entry := message.Suppression{Account: r.Account, Address: message.NormalizeAddress(r.To),
		Scope: message.ScopeBulkEmail, Reason: message.ReasonUnsubscribe, CreatedAt: time.Now()}
	effects := emailEffects{tenant: r.Account, suppressions: []message.Suppression{entry}}
	h.addRecipientCallback(&effects, r, httpapi.UpdateTypeRecipientUnsubscribed,
		httpapi.RecipientReportView{Address: entry.Address})
	return h.storeEffects(ctx, &effects)
}

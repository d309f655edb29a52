package tracking

import (
	"context"
	"fmt"
	"strings"

	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/sink"
	"forebay/wal/message"
)

// UpdateSuppressions implements httpapi.MessageService. entries must not be empty.
func (t *Tracker) UpdateSuppressions(ctx context.Context, entries []message.Suppression, maxEntries int) error {
	if maxEntries == 0 {
		return t.cfg.Stops.UpdateList(ctx, entries)
	}
	err := t.ImportSuppressions(ctx, entries, maxEntries)
	if err == nil {
		t.cfg.Stops.RecordAdditions(ctx, entries)
	}
	return err
}

// ImportSuppressions implements httpapi.MessageService. It counts against the account's share of
// concurrent store queries. entries must not be empty.
func (t *Tracker) ImportSuppressions(ctx context.Context, entries []message.Suppression, maxEntries int) error {
	_, err := withQuerySlot(ctx, t, entries[0].Account, func(ctx context.Context) (none struct{}, _ error) {
		// An earlier removal must not be applied after these entries.
		if err := t.cfg.Stops.AwaitLists(ctx); err != nil {
			return none, err
		}
		return none, t.cfg.Store.UpdateSuppressions(ctx, entries, maxEntries)
	})
	return err
}

// ListSuppressions implements httpapi.MessageService. It counts against the account's share of
// concurrent store queries.
func (t *Tracker) ListSuppressions(
	ctx context.Context, account, startAddress string, limit int,
) ([]message.Suppression, error) {
	return withQuerySlot(ctx, t, account, func(ctx context.Context) ([]message.Suppression, error) {
		if err := t.cfg.Stops.AwaitLists(ctx); err != nil {
			return nil, err
		}
		return t.cfg.Store.ListSuppressions(ctx, account, startAddress, limit)
	})
}

// SuppressionView is an element of the response to GET /messages/MESSAGE/suppressions.
type SuppressionView struct {
	message.Suppression
	// Blocks means that the entry would keep a copy of the message from the entry's address.
	Blocks bool `json:"blocks"`
	// IsRemovable means that the caller's role may remove the entry.
	IsRemovable bool `json:"removable"`
}

// mayRemove reports whether a role may remove an entry. Support may correct what a mail server has
// said, but not what a person has decided.
func mayRemove(role string, entry message.Suppression) bool {
	return role == admin.RoleAdmin || role == admin.RoleOperator ||
		(role == admin.RoleSupport && entry.Reason == message.ReasonBounce)
}

func (t *Tracker) listRecipientSuppressions(req *admin.Request) (any, error) {
	id, err := message.ParseID(req.Param("message"))
	if err != nil {
		return nil, message.ErrNotFound
	}
	r, err := t.findOriginal(req.Context(), "", id, envelopeOnly)
	if err != nil {
		return nil, err
	}
	var views []SuppressionView
	for _, address := range r.NormalizedRecipients() {
		entries, err := t.findSuppressions(req.Context(), r.Account, address)
		if err != nil {
			return nil, err
		}
		for _, entry := range entries {
			resent := message.Record{Message: r.Message}
			resent.ApplySuppression(entry)
			views = append(views, SuppressionView{Suppression: entry,
				Blocks:      resent.Status == message.Suppressed,
				IsRemovable: mayRemove(req.Role(), entry)})
		}
	}
	return admin.NewListResponse(views, nil)
}

// findSuppressions returns all entries of a normalized address.
func (t *Tracker) findSuppressions(
	ctx context.Context, account, address string,
) ([]message.Suppression, error) {
	if err := t.cfg.Stops.AwaitLists(ctx); err != nil {
		return nil, err
	}
	return t.cfg.Store.FindSuppressions(ctx, []string{account}, []string{address})
}

func (t *Tracker) deleteSuppression(req *admin.Request) (any, error) {
	account := string(req.Account)
	address := message.NormalizeRecipient(strings.TrimPrefix(req.Param("address"), "/"))
	removal, p := httpapi.ParseSuppressionRemoval(account, address, req.HTTP.URL.RawQuery)
	if p != nil {
		return nil, p
	}

	entries, err := t.findSuppressions(sink.WithDurableReads(req.Context()), account, address)
	if err != nil {
		return nil, err
	}

	// Remove only the scopes that were checked, so that a STOP which arrives meanwhile stays.
	var removals []message.Suppression
	for _, entry := range entries {
		if removal.OnlyScope && entry.Scope != removal.Scope {
			continue
		}
		if !mayRemove(req.Role(), entry) {
			return nil, problem.New(problem.Forbidden, fmt.Sprintf("this token may only lift a "+
				"bounce, but the entry with the scope %s has the reason %s; select another "+
				"scope, or ask an operator", entry.Scope, entry.Reason))
		}
		removals = append(removals, message.Suppression{Account: account, Address: address,
			Scope: entry.Scope, OnlyScope: true})
	}

	if len(removals) == 0 {
		return nil, nil
	}
	return nil, t.UpdateSuppressions(req.Context(), removals, 0)
}

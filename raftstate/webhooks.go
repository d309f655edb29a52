package raftstate

import (
	"context"

	"forebay/raftstate/account"
	"forebay/wal/message"
)

// Webhooks has the secrets that sign what goes to the addresses of accounts themselves. Endpoints
// have their own.
type Webhooks struct{ state *shared }

// WebhookSecret returns the secrets of an account, also if the account was deleted. An account that
// this node has never known is an error, and no reason to give up its webhooks: it may come back
// from a backup.
func (w *Webhooks) WebhookSecret(id message.AccountID) (account.WebhookSecret, error) {
	m, done := w.state.read()
	defer done()
	s, known := m.Accounts.Former[id]
	if r := m.Accounts.Records[id]; r != nil {
		s, known = r.Secret, true
	}
	if !known {
		return s, account.NoAccount(id).Err
	}
	return s, nil
}

// RotateWebhookSecret gives an account another secret. Webhooks are signed with the old one, too,
// for account.RotationGrace.
func (w *Webhooks) RotateWebhookSecret(
	ctx context.Context, id message.AccountID,
) (s account.WebhookSecret, err error) {
	cmd := account.RotateWebhookSecret{Account: id, Secret: message.MintWebhookSecret(), At: wallClock()}
	if err := w.state.change(ctx, "rotate_webhook_secret", cmd); err != nil {
		return s, err
	}
	return w.WebhookSecret(id)
}

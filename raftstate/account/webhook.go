package account

import (
	"forebay/raftstate/secret"
	"forebay/wal/message"
)

// RotationGracePeriod is how long the old API key or webhook secret stays valid after a rotation.
// The period gives all clients time to switch to the replacement.
const RotationGracePeriod = message.RotationGracePeriod

// RotateWebhookSecret replaces an account's webhook signing secret. Applying the same command a
// second time changes nothing.
func (s *State) RotateWebhookSecret(c RotateWebhookSecret) Result {
	r := s.AccountsByID[c.Account]
	if r == nil {
		return AccountNotFoundResult(c.Account)
	}
	r = s.mutableRecord(r)
	r.WebhookSecret = r.WebhookSecret.WithRotatedSecret(c.Secret, c.At)
	return Result{}
}

// ReplaceSecrets replaces each secret of an account, which may have been deleted, with the result
// of replace. It is meant for re-encryption. An unknown ID is ignored.
func (s *State) ReplaceSecrets(id message.AccountID, replace func(secret.Text) secret.Text) {
	if r := s.AccountsByID[id]; r != nil {
		s.mutableRecord(r).WebhookSecret = r.WebhookSecret.MapSecrets(replace)
	}
	if signing, isDeleted := s.DeletedAccountSecrets[id]; isDeleted {
		s.DeletedAccountSecrets[id] = signing.MapSecrets(replace)
	}
}

package account

import "forebay/wal/message"

// RotationGracePeriod is how long the old API key or webhook secret stays valid after a rotation.
// The period gives all clients time to switch to the replacement.
const RotationGracePeriod = message.RotationGracePeriod

// RotateWebhookSecret replaces an account's webhook signing secret. Applying the same command a
// second time changes nothing.
func (s *State) RotateWebhookSecret(c RotateWebhookSecret) Result {
	r := s.AccountsByID.Get(c.Account)
	if r == nil {
		return AccountNotFoundResult(c.Account)
	}
	r = new(*r)
	r.WebhookSecret = r.WebhookSecret.WithRotatedSecret(c.Secret, c.At)
	s.putUnchecked(r)
	return Result{}
}

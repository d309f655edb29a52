package account

import "forebay/wal/message"

const RotationGrace = message.RotationGracePeriod // how long a replaced key or secret is still good, until everybody has the new one

func (s *State) RotateWebhookSecret(c RotateWebhookSecret) Result {
	r := s.Records[c.Account]
	if r == nil {
		return AccountNotFound(c.Account)
	}
	r = s.copyOnWrite(r)
	r.WebhookSecret = r.WebhookSecret.Rotated(c.Secret, c.At)
	return Result{}
}

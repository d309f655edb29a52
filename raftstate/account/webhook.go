package account

import "forebay/wal/message"

const RotationGrace = message.RotationGracePeriod // how long a replaced key or secret is still good, until everybody has the new one

func (s *State) RotateWebhookSecret(c RotateWebhookSecret) Result {
	r := s.Records[c.Account]
	if r == nil {
		return NoAccount(c.Account)
	}
	r = s.own(r)
	r.Secret = r.Secret.Rotated(c.Secret, c.At)
	return Result{}
}

package pace

import (
	"errors"
	"time"
)

// refusalTTL is how long Health.Refusal lasts if the provider gets no more messages.
const refusalTTL = 24 * time.Hour

var errThrottlesEverything = errors.New("it is rate limiting every request")

// refusalStreak describes the first attempts that a provider has refused since it last accepted a
// message. Unlike an outage, it includes the responses that blame the recipient.
type refusalStreak struct {
	recipients  recipientSet
	soleAccount string // empty if the messages belong to several accounts
	lastAt      time.Time
	startedAt   time.Time
	lastErr     error
	hasCritical bool
}

func (s *refusalStreak) extend(r *Request, err error, now time.Time) {
	if len(s.recipients) == 0 {
		s.soleAccount, s.startedAt = r.Account, now
	} else if s.soleAccount != r.Account {
		s.soleAccount = ""
	}
	s.recipients.add(r.Recipient)
	s.lastErr, s.lastAt = err, now
	s.hasCritical = s.hasCritical || r.IsCritical
}

// isWorthReporting reports whether the streak is long enough for Health.Refusal. Three failures in
// a row normally raise an alert, but not if the fallback has delivered a critical one among them.
func (s *refusalStreak) isWorthReporting() bool {
	const failuresForAlert = 3
	return s.recipients.hasMany() || (s.hasCritical && len(s.recipients) >= failuresForAlert)
}

// isOfOtherAccount reports whether all of the messages belong to a single other account.
func (s *refusalStreak) isOfOtherAccount(account string) bool {
	return s.soleAccount != "" && s.soleAccount != account
}

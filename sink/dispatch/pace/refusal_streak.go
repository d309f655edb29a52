package pace

// refusalStreak describes the messages that a provider has refused at their first attempt there,
// since it last accepted one. Unlike an outage, it includes the responses that blame the recipient,
// and the messages that other providers have passed on.
type refusalStreak struct {
	recipients  recipientSet
	soleAccount string // empty if the messages belong to several accounts
}

func (s *refusalStreak) extend(r *Request) {
	if len(s.recipients) == 0 {
		s.soleAccount = r.Account
	} else if s.soleAccount != r.Account {
		s.soleAccount = ""
	}
	s.recipients.add(r.Recipient)
}

// isOfOtherAccount reports whether all of the messages belong to a single other account.
func (s *refusalStreak) isOfOtherAccount(account string) bool {
	return s.soleAccount != "" && s.soleAccount != account
}

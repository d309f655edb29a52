package delivery

import (
	"cmp"
	"hash/crc32"
	"slices"

	"forebay/sink"
	"forebay/wal/message"
)

// minFailedRecipients is how many recipients' messages must fail in a row.
const minFailedRecipients = 3

// failureStreak holds the last minExcessFailures messages that have failed, oldest first. Unlike
// the counts of arrivals, it learns from retries and expiry, so it fills again after a restart.
type failureStreak []failedMessage

// failedMessage has checksums in place of IDs and addresses.
type failedMessage struct {
	// Since is when the message began to fail, in Unix milliseconds. Were it the last attempt, the
	// retries of a few undeliverable messages would form a streak between any two arrivals.
	Since     int64  `json:"since"`
	ID        uint32 `json:"id"`
	Account   uint32 `json:"account"`
	Recipient uint32 `json:"recipient,omitzero"` // zero if the message is probably at fault
}

// newFailedMessage describes a message that has failed. It returns false if the failure does not
// count toward a streak, because it is common while a provider works.
func newFailedMessage(r *message.Record, hadFailed bool) (_ failedMessage, counts bool) {
	m := failedMessage{
		Since:     max(r.AcceptedAt().UnixMilli(), r.DueAt().UnixMilli()),
		ID:        crc32.ChecksumIEEE(r.ID[:]),
		Account:   crc32.ChecksumIEEE([]byte(r.Account)),
		Recipient: crc32.ChecksumIEEE([]byte(r.To)),
	}

	attempts := r.Attempts
	if len(attempts) > 0 && attempts[0].Number <= 1 { // old attempts are dropped
		m.Since = attempts[0].At.UnixMilli()
	}

	last := attempts[max(0, len(attempts)-1):]
	isUnclassified := sink.OutcomeUnclassifiedFailure.CountIn(last) > 0
	switch err := r.Error; {
	case err == nil, err.Message == sink.NoRouteText, err.Message == sink.ExpiredText,
		err.Code == "recipient_rate_limited", err.Code == "from_not_allowed",
		err.Code == settingsRemoved.Code:
		return m, false
	// A mistyped domain and an address on the provider's suppression list bounce in this way.
	case err.Code == message.ReasonBounce && err.Category == "channel":
		return m, false
	// A plain 550 in reply to RCPT is usually about the address.
	case isUnclassified && r.Channel == message.ChannelEmail && err.Category == "recipient",
		!isUnclassified && err.Category == "content":
		m.Recipient = 0
		return m, hadFailed
	case isUnclassified:
		return m, true // the category is only a guess
	default:
		return m, slices.Contains(providerCategories, err.Category)
	}
}

var providerCategories = []string{"channel", "account", "throttle", "lifecycle"}

// with adds the messages that s lacks. It may modify s.
func (s failureStreak) with(messages ...failedMessage) failureStreak {
	for _, m := range messages {
		if !slices.ContainsFunc(s, func(other failedMessage) bool { return other.ID == m.ID }) {
			s = append(s, m)
		}
	}
	slices.SortFunc(s, func(a, b failedMessage) int { return cmp.Compare(a.Since, b.Since) })
	return slices.Delete(s, 0, max(0, len(s)-minExcessFailures))
}

// judge reports whether the streak is long enough to blame the provider, and whether it is also
// more than one account's.
func (s failureStreak) judge() (isLong, spansAccounts bool) {
	recipients, accounts := map[uint32]bool{}, map[uint32]bool{}
	for _, m := range s {
		recipients[m.Recipient], accounts[m.Account] = true, true
	}
	delete(recipients, 0)
	isLong = len(recipients) >= minFailedRecipients || len(s) >= minExcessFailures
	return isLong, isLong && len(accounts) > 1
}

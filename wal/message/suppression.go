package message

import (
	"cmp"
	"strings"
	"time"
)

// Suppression is an entry in an account's suppression list, the addresses to which nothing is sent.
type Suppression struct {
	Account   string    `json:"-"`
	Address   string    `json:"address"`    // as returned by NormalizeRecipient
	Reason    string    `json:"reason"`     // one of SuppressionReasons; empty removes the entry
	CreatedAt time.Time `json:"created_at"` // when the entry was added, in whole seconds
}

// Reasons for suppressing an address. Some are also used as Failure codes.
const (
	ReasonBounce    = "bounce"
	ReasonComplaint = "complaint"
	// ReasonUnsubscribe marks a recipient who has unsubscribed. A suppression list entry with this
	// reason does not block messages with critical priority. If the recipient is already on the
	// list for another reason, unsubscribing does not replace that entry.
	ReasonUnsubscribe = "unsubscribe"
	ReasonManual      = "manual"
)

// SuppressionReasons lists all valid values of Suppression.Reason.
var SuppressionReasons = []string{ReasonBounce, ReasonComplaint, ReasonUnsubscribe, ReasonManual}

// NormalizeAddress returns the canonical form of an address for suppression lists. It returns "" if
// the address is neither an email address nor a phone number.
func NormalizeAddress(address string) string {
	if CheckPhoneNumber(address) == "" {
		return address
	}
	address, _, _ = ParseEmail(address)
	return strings.ToLower(address)
}

// NormalizeRecipient is like NormalizeAddress, but also accepts the opaque recipient IDs that HTTP
// providers and WhatsApp use (see CheckRecipientID). It returns such an ID in lowercase. It returns
// "" if recipient is neither a valid address nor a valid ID.
func NormalizeRecipient(recipient string) string {
	address := NormalizeAddress(recipient)
	if address == "" && CheckRecipientID(recipient) == "" {
		return strings.ToLower(recipient)
	}
	return address
}

// NormalizedRecipients returns the message's To, CC and BCC addresses in the form used by
// suppression lists. It returns nil if the channel does not use a suppression list.
func (m *Message) NormalizedRecipients() (addresses []string) {
	if !m.Channel.UsesSuppressionList() {
		return nil
	}
	addresses = m.Recipients()
	for i, address := range addresses {
		if m.Channel != ChannelHTTP && isASCII(address) && !strings.HasPrefix(address, `"`) {
			// The address was validated when the message was accepted, so lowercasing it is enough.
			addresses[i] = strings.ToLower(address)
		} else {
			// Keep the recipient unchanged if it cannot be normalized. A test message on the http
			// channel may have any text as its recipient.
			addresses[i] = cmp.Or(NormalizeRecipient(address), address)
		}
	}
	return addresses
}

// ApplySuppression gives the message the final status Suppressed. entry is the suppression list
// entry that matched one of the message's recipients. There are three exceptions:
//
//   - A message with RecipientStates only leaves out that recipient, as long as others remain.
//   - A message with critical priority ignores an entry whose reason is ReasonUnsubscribe.
//   - A test message ignores all entries. Its status would otherwise reveal to a test key who is on
//     the list.
func (r *Record) ApplySuppression(entry Suppression) {
	if r.Test || entry.Reason == ReasonUnsubscribe && r.Priority == Critical {
		return
	}
	failure := &Failure{Code: "suppressed", Category: "recipient",
		Message: entry.Address + " is on the account's suppression list (" + entry.Reason + ")."}
	if len(r.RecipientStates) > 0 {
		r.suppressRecipient(entry.Address, failure)
		return
	}
	r.State = r.State.AsCanceled()
	r.Status, r.FailedAt, r.Error = Suppressed, time.Now().UTC().Truncate(time.Millisecond), failure
}

// suppressionReasonByCode lists the Failure codes that add a recipient to the account's suppression
// list. It maps each code to the reason that is recorded in the suppression entry.
//
// A channel may give a failure that is not retryable one of these codes only on evidence that the
// address does not exist, or that the recipient wants no more messages. For CodeOptedOut, see
// SuppressRuleText.
var suppressionReasonByCode = map[string]string{
	ReasonBounce:        ReasonBounce,
	"invalid_recipient": ReasonBounce,
	ReasonComplaint:     ReasonComplaint,
	CodeOptedOut:        ReasonUnsubscribe,
}

// CodeOptedOut is the Failure code of a message whose recipient has opted out at the provider. It
// says nothing about the provider's health. Forebay would not see such an opt-out lifted, so it
// leaves the enforcement to the provider.
const CodeOptedOut = "opted_out"

// SuppressRuleText is the Message of the only failure with CodeOptedOut that adds the recipient to
// the suppression list: that of an HTTP provider's rule with the outcome suppress. Clients rely on
// the code, and the encoding of a Failure has no other field that could tell the two apart.
const SuppressRuleText = "The recipient no longer accepts messages from this sender."

// IsOptOut reports whether f, which may be nil, has the code CodeOptedOut.
func (f *Failure) IsOptOut() bool { return f != nil && f.Code == CodeOptedOut }

// SuppressionForFailure returns the entry to add to the suppression list because the message could
// not be delivered. It returns the zero value if no address should be suppressed. A message with
// the status Failed and several recipients yields no entry, because Forebay cannot tell which
// recipient the provider rejected. Neither does any message with RecipientStates.
func (r *Record) SuppressionForFailure() Suppression {
	f := r.Error
	if f == nil || f.Retryable || suppressionReasonByCode[f.Code] == "" || r.Test ||
		len(r.RecipientStates) > 0 || !r.Channel.UsesSuppressionList() ||
		f.IsOptOut() && f.Message != SuppressRuleText {
		return Suppression{}
	}
	if r.Status == Undelivered || r.Status == Failed && r.RecipientCount() == 1 {
		reason := suppressionReasonByCode[f.Code]
		return Suppression{r.Account, NormalizeRecipient(r.To), reason, time.Now()}
	}
	return Suppression{}
}

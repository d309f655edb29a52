package message

import (
	"slices"
	"strings"
	"time"
)

// Suppression is an entry of an account's list of addresses to which nothing is sent.
type Suppression struct {
	Account   string    `json:"-"`
	Address   string    `json:"address"`    // in the form of NormalizeAddress
	Reason    string    `json:"reason"`     // one of Reasons; empty takes the address off the list
	CreatedAt time.Time `json:"created_at"` // when it came on the list; kept to the second
}

// Why an address is on a list. Some are codes of failures, too.
const (
	ReasonBounce      = "bounce"
	ReasonComplaint   = "complaint"
	ReasonUnsubscribe = "unsubscribe" // does not stop critical messages, nor replace another reason
	ReasonManual      = "manual"
)

var SuppressionReasons = []string{ReasonBounce, ReasonComplaint, ReasonUnsubscribe, ReasonManual} // all of them

// NormalizeAddress returns the form in which lists have an address. It is empty if that is neither an
// e-mail address nor a phone number.
func NormalizeAddress(address string) string {
	if CheckPhone(address) == "" {
		return address
	}
	address, _, _ = ParseEmail(address)
	return strings.ToLower(address)
}

// NormalizedRecipients returns the addresses that the message goes to, as lists have them.
func (m *Message) NormalizedRecipients() (addresses []string) {
	if !m.Channel.UsesSuppressionList() {
		return nil
	}
	addresses = []string{m.To}
	if m.Parts != nil {
		addresses = slices.Concat(addresses, m.Parts.CC, m.Parts.BCC)
	}
	for i, address := range addresses {
		if isASCII(address) && !strings.HasPrefix(address, `"`) {
			addresses[i] = strings.ToLower(address) // it was checked when the message was accepted
		} else {
			addresses[i] = NormalizeAddress(address)
		}
	}
	return addresses
}

// Suppress ends the message, as an address that it goes to is on the list. Critical messages ignore
// an unsubscription.
func (r *Record) Suppress(entry Suppression) {
	if entry.Reason != ReasonUnsubscribe || r.Priority != Critical {
		r.State = r.State.AsCanceled()
		r.Status, r.FailedAt = Suppressed, time.Now().UTC().Truncate(time.Millisecond)
		r.Error = &Failure{Code: "suppressed", Category: "recipient",
			Message: entry.Address + " is on the account's suppression list (" + entry.Reason + ")."}
	}
}

// suppressionReasonByCode are the codes of failures that put the recipient on the account's list.
var suppressionReasonByCode = map[string]string{
	ReasonBounce:        ReasonBounce,
	"invalid_recipient": ReasonBounce,
	ReasonComplaint:     ReasonComplaint,
	"opted_out":         ReasonUnsubscribe,
}

// ImpliedSuppression returns what the end of a message adds to its account's list; nothing if it has no
// reason. If several recipients were refused together, nobody knows which one it was.
func (r *Record) ImpliedSuppression() Suppression {
	f := r.Error
	if f == nil || f.Retryable || suppressionReasonByCode[f.Code] == "" || r.Test {
		return Suppression{}
	}
	if r.Status == Undelivered || r.Status == Failed && r.RecipientCount() == 1 {
		return Suppression{r.Account, NormalizeAddress(r.To), suppressionReasonByCode[f.Code], time.Now()}
	}
	return Suppression{}
}

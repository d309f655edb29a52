package message

import (
	"slices"
	"strings"
	"time"
)

// Suppression is an entry of an account's list of addresses to which nothing is sent.
type Suppression struct {
	Account string    `json:"-"`
	Address string    `json:"address"`    // in the form of ListedAs
	Reason  string    `json:"reason"`     // one of Reasons; empty takes the address off the list
	At      time.Time `json:"created_at"` // when it came on the list; kept to the second
}

// Why an address is on a list. Some are codes of failures, too.
const (
	Bounced      = "bounce"
	Complained   = "complaint"
	Unsubscribed = "unsubscribe" // does not stop critical messages, nor replace another reason
	Manual       = "manual"
)

var Reasons = []string{Bounced, Complained, Unsubscribed, Manual} // all of them

// ListedAs returns the form in which lists have an address. It is empty if that is neither an
// e-mail address nor a phone number.
func ListedAs(address string) string {
	if CheckPhone(address) == "" {
		return address
	}
	address, _, _ = ParseEmail(address)
	return strings.ToLower(address)
}

// Listed returns the addresses that the message goes to, as lists have them.
func (m *Message) Listed() (all []string) {
	if !m.Channel.Suppresses() {
		return nil
	}
	all = []string{m.To}
	if m.Parts != nil {
		all = slices.Concat(all, m.Parts.CC, m.Parts.BCC)
	}
	for i, address := range all {
		if isASCII(address) && !strings.HasPrefix(address, `"`) {
			all[i] = strings.ToLower(address) // it was checked when the message was accepted
		} else {
			all[i] = ListedAs(address)
		}
	}
	return all
}

// Suppress ends the message, as an address that it goes to is on the list. Critical messages ignore
// an unsubscription.
func (r *Record) Suppress(l Suppression) {
	if l.Reason != Unsubscribed || r.Priority != Critical {
		r.State = r.State.Canceled()
		r.Status, r.FailedAt = Suppressed, time.Now().UTC().Truncate(time.Millisecond)
		r.Error = &Failure{Code: "suppressed", Category: "recipient",
			Message: l.Address + " is on the account's suppression list (" + l.Reason + ")."}
	}
}

// ends are the codes of failures that put the recipient on the account's list.
var ends = map[string]string{
	Bounced:             Bounced,
	"invalid_recipient": Bounced,
	Complained:          Complained,
	"opted_out":         Unsubscribed,
}

// Suppression returns what the end of a message adds to its account's list; nothing if it has no
// reason. If several recipients were refused together, nobody knows which one it was.
func (r *Record) Suppression() Suppression {
	f := r.Error
	if f == nil || f.Retryable || ends[f.Code] == "" || r.Test {
		return Suppression{}
	}
	if r.Status == Undelivered || r.Status == Failed && r.Recipients() == 1 {
		return Suppression{r.Account, ListedAs(r.To), ends[f.Code], time.Now()}
	}
	return Suppression{}
}

package message

import (
	"cmp"
	"errors"
	"strings"
	"time"
)

// Suppression is an entry in an account's suppression list, the addresses to which messages are not
// sent. An address has at most one entry for each combination of Scope and Provider, and the
// entries are independent of each other.
type Suppression struct {
	Account string `json:"-"`
	Address string `json:"address"` // as returned by NormalizeRecipient
	// Reason is one of SuppressionReasons. In a change, an empty Reason removes all entries of the
	// address, but see OnlyScope.
	Reason    string           `json:"reason"`
	CreatedAt time.Time        `json:"created_at"` // when the entry was added, in whole seconds
	Scope     SuppressionScope `json:"scope" since:"2"`
	// Provider is the provider through which the recipient replied STOP, and through which START
	// removes the entry. It is empty for all other entries. It requires ScopeSMS or, from format
	// version 5 on, ScopeAll. A further STOP advances CreatedAt, so that a START which came between
	// the two cannot remove the entry.
	Provider string `json:"provider,omitzero" since:"2"`
	// OnlyScope limits a removal to the entries whose scope is Scope, whatever their Provider.
	OnlyScope bool `json:"-" db:"-"`
}

// ProvidersAccount is the Account of the entries that say who has opted out at a provider. They bar
// that provider's fallbacks for all accounts, and suppress nothing. No real account can have that
// name.
const ProvidersAccount = "(providers)"

// IsPlain reports whether the entry has neither a scope nor a provider. The stores keep such
// entries apart from the others.
func (s *Suppression) IsPlain() bool { return s.Scope == ScopeAll && s.Provider == "" }

// Cursor returns the entry's position in its list, which is ordered by address, scope and provider.
// An address alone is the position of its first entry. No address contains a comma.
func (s *Suppression) Cursor() string {
	return strings.TrimRight(s.Address+","+string(s.Scope)+","+s.Provider, ",")
}

// ParseSuppressionCursor returns the address, scope and provider that a cursor consists of.
func ParseSuppressionCursor(cursor string) Suppression {
	address, rest, _ := strings.Cut(cursor, ",")
	scope, provider, _ := strings.Cut(rest, ",")
	return Suppression{Address: address, Scope: SuppressionScope(scope), Provider: provider}
}

// SuppressionScope says which messages to its address a Suppression blocks.
type SuppressionScope string

// The scopes. The values are stored.
const (
	ScopeAll       SuppressionScope = ""           // every channel; named "all"
	ScopeBulkEmail SuppressionScope = "bulk_email" // email that has an unsubscribe link
	ScopeSMS       SuppressionScope = "sms"        // the http channel, through any provider
)

func (s SuppressionScope) String() string { return cmp.Or(string(s), "all") }

// MarshalText returns the scope's name.
func (s SuppressionScope) MarshalText() ([]byte, error) { return []byte(s.String()), nil }

// UnmarshalText parses a scope's name.
func (s *SuppressionScope) UnmarshalText(name []byte) error {
	*s = SuppressionScope(name)
	switch *s {
	case "all":
		*s = ScopeAll
	case ScopeBulkEmail, ScopeSMS:
	default:
		return errors.New("unknown suppression scope")
	}
	return nil
}

// SuppressionScope returns the narrowest scope that includes the message. Only entries with that
// scope or with ScopeAll can block it. The message must have its Parts.
func (m *Message) SuppressionScope() SuppressionScope {
	switch {
	case m.IsSMS():
		return ScopeSMS
	case m.Channel == ChannelEmail && m.Parts != nil && m.Parts.hasUnsubscribeLink():
		return ScopeBulkEmail
	}
	return ScopeAll
}

// IsBlockedOnlyByPlainEntries reports whether a check of the message can skip all entries that have
// a scope or a provider. The message must have its Parts.
func (m *Message) IsBlockedOnlyByPlainEntries() bool {
	return m.Channel != ChannelWhatsApp && m.SuppressionScope() == ScopeAll
}

// SentThrough returns where the recipient's STOP would arrive: the name of an HTTP provider, or the
// ID of a WhatsApp number. It returns "" if the record does not say.
func (r *Record) SentThrough() string {
	if r.Channel.Transport() == ChannelHTTP {
		return r.CurrentProvider
	}
	if numberID, _, found := strings.Cut(r.ProviderID, " "); found && r.Channel == ChannelWhatsApp {
		return numberID
	}
	return ""
}

func (p *ChannelFields) hasUnsubscribeLink() bool {
	for name := range p.Headers {
		if strings.EqualFold(name, "List-Unsubscribe") {
			return true
		}
	}
	return p.AddUnsubscribeLink
}

// Reasons for suppressing an address. Some are also used as Failure codes.
const (
	// ReasonBounce never replaces another reason, because support staff may lift a bounce.
	ReasonBounce    = "bounce"
	ReasonComplaint = "complaint"
	// ReasonUnsubscribe marks a recipient who has unsubscribed. A suppression list entry with this
	// reason and ScopeAll does not block messages with critical priority. Unsubscribing
	// replaces only a bounce, so that it is not lifted with the bounce.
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
		if m.Channel.Transport() != ChannelHTTP && isASCII(address) &&
			!strings.HasPrefix(address, `"`) {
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
// entry that matched one of the message's recipients. There are four exceptions:
//
//   - A message ignores an entry whose scope does not include it.
//   - A message with RecipientStates only leaves out that recipient, as long as others remain.
//   - A message with critical priority ignores an entry with ScopeAll and ReasonUnsubscribe.
//   - A test message ignores all entries. Its status would otherwise reveal to a test key who is on
//     the list.
func (r *Record) ApplySuppression(entry Suppression) {
	if r.IsExemptFrom(entry) {
		return
	}

	cause := entry.Reason
	if entry.Scope != ScopeAll {
		cause += ", scope " + string(entry.Scope)
	}
	failure := &Failure{Code: "suppressed", Category: "recipient",
		Message: entry.Address + suppressedText + cause + ")."}
	if len(r.RecipientStates) > 0 {
		r.suppressRecipient(entry.Address, failure)
		return
	}
	r.State = r.State.AsCanceled()
	r.Status, r.FailedAt, r.Error = Suppressed, time.Now().UTC().Truncate(time.Millisecond), failure
}

// IsExemptFrom reports whether the message ignores an entry of its recipient; see
// Record.ApplySuppression.
func (m *Message) IsExemptFrom(entry Suppression) bool {
	if entry.Scope != ScopeAll {
		return m.Test || entry.Scope != m.SuppressionScope()
	}
	return m.Test || (entry.Reason == ReasonUnsubscribe && m.Priority == Critical)
}

// suppressedText precedes the entry's reason, for which a Failure has no field.
const suppressedText = " is on the account's suppression list ("

func (f *Failure) isSuppressedForBounce() bool {
	return f != nil && strings.Contains(f.Message, suppressedText+ReasonBounce)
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
// leaves the enforcement to the provider; but see ProvidersAccount.
const CodeOptedOut = "opted_out"

// SuppressRuleText is the Message of the only failure with CodeOptedOut that adds the recipient to
// the suppression list: that of an HTTP provider's rule with the outcome suppress. Clients rely on
// the code, and the encoding of a Failure has no other field that could tell the two apart.
const SuppressRuleText = "The recipient no longer accepts messages from this sender."

// IsOptOut reports whether f, which may be nil, has the code CodeOptedOut.
func (f *Failure) IsOptOut() bool { return f != nil && f.Code == CodeOptedOut }

// UnregisteredText is the Message of the only failure with the code invalid_recipient that
// suppresses nobody: that of an HTTP provider's rule with the outcome unregistered. A device can
// register again under the same ID. As with SuppressRuleText, only the text tells the two apart.
const UnregisteredText = "The device is not registered for push notifications."

// IsUnregistered reports whether f, which may be nil, is the failure of a dead push token.
func (f *Failure) IsUnregistered() bool { return f != nil && f.Message == UnregisteredText }

// SuppressionForFailure returns the entry to add to the suppression list because the message could
// not be delivered. It returns the zero value if no address should be suppressed. A message with
// the status Failed and several recipients yields no entry, because Forebay cannot tell which
// recipient the provider rejected. Neither does any message with RecipientStates.
func (r *Record) SuppressionForFailure() Suppression {
	if (r.Error.IsOptOut() && r.Error.Message != SuppressRuleText) || r.Error.IsUnregistered() {
		return Suppression{}
	}
	f := r.Error
	if f == nil || f.Retryable || suppressionReasonByCode[f.Code] == "" || r.Test ||
		len(r.RecipientStates) > 0 || !r.Channel.UsesSuppressionList() {
		return Suppression{}
	}
	if r.Status == Undelivered || (r.Status == Failed && r.RecipientCount() == 1) {
		entry := Suppression{Account: r.Account, Address: NormalizeRecipient(r.To),
			Reason: suppressionReasonByCode[f.Code], CreatedAt: time.Now()}
		if entry.Reason == ReasonComplaint && r.SuppressionScope() == ScopeBulkEmail {
			entry.Scope = ScopeBulkEmail // as if the recipient had used the unsubscribe link
		}
		return entry
	}
	return Suppression{}
}

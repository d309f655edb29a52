package stop

import (
	"fmt"
	"slices"
	"time"

	"forebay/wal/message"
)

// ErrNotRecorded means that the cluster has no quorum, or that its upgrade is not finalized.
var ErrNotRecorded = fmt.Errorf("the journal of stops cannot be written: %w", message.ErrUnavailable)

// Stop is one entry of the journal. At most one of IDs, Cutoff, Entries, Open, Start and Forget is
// set. A stop with none has no effect: its content was erased, already lifted, or a repeated START.
// A Stop in the journal is immutable.
type Stop struct {
	// Position orders the stops. The journal sets it, and it keeps increasing across restores.
	Position uint64 `json:"position,omitzero"`
	// AddedAtMillis is the cluster time at which the journal added the stop.
	AddedAtMillis uint64 `json:"added_at,omitzero"`
	// Nonce is random. The journal ignores a stop whose Nonce it already has.
	Nonce uint64    `json:"nonce"`
	At    time.Time `json:"at"` // when the request arrived, by its node's clock
	// Account is the account whose share of the journal the stop uses, and the only one whose
	// messages it can cover. It is empty for an operator's erasure or cancellation by ID, and for a
	// keyword at a shared number.
	Account string `json:"account,omitzero"`

	// IDs cancels messages, with their fallbacks and their deliveries.
	IDs []message.ID `json:"ids,omitzero"`
	// Copies also cancels the other IDs under which the one message in IDs was accepted.
	Copies *Copies `json:"copies,omitzero"`
	Cutoff *Cutoff `json:"cutoff,omitzero"`
	// Erases means that the messages which IDs or Cutoff cover are erased too. Such a Cutoff has no
	// ClientRef, and also covers callbacks.
	Erases bool `json:"erases,omitzero"`

	// Entries has up to MaxEntries changes to suppression lists: only additions, or only removals.
	Entries []ListChange `json:"entries,omitzero"`
	// Open is a STOP whose accounts are not all known.
	Open *Sender `json:"open,omitzero"`
	// IsLate means that the additions in Entries, or Open, are recorded some time after At. The
	// journal then leaves out what a START or a removal has lifted since At.
	IsLate bool    `json:"late,omitzero"`
	Start  *Start  `json:"start,omitzero"`
	Forget *Forget `json:"forget,omitzero"`
}

// MaxEntries is the most list changes or IDs that one stop has.
const MaxEntries = 1000

// Copies identifies the messages that retries of one request have left on different nodes.
type Copies struct {
	// KeyHash is the result of HashKey. An idempotency key can contain personal data.
	KeyHash string `json:"key_hash"`
	// Window is how far apart two IDs can be that a key links. Later, the key may be used again.
	Window time.Duration `json:"window"`
}

// Cutoff cancels what an account had submitted when the request arrived.
type Cutoff struct {
	ClientRef string       `json:"client_ref,omitzero"` // empty for all of the account's messages
	Mode      message.Mode `json:"mode,omitzero"`
	// LastIDs has the last ID of each node that responded. Only the messages of the other nodes are
	// judged by the clock.
	LastIDs []message.ID `json:"last_ids,omitzero"`
}

// ListChange is a message.Suppression that is encoded with all of its fields.
type ListChange struct {
	Account   string                   `json:"account"`
	Address   string                   `json:"address"`
	Reason    string                   `json:"reason,omitzero"`
	CreatedAt time.Time                `json:"created_at,omitzero"`
	Scope     message.SuppressionScope `json:"scope,omitzero"`
	Provider  string                   `json:"provider,omitzero"`
	OnlyScope bool                     `json:"only_scope,omitzero"`
}

// Sender is a person who has sent a keyword through a provider.
type Sender struct {
	Provider string `json:"provider"`
	// PhoneNumber is in E.164 format. On WhatsApp, it may also be a user ID in lowercase.
	PhoneNumber string `json:"phone_number"`
	// NumberID is the ID of the WhatsApp number to which the person has written. It is empty for SMS.
	NumberID string `json:"number_id,omitzero"`
}

// IsOnWhatsApp reports whether the keyword came by WhatsApp, and not by SMS.
func (s Sender) IsOnWhatsApp() bool { return s.NumberID != "" }

// Scope returns the scope of the entries that the sender's STOP adds.
func (s Sender) Scope() message.SuppressionScope {
	if s.IsOnWhatsApp() {
		return message.ScopeAll
	}
	return message.ScopeSMS
}

// Keyword is the reply STOP or START. Providers repeat their requests. In doubt, the person
// stays opted out: every STOP applies, but a START applies only once, and only to the STOPs that
// were received before it.
type Keyword struct {
	Sender Sender
	// Owner is the account to whose own number the person has written, and the only one that the
	// keyword concerns. It is empty for a shared number.
	Owner      string
	ReceivedAt time.Time
}

// Start is the keyword START. It lifts the sender's STOPs up to Stop.At.
type Start struct {
	Sender Sender `json:"sender"`
	// Key is the same for each repeat of the reply, which a store ignores for KeyTTL.
	Key    string        `json:"key"`
	KeyTTL time.Duration `json:"key_ttl"`
}

// Forget removes an erased person from the journal, and from every suppression list.
type Forget struct {
	// Address and Campaigns say what the journal must remove. It keeps neither field.
	Address   string     `json:"address,omitzero"`
	Campaigns []Campaign `json:"campaigns,omitzero"` // those whose last message has been erased
	// AddressHash is a keyed hash of Address, by which the entries are found after a restore.
	AddressHash string `json:"address_hash,omitzero"`
	// FirstUnseen is the first position whose effect the erasure may have missed, or 0. If a stop from there
	// on names Address, the person may have opted out meanwhile, and the Forget has no effect.
	FirstUnseen uint64 `json:"first_unseen,omitzero"`
	// ServerID is the database server on which the erasure has already removed the entries.
	ServerID string `json:"server_id,omitzero"`
}

// Campaign names the messages of an account that share a client_ref.
type Campaign struct {
	Account   string `json:"account"`
	ClientRef string `json:"client_ref"`
}

// IsCancellation reports whether s cancels or erases messages.
func (s *Stop) IsCancellation() bool { return len(s.IDs) > 0 || s.Cutoff != nil }

func (s *Stop) isErasure() bool { return s.Erases || s.Forget != nil }

func (s *Stop) changesLists() bool {
	return len(s.Entries) > 0 || s.Open != nil || s.Start != nil || s.Forget != nil
}

// sender returns the person who has sent an open STOP or a START, and nil for other stops.
func (s *Stop) sender() *Sender {
	if s.Start != nil {
		return &s.Start.Sender
	}
	return s.Open
}

// withoutEffect returns what the journal keeps of s to recognize a repeated command.
func (s *Stop) withoutEffect() *Stop {
	return &Stop{Position: s.Position, AddedAtMillis: s.AddedAtMillis, Nonce: s.Nonce, At: s.At, Account: s.Account}
}

// withoutEntries returns a copy of s without the entries for which isOmitted is true.
func (s *Stop) withoutEntries(isOmitted func(ListChange) bool) *Stop {
	rest := *s
	rest.Entries = slices.Clone(slices.DeleteFunc(slices.Clone(s.Entries), isOmitted))
	if len(rest.Entries) == 0 {
		return s.withoutEffect()
	}
	return &rest
}

// IsLift reports whether s is a START or a removal, which lets messages be sent again.
func (s *Stop) IsLift() bool {
	return s.Start != nil || (len(s.Entries) > 0 && s.Entries[0].Reason == "")
}

// IsAfter reports whether a message was accepted before s, which must have a Cutoff.
func (s *Stop) IsAfter(id message.ID) bool { return compareAcceptance(id, s.lastCovered(id)) <= 0 }

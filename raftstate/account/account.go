// Package account says who may use the appliance: accounts, their plans and their API keys, and
// operators.
//
// State is a pure state machine: the same commands in the same order make the same State on every
// node, byte for byte in its snapshot. So it has no clock and no random numbers (times, ids and
// secrets come with the commands), does no I/O, and never depends on the order of a map.
//
// A command is checked in two places. Its Validate looks at the command alone, and only the leader
// and the node that proposes it call it. The State's method decides only what depends on the state.
// So the rules of Validate (what a URL is, what is printable) can change with a release, and nodes
// of two releases still come to the same state.
package account

import (
	"cmp"
	"crypto/subtle"
	"fmt"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"forebay/raftstate/rejection"
	"forebay/wal/message"
)

// Version grows with each change. Clients see it as an ETag.
type Version uint64

func (v Version) ETag() string { return fmt.Sprintf("%q", fmt.Sprint(uint64(v))) }

// Account is what is stored of an account, and what operators see of it.
type Account struct {
	ID          string    `json:"id"`
	Name        string    `json:"name"`
	Tier        string    `json:"plan"`                  // the name of its plan
	CallbackURL string    `json:"callback_url,omitzero"` // the node that proposes it has checked it
	TimeZone    string    `json:"time_zone,omitzero"`    // in which the days and months of its quotas begin; empty means UTC
	Senders     string    `json:"providers,omitzero"`    // names with commas, preferred one first; empty means the plan's
	Suspended   bool      `json:"suspended"`
	CreatedAt   time.Time `json:"created_at"` // UTC, whole milliseconds
	Keys        int       `json:"keys"`       // how many are in force; counted when somebody asks
	Version     `json:"version,omitzero"`
}

// Key is what is stored of an API key. Clients can replace its secret, but whatever they get is a
// secret of the same key: it has no other rights, ends with the key, and is revoked with it.
type Key struct {
	ID         string    `json:"id"`
	Account    string    `json:"account"`           // empty for a platform key, which is for many accounts
	Prefix     string    `json:"prefix,omitzero"`   // the names of those accounts begin with it
	Secrets    []Secret  `json:"secrets,omitempty"` // the latest last; only replaced as a whole, as others read it without a lock
	Label      string    `json:"label,omitzero"`
	Test       bool      `json:"test"`
	Rights     string    `json:"scopes,omitzero"` // see Principal
	TTL        int64     `json:"ttl,omitzero"`    // seconds until it expires; 0 means it does not
	CreatedAt  time.Time `json:"created_at"`
	LastUsedAt time.Time `json:"last_used_at,omitzero"` // may be up to an hour too early
	ExpiresAt  time.Time `json:"expires_at,omitzero"`   // zero means never
	RevokedAt  time.Time `json:"revoked_at,omitzero"`   // if set, the key is out of force, whatever the clock of a node says
	Version    `json:"version,omitzero"`
}

// Secret is one text with which a key can be shown. It cannot be found from what is stored.
type Secret struct {
	Hash   Hash      `json:"hash"`
	Signer Signer    `json:"signer,omitzero"` // of the links that were made with it
	Until  time.Time `json:"until,omitzero"`  // set when it was replaced
}

func (s *Secret) inForce(now time.Time) bool { return s.Until.IsZero() || now.Before(s.Until) }

// Opens reports whether a secret part is the key's, and the key is in force. It hashes the secret
// whatever is wrong.
func (k *Key) Opens(secret string, now time.Time) bool {
	hash, same := HashSecret(secret), 0
	for _, s := range k.Secrets {
		if s.inForce(now) {
			same |= subtle.ConstantTimeCompare(hash[:], s.Hash[:])
		}
	}
	return same == 1 && k.InForce(now)
}

func (k *Key) InForce(now time.Time) bool {
	return k.RevokedAt.IsZero() && (k.ExpiresAt.IsZero() || now.Before(k.ExpiresAt))
}

// ends returns when the key was revoked or expires, and zero if it does not end.
func (k *Key) ends() time.Time { return cmp.Or(k.RevokedAt, k.ExpiresAt) }

// Shown returns the key as operators see it: with the name of its account, or PREFIX* for a
// platform key. One that has expired is shown as revoked.
func (k Key) Shown(now time.Time) Key {
	if k.Account = message.AccountID(k.Account).Name().String(); k.Account == "" {
		k.Account = k.Prefix + "*"
	}
	if !k.InForce(now) {
		k.RevokedAt, k.ExpiresAt = k.ends(), time.Time{}
	}
	k.Secrets, k.TTL, k.Prefix = nil, 0, ""
	return k
}

const (
	MaxName  = 200 // characters of an account's name
	MaxLabel = 100 // characters of a key's label
	MaxKeys  = 100 // keys of one account that are in force; as many revoked ones are remembered

	// MaxSecrets is how many secrets of a key may be in force at a time. Each client that replaces
	// the key adds one.
	MaxSecrets = 100

	maxTTL = 100 * 365 * 24 * 3600 // seconds
)

// fields gathers the invalid fields of a command.
type fields []rejection.Field

func (f *fields) add(field, format string, args ...any) {
	*f = append(*f, rejection.Field{Name: field, Detail: fmt.Sprintf(format, args...)})
}

func (f fields) err(what string) error {
	if len(f) == 0 {
		return nil
	}
	return rejection.New(rejection.Invalid, what+" is not valid", f...)
}

// id checks the name of an account, a plan or an operator.
func (f *fields) id(field, v string) {
	if !message.ValidName(v) {
		f.add(field, message.NameRule)
	}
}

func (f *fields) text(field, v string, limit int) {
	switch {
	case !utf8.ValidString(v):
		f.add(field, "must be UTF-8")
	case utf8.RuneCountInString(v) > limit:
		f.add(field, "must be at most %d characters", limit)
	case strings.ContainsFunc(v, func(r rune) bool { return !unicode.IsPrint(r) }):
		f.add(field, "must be printable")
	}
}

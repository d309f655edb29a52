package account

import (
	"cmp"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/base32"
	"slices"
	"strings"
	"time"

	"forebay/wal/message"
)

// Key is what is stored of an API key. Clients can replace its secret, but whatever they get is a
// secret of the same key: it has no other rights, ends with the key, and is revoked with it.
type Key struct {
	ID            string    `json:"id"`
	Account       string    `json:"account"`           // empty for a platform key, which is for many accounts
	AccountPrefix string    `json:"prefix,omitzero"`   // the names of those accounts begin with it
	Secrets       []Secret  `json:"secrets,omitempty"` // the latest last; only replaced as a whole, as others read it without a lock
	Label         string    `json:"label,omitzero"`
	Test          bool      `json:"test"`
	Scope         string    `json:"scopes,omitzero"` // see Principal
	TTLSeconds    int64     `json:"ttl,omitzero"`    // seconds until it expires; 0 means it does not
	CreatedAt     time.Time `json:"created_at"`
	LastUsedAt    time.Time `json:"last_used_at,omitzero"` // may be up to an hour too early
	ExpiresAt     time.Time `json:"expires_at,omitzero"`   // zero means never
	RevokedAt     time.Time `json:"revoked_at,omitzero"`   // if set, the key is out of force, whatever the clock of a node says
	Version       `json:"version,omitzero"`
}

// Secret is one text with which a key can be shown. It cannot be found from what is stored.
type Secret struct {
	Hash      Hash          `json:"hash"`
	LinkKey   LinkPublicKey `json:"signer,omitzero"` // of the links that were made with it
	ExpiresAt time.Time     `json:"until,omitzero"`  // set when it was replaced
}

func (s *Secret) isActive(now time.Time) bool { return s.ExpiresAt.IsZero() || now.Before(s.ExpiresAt) }

// VerifySecret reports whether a secret part is the key's, and the key is in force. It hashes the secret
// whatever is wrong.
func (k *Key) VerifySecret(secret string, now time.Time) bool {
	hash, match := HashSecret(secret), 0
	for _, s := range k.Secrets {
		if s.isActive(now) {
			match |= subtle.ConstantTimeCompare(hash[:], s.Hash[:])
		}
	}
	return match == 1 && k.IsActive(now)
}

func (k *Key) IsActive(now time.Time) bool {
	return k.RevokedAt.IsZero() && (k.ExpiresAt.IsZero() || now.Before(k.ExpiresAt))
}

// endTime returns when the key was revoked or expires, and zero if it does not end.
func (k *Key) endTime() time.Time { return cmp.Or(k.RevokedAt, k.ExpiresAt) }

// ForDisplay returns the key as operators see it: with the name of its account, or PREFIX* for a
// platform key. One that has expired is shown as revoked.
func (k Key) ForDisplay(now time.Time) Key {
	if k.Account = message.AccountID(k.Account).Name().String(); k.Account == "" {
		k.Account = k.AccountPrefix + "*"
	}
	if !k.IsActive(now) {
		k.RevokedAt, k.ExpiresAt = k.endTime(), time.Time{}
	}
	k.Secrets, k.TTLSeconds, k.AccountPrefix = nil, 0, ""
	return k
}

// validScopes are those that a key may be restricted to. Empty means that it has all.
var validScopes = []string{"", ScopeSend, ScopeRead, ScopeEndpoints}

// Validate checks a key that is to be made.
func (k Key) Validate() error {
	var errs fieldErrors
	errs.checkText("label", k.Label, MaxLabelLength)
	if !slices.Contains(validScopes, k.Scope) {
		errs.add("scopes", "must be one of %s; a key without has all", strings.Join(validScopes[1:], ", "))
	}
	if k.TTLSeconds < 0 || k.TTLSeconds > maxTTLSeconds {
		errs.add("ttl_seconds", "must be 1 to %d; a key without does not expire", maxTTLSeconds)
	}
	if k.AccountPrefix != "" && (k.Account != "" || !message.ValidName(k.AccountPrefix)) {
		errs.add("prefix", "must be what names of accounts begin with, for a platform key")
	}
	return errs.toError("the key")
}

// The text of a key, 73 characters:
//
//	fb_live_ · id, 12 characters · _ · secret, 52 characters
//	fb_test_
//
// Keys are found by their id, which is public. Of the secret, 256 random bits, only the SHA-256 is
// stored: a slow hash would add nothing, and take time for each request. The prefix lets code
// scanners find keys that were committed.
const (
	liveKeyPrefix = "fb_live_"
	testKeyPrefix = "fb_test_"

	idLength     = 12
	secretLength = 52
	keyLength    = len(liveKeyPrefix) + idLength + 1 + secretLength
)

var keyEncoding = base32.NewEncoding("abcdefghijklmnopqrstuvwxyz234567").WithPadding(base32.NoPadding)

type Hash [sha256.Size]byte // the SHA-256 of a key's secret part

// GenerateKey makes a new key like k. If k has an id, that of the new key follows from it. The caller
// shows the text once and does not store it.
func GenerateKey(k Key) (id string, hash Hash, text string) {
	var random [8]byte // of which the id uses 60 bits
	rand.Read(random[:])
	if sum := sha256.Sum256([]byte(k.Account + " " + k.ID)); k.ID != "" {
		copy(random[:], sum[:])
	}
	id = keyEncoding.EncodeToString(random[:])[:idLength]
	hash, text = GenerateSecret(id, k.Test)
	return id, hash, text
}

// GenerateSecret makes a new secret for a key, and returns the text of the key with it.
func GenerateSecret(id string, test bool) (hash Hash, text string) {
	var random [32]byte
	rand.Read(random[:])
	secret := keyEncoding.EncodeToString(random[:])
	prefix := liveKeyPrefix
	if test {
		prefix = testKeyPrefix
	}
	return HashSecret(secret), prefix + id + "_" + secret
}

// ParseKey splits the text of a key without copying it, and reports whether it has the form of a
// key.
func ParseKey(text string) (id, secret string, test, ok bool) {
	if len(text) != keyLength || text[len(liveKeyPrefix)+idLength] != '_' {
		return "", "", false, false
	}
	switch text[:len(liveKeyPrefix)] {
	case liveKeyPrefix:
	case testKeyPrefix:
		test = true
	default:
		return "", "", false, false
	}
	id = text[len(liveKeyPrefix):][:idLength]
	return id, text[keyLength-secretLength:], test, true
}

func HashSecret(secret string) Hash {
	// The bytes stay on the stack, so authenticating a request allocates nothing.
	var buf [secretLength]byte
	return sha256.Sum256(append(buf[:0], secret...))
}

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

// Key is the stored form of an API key. Clients can rotate the key's secret. After a rotation, the
// old and the new secret belong to the same Key. Both secrets therefore have the same permissions,
// and both stop working when the key expires or is revoked.
type Key struct {
	ID string `json:"id"`
	// Account is the ID of the owning account. It is empty for a platform key, which can act for
	// any account whose name starts with AccountPrefix.
	Account       string `json:"account"`
	AccountPrefix string `json:"prefix,omitzero"`
	// Secrets is ordered oldest first. The slice is replaced rather than modified, because readers
	// use it without a lock.
	Secrets   []HashedSecret `json:"secrets,omitempty"`
	Label     string         `json:"label,omitzero"`
	IsTestKey bool           `json:"test"`
	Scope     string         `json:"scopes,omitzero"` // the key's permissions; see Principal.Scope
	// Lifetime; 0 means that the key never expires.
	TTLSeconds int64     `json:"ttl,omitzero"`
	CreatedAt  time.Time `json:"created_at"`
	CreatedBy  Actor     `json:"created_by,omitzero"`
	LastUsedAt time.Time `json:"last_used_at,omitzero"` // may lag by up to an hour
	ExpiresAt  time.Time `json:"expires_at,omitzero"`   // zero means never
	// RevokedAt is non-zero if the key is revoked. The timestamp is never compared with the current
	// time, so a revocation takes effect immediately even on a node whose clock is behind.
	RevokedAt time.Time `json:"revoked_at,omitzero"`
	Version   `json:"version,omitzero"`
}

// HashedSecret is the stored form of one of a key's secrets. The plaintext cannot be recovered from
// it.
type HashedSecret struct {
	Hash SecretHash `json:"hash"`
	// PortalLinkPublicKey verifies portal links that were signed with this secret.
	PortalLinkPublicKey PortalLinkPublicKey `json:"signer,omitzero"`
	// ExpiresAt is when the secret stops being valid. It is zero, meaning never, until a key
	// rotation replaces the secret.
	ExpiresAt time.Time `json:"until,omitzero"`
}

func (s *HashedSecret) isActive(now time.Time) bool {
	return s.ExpiresAt.IsZero() || now.Before(s.ExpiresAt)
}

// VerifySecret reports whether the key is active and the given secret is valid for it. To avoid a
// timing leak, VerifySecret hashes the secret even if the key is unknown or inactive.
func (k *Key) VerifySecret(secret string, now time.Time) bool {
	hash, match := HashSecret(secret), 0
	for _, s := range k.Secrets {
		if s.isActive(now) {
			match |= subtle.ConstantTimeCompare(hash[:], s.Hash[:])
		}
	}
	return match == 1 && k.IsActive(now)
}

// ExplainRejection returns the error for a secret that VerifySecret has rejected. Only a secret of
// the key learns that its time is up. A revoked key's secrets learn nothing, because they may have
// been stolen.
func (k *Key) ExplainRejection(secret string, now time.Time) error {
	hash, match := HashSecret(secret), 0
	for _, s := range k.Secrets {
		match |= subtle.ConstantTimeCompare(hash[:], s.Hash[:])
	}

	switch {
	case match == 0, !k.RevokedAt.IsZero():
		return message.ErrUnknownAPIKey
	case !k.IsActive(now):
		return message.ErrAPIKeyExpired
	}
	return message.ErrAPIKeyReplaced
}

// IsActive reports whether the key is neither revoked nor expired at now.
func (k *Key) IsActive(now time.Time) bool {
	return k.RevokedAt.IsZero() && (k.ExpiresAt.IsZero() || now.Before(k.ExpiresAt))
}

// revocationOrExpiryTime returns the time at which the key was revoked. For a key that was not
// revoked, it returns the expiry time, which is zero if the key never expires.
func (k *Key) revocationOrExpiryTime() time.Time { return cmp.Or(k.RevokedAt, k.ExpiresAt) }

// ForDisplay returns the key as it is shown to operators. Secrets are removed, and an expired key
// is shown as revoked. In the result, Account holds the account's name. For a platform key, which
// belongs to no single account, Account holds AccountPrefix followed by "*".
func (k Key) ForDisplay(now time.Time) Key {
	if k.Account = message.AccountID(k.Account).Name().String(); k.Account == "" {
		k.Account = k.AccountPrefix + "*"
	}
	if !k.IsActive(now) {
		k.RevokedAt, k.ExpiresAt = k.revocationOrExpiryTime(), time.Time{}
	}
	k.Secrets, k.TTLSeconds, k.AccountPrefix = nil, 0, ""
	return k
}

// validScopes are the allowed values of Key.Scope, which restricts what an API key may do. A key
// whose Scope is empty has the permissions of all scopes.
var validScopes = []string{"", ScopeSend, ScopeRead, ScopeEndpoints, ScopeProviders}

// Validate checks an API key before the key is created. It returns an error of kind
// rejection.Invalid that lists the invalid fields.
func (k Key) Validate() error {
	var errs fieldErrors
	errs.checkText("label", k.Label, MaxLabelLength)
	if !slices.Contains(validScopes, k.Scope) {
		errs.add("scopes", "must be one of %s; omit it to grant all scopes",
			strings.Join(validScopes[1:], ", "))
	}
	if k.TTLSeconds < 0 || k.TTLSeconds > maxTTLSeconds {
		errs.add("ttl_seconds", "must be between 1 and %d; omit it for a key that never expires",
			maxTTLSeconds)
	}
	if k.AccountPrefix != "" && (k.Account != "" || !message.ValidAccountName(k.AccountPrefix)) {
		errs.add("prefix", "must be a prefix of account names, and is allowed only for a "+
			"platform key")
	}
	return errs.toError("the key")
}

// The plaintext of an API key has 73 characters:
//
//	fb_live_<ID, 12 characters>_<secret, 52 characters>
//	fb_test_<ID, 12 characters>_<secret, 52 characters>
//
// Keys are looked up by their ID, which is public. Only the secret's SHA-256 hash is stored. The
// secret has 256 random bits and cannot be guessed, so a slow password hash would add no security
// and would cost time on every request. The prefix lets secret scanners find keys that were
// committed to a repository.
const (
	liveModeKeyPrefix = "fb_live_"
	testModeKeyPrefix = "fb_test_"

	keyIDLength     = 12
	keySecretLength = 52
	keyLength       = len(liveModeKeyPrefix) + keyIDLength + 1 + keySecretLength
)

const keyAlphabet = "abcdefghijklmnopqrstuvwxyz234567"

var keyEncoding = base32.NewEncoding(keyAlphabet).WithPadding(base32.NoPadding)

// SecretHash is the SHA-256 hash of an API key's secret or of an operator's token.
type SecretHash [sha256.Size]byte

// GenerateKey generates the ID, secret hash and plaintext for the new API key that k describes. The
// caller must show the plaintext once and must not store it.
//
// k.ID is not the new key's ID, but an optional idempotency key. If k.ID is set, the same k.Account
// and k.ID always produce the same result for id.
func GenerateKey(k Key) (id string, hash SecretHash, text string) {
	var random [8]byte // the key ID uses 60 of these 64 bits
	rand.Read(random[:])
	if sum := sha256.Sum256([]byte(k.Account + " " + k.ID)); k.ID != "" {
		copy(random[:], sum[:])
	}
	id = keyEncoding.EncodeToString(random[:])[:keyIDLength]
	hash, text = GenerateSecret(id, k.IsTestKey)
	return id, hash, text
}

// GenerateSecret generates a new secret for the key with the given ID. It returns the secret's hash
// and the key's full plaintext.
func GenerateSecret(id string, test bool) (hash SecretHash, text string) {
	var random [32]byte
	rand.Read(random[:])
	secret := keyEncoding.EncodeToString(random[:])
	prefix := liveModeKeyPrefix
	if test {
		prefix = testModeKeyPrefix
	}
	return HashSecret(secret), prefix + id + "_" + secret
}

// ParseKey splits the plaintext of an API key into its parts, without allocating memory. The result
// ok is false if the text does not have the format of an API key.
func ParseKey(text string) (id, secret string, test, ok bool) {
	if len(text) != keyLength || text[len(liveModeKeyPrefix)+keyIDLength] != '_' {
		return "", "", false, false
	}
	switch text[:len(liveModeKeyPrefix)] {
	case liveModeKeyPrefix:
	case testModeKeyPrefix:
		test = true
	default:
		return "", "", false, false
	}
	id = text[len(liveModeKeyPrefix):][:keyIDLength]
	return id, text[keyLength-keySecretLength:], test, true
}

// HashSecret returns the hash under which the secret part of an API key is stored.
func HashSecret(secret string) SecretHash {
	// Copy the secret into a buffer on the stack, so that authenticating a request allocates
	// nothing.
	var buf [keySecretLength]byte
	return sha256.Sum256(append(buf[:0], secret...))
}

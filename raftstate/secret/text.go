// Package secret defines the types of the secrets in the replicated state, and encrypts them.
//
// A field of the state or of a Raft command that holds a secret must have the type Text or URL.
// The node that proposes a command encrypts every such field (Keyring.Encrypt), so the plaintext
// reaches neither the Raft log nor a snapshot or backup. The state machines never decrypt. A node
// that lacks a key therefore still applies every command, and only the code that uses a secret has
// to wait for the key.
//
// Without encryption keys, a Text or URL holds its plaintext.
package secret

import (
	"crypto/sha256"
	"encoding/base64"
	"strings"
	"time"

	"forebay/wal/message"
)

// Text is a secret in the form in which it is stored: either the plaintext, or
//
//	fb_enc_<key ID, 8 hex digits>_<base64url of: nonce (12 bytes), ciphertext, tag (16 bytes)>
//
// Keyring.Decrypt returns the plaintext of either form. The empty Text is never encrypted.
type Text string

const (
	encryptedPrefix = "fb_enc_"
	keyIDLength     = 8
	headerLength    = len(encryptedPrefix) + keyIDLength + 1
	gcmOverhead     = 12 + 16 // the nonce and the tag
)

var encoding = base64.RawURLEncoding

// IsEncrypted reports whether t is in the encrypted form.
func (t Text) IsEncrypted() bool {
	return len(t) > headerLength && strings.HasPrefix(string(t), encryptedPrefix)
}

// KeyID returns the ID of the key that encrypted t, or "" if t is plaintext.
func (t Text) KeyID() string {
	if !t.IsEncrypted() {
		return ""
	}
	return string(t[len(encryptedPrefix):][:keyIDLength])
}

// PlaintextLength returns the length of the plaintext in bytes. It needs no key.
func (t Text) PlaintextLength() int {
	if !t.IsEncrypted() {
		return len(t)
	}
	return max(0, encoding.DecodedLen(len(t)-headerLength)-gcmOverhead)
}

// Hash returns a hash of the stored form. A command can use the hash to refer to a stored secret
// without containing that secret.
func (t Text) Hash() string {
	sum := sha256.Sum256([]byte(t))
	return encoding.EncodeToString(sum[:16])
}

// URL is a stored URL whose path or query may be a secret, as in Slack's incoming webhooks. It is
// either the plaintext URL, or three fields that are separated by spaces:
//
//	<the URL as an encrypted Text> <origin> <hash of the plaintext URL>
//
// The origin and the hash let a node without the key choose a circuit breaker and compare URLs.
type URL string

// Text returns the secret that Keyring.Decrypt turns into the full URL.
func (u URL) Text() Text {
	if !Text(u).IsEncrypted() {
		return Text(u)
	}
	text, _, _ := strings.Cut(string(u), " ")
	return Text(text)
}

// Origin returns the URL's scheme, host and port, such as "https://example.org:8443".
func (u URL) Origin() string {
	if Text(u).IsEncrypted() {
		_, rest, _ := strings.Cut(string(u), " ")
		origin, _, _ := strings.Cut(rest, " ")
		return origin
	}
	scheme, authority, _ := strings.Cut(string(u), "://")
	if end := strings.IndexAny(authority, "/?#"); end >= 0 {
		authority = authority[:end]
	}
	return scheme + "://" + authority[strings.LastIndexByte(authority, '@')+1:]
}

// Hash identifies the URL, regardless of whether and how the URL is encrypted.
func (u URL) Hash() string {
	if Text(u).IsEncrypted() {
		return string(u[strings.LastIndexByte(string(u), ' ')+1:])
	}
	return Text(u).Hash()
}

// Equal reports whether u and other have the same plaintext. The == operator cannot tell, because
// every encryption of a URL has a different result.
func (u URL) Equal(other URL) bool {
	if !Text(u).IsEncrypted() && !Text(other).IsEncrypted() {
		return u == other
	}
	return u.Hash() == other.Hash()
}

// WithText returns the same URL in another stored form. t must have the same plaintext as u.
func (u URL) WithText(t Text) URL {
	if !t.IsEncrypted() {
		return URL(t)
	}
	return URL(string(t) + " " + u.Origin() + " " + u.Hash())
}

// Signing is the stored form of a message.WebhookSecret, which documents the fields.
// Keyring.DecryptSigning converts it.
type Signing struct {
	Account           string    `json:"account,omitzero"`
	Secret            Text      `json:"secret"`
	Previous          Text      `json:"previous,omitzero"`
	RotatedAt         time.Time `json:"rotated_at"`
	PreviousExpiresAt time.Time `json:"previous_until,omitzero"`
}

// GenerateSigningSecret returns a new signing secret in plaintext.
func GenerateSigningSecret() Text { return Text(message.GenerateWebhookSecret()) }

// WithRotatedSecret returns a copy of s with newSecret as the current secret. The previous secret
// stays active for message.RotationGracePeriod.
func (s Signing) WithRotatedSecret(newSecret Text, now time.Time) Signing {
	if s.Secret != newSecret { // repeating a rotation changes nothing
		s.Previous, s.Secret = s.Secret, newSecret
		s.RotatedAt = now
		s.PreviousExpiresAt = now.Add(message.RotationGracePeriod)
	}
	return s
}

// MapSecrets returns a copy of s in which each secret is replaced with the result of replace.
func (s Signing) MapSecrets(replace func(Text) Text) Signing {
	s.Secret, s.Previous = replace(s.Secret), replace(s.Previous)
	return s
}

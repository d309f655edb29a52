package account

import (
	"crypto/ed25519"
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"slices"
	"strings"
	"time"
)

// Link is what the key in a link to the page for customers says. It is stored nowhere.
//
// It is signed with the text of the API key that has asked for it, from which an Ed25519 key
// follows. The group has only the public half of that, the Signer. So every node can check a link,
// also after a restart, and nothing in a log, a snapshot or a backup can make one. Whoever has the
// API key can make links without the appliance, but none that may do more than that key.
//
//	fb_link_ · in Base64: signer, 32 bytes · signature of the rest, 64 bytes · the fields, as text
type Link struct {
	KeyID       string // the id of the API key
	AccountID   string // its id, which an account of the same name does not get again
	ResumeCount uint64 // as in the account's Record when the link was made
	ExpiresAt   time.Time
}

// LinkPublicKey is the public key that follows from one text of an API key.
type LinkPublicKey [ed25519.PublicKeySize]byte

const (
	linkPrefix        = "fb_link_"
	maxLinkLength     = 400 // characters
	linkPayloadFormat = "%s %s %d %d"
)

var linkEncoding = base64.RawURLEncoding.Strict()

// linkSigningKey does not begin with the hash that is stored of the key, which backups have.
func linkSigningKey(apiKey string) ed25519.PrivateKey {
	seed := sha256.Sum256([]byte("sign links with " + apiKey))
	return ed25519.NewKeyFromSeed(seed[:])
}

// LinkPublicKeyOf returns what checks the links that the text of an API key has signed.
func LinkPublicKeyOf(apiKey string) LinkPublicKey {
	return LinkPublicKey(linkSigningKey(apiKey).Public().(ed25519.PublicKey))
}

// Sign returns the text of the link's key. key is the text of the API key.
func (l Link) Sign(apiKey string) string {
	privateKey := linkSigningKey(apiKey)
	payload := fmt.Appendf(nil, linkPayloadFormat, l.KeyID, l.AccountID, l.ResumeCount, l.ExpiresAt.Unix())
	signed := slices.Concat(privateKey.Public().(ed25519.PublicKey), ed25519.Sign(privateKey, payload), payload)
	return linkPrefix + linkEncoding.EncodeToString(signed)
}

// IsLink reports whether a text claims to be the key of a link.
func IsLink(text string) bool { return strings.HasPrefix(text, linkPrefix) }

// ParseLink returns what the key of a link says and who has signed that, if the signature is right.
// Anybody can sign something: Key.Signs says whether it counts.
func ParseLink(text string) (l Link, signer LinkPublicKey, ok bool) {
	const headerSize = ed25519.PublicKeySize + ed25519.SignatureSize
	if !IsLink(text) || len(text) > maxLinkLength {
		return l, signer, false
	}
	signed, err := linkEncoding.DecodeString(text[len(linkPrefix):])
	if err != nil || len(signed) < headerSize {
		return l, signer, false
	}
	signer = LinkPublicKey(signed)
	signature, payload := signed[len(signer):headerSize], signed[headerSize:]
	var expiresUnix int64
	_, err = fmt.Sscanf(string(payload), linkPayloadFormat, &l.KeyID, &l.AccountID, &l.ResumeCount, &expiresUnix)
	l.ExpiresAt = time.Unix(expiresUnix, 0)
	return l, signer, err == nil && ed25519.Verify(signer[:], payload, signature)
}

// HasLinkKey reports whether a signer belongs to a text of the key, and both are in force. The zero
// signer never does, as anybody can sign for it.
func (k *Key) HasLinkKey(signer LinkPublicKey, now time.Time) bool {
	matches := func(s Secret) bool { return s.LinkKey == signer && s.isActive(now) }
	return signer != LinkPublicKey{} && slices.ContainsFunc(k.Secrets, matches) && k.IsActive(now)
}

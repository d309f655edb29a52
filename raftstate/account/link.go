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
	Key      string // the id of the API key
	Account  string // its id, which an account of the same name does not get again
	Releases uint64 // as in the account's Record when the link was made
	Ends     time.Time
}

// Signer is the public key that follows from one text of an API key.
type Signer [ed25519.PublicKeySize]byte

const (
	prefixLink = "fb_link_"
	maxLink    = 400 // characters
	linkFields = "%s %s %d %d"
)

var linkEncoding = base64.RawURLEncoding.Strict()

// signingKey does not begin with the hash that is stored of the key, which backups have.
func signingKey(key string) ed25519.PrivateKey {
	seed := sha256.Sum256([]byte("sign links with " + key))
	return ed25519.NewKeyFromSeed(seed[:])
}

// SignerOf returns what checks the links that the text of an API key has signed.
func SignerOf(key string) Signer { return Signer(signingKey(key).Public().(ed25519.PublicKey)) }

// Sign returns the text of the link's key. key is the text of the API key.
func (l Link) Sign(key string) string {
	private := signingKey(key)
	fields := fmt.Appendf(nil, linkFields, l.Key, l.Account, l.Releases, l.Ends.Unix())
	signed := slices.Concat(private.Public().(ed25519.PublicKey), ed25519.Sign(private, fields), fields)
	return prefixLink + linkEncoding.EncodeToString(signed)
}

// IsLink reports whether a text claims to be the key of a link.
func IsLink(text string) bool { return strings.HasPrefix(text, prefixLink) }

// ParseLink returns what the key of a link says and who has signed that, if the signature is right.
// Anybody can sign something: Key.Signs says whether it counts.
func ParseLink(text string) (l Link, by Signer, ok bool) {
	const head = ed25519.PublicKeySize + ed25519.SignatureSize
	if !IsLink(text) || len(text) > maxLink {
		return l, by, false
	}
	signed, err := linkEncoding.DecodeString(text[len(prefixLink):])
	if err != nil || len(signed) < head {
		return l, by, false
	}
	by = Signer(signed)
	signature, fields := signed[len(by):head], signed[head:]
	var ends int64
	_, err = fmt.Sscanf(string(fields), linkFields, &l.Key, &l.Account, &l.Releases, &ends)
	l.Ends = time.Unix(ends, 0)
	return l, by, err == nil && ed25519.Verify(by[:], fields, signature)
}

// Signs reports whether a signer belongs to a text of the key, and both are in force. The zero
// signer never does, as anybody can sign for it.
func (k *Key) Signs(by Signer, now time.Time) bool {
	same := func(s Secret) bool { return s.Signer == by && s.inForce(now) }
	return by != Signer{} && slices.ContainsFunc(k.Secrets, same) && k.InForce(now)
}

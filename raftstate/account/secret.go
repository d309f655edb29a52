package account

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/base32"
)

// The text of a key, 73 characters:
//
//	fb_live_ · id, 12 characters · _ · secret, 52 characters
//	fb_test_
//
// Keys are found by their id, which is public. Of the secret, 256 random bits, only the SHA-256 is
// stored: a slow hash would add nothing, and take time for each request. The prefix lets code
// scanners find keys that were committed.
const (
	prefixLive = "fb_live_"
	prefixTest = "fb_test_"

	idLength     = 12
	secretLength = 52
	keyLength    = len(prefixLive) + idLength + 1 + secretLength
)

var encoding = base32.NewEncoding("abcdefghijklmnopqrstuvwxyz234567").WithPadding(base32.NoPadding)

type Hash [sha256.Size]byte // the SHA-256 of a key's secret part

// MintKey makes a new key like k. If k has an id, that of the new key follows from it. The caller
// shows the text once and does not store it.
func MintKey(k Key) (id string, hash Hash, text string) {
	var random [8]byte // of which the id uses 60 bits
	rand.Read(random[:])
	if sum := sha256.Sum256([]byte(k.Account + " " + k.ID)); k.ID != "" {
		copy(random[:], sum[:])
	}
	id = encoding.EncodeToString(random[:])[:idLength]
	hash, text = MintSecret(id, k.Test)
	return id, hash, text
}

// MintSecret makes a new secret for a key, and returns the text of the key with it.
func MintSecret(id string, test bool) (hash Hash, text string) {
	var random [32]byte
	rand.Read(random[:])
	secret := encoding.EncodeToString(random[:])
	prefix := prefixLive
	if test {
		prefix = prefixTest
	}
	return HashSecret(secret), prefix + id + "_" + secret
}

// ParseKey splits the text of a key without copying it, and reports whether it has the form of a
// key.
func ParseKey(text string) (id, secret string, test, ok bool) {
	if len(text) != keyLength || text[len(prefixLive)+idLength] != '_' {
		return "", "", false, false
	}
	switch text[:len(prefixLive)] {
	case prefixLive:
	case prefixTest:
		test = true
	default:
		return "", "", false, false
	}
	id = text[len(prefixLive):][:idLength]
	return id, text[keyLength-secretLength:], test, true
}

func HashSecret(secret string) Hash {
	// The bytes stay on the stack, so authenticating a request allocates nothing.
	var buf [secretLength]byte
	return sha256.Sum256(append(buf[:0], secret...))
}

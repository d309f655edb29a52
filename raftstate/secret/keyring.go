package secret

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"forebay/raftstate/rejection"
	"forebay/wal/message"
)

// ErrKeyMissing means that this node lacks the key that is needed to encrypt or decrypt a secret.
// The operation can succeed once an operator has supplied the key.
var ErrKeyMissing = errors.New("an encryption key is missing")

// Key is an AES-256-GCM key. The zero Key stands for a key file that could not be read.
type Key struct {
	id   string // derived from the key, so that all nodes agree on it; not a secret
	aead cipher.AEAD
}

// ParseKey parses the content of a key file: 32 bytes, written as 64 hexadecimal digits.
func ParseKey(text string) (Key, error) {
	material, err := hex.DecodeString(strings.TrimSpace(text))
	if err != nil || len(material) != 32 {
		return Key{}, errors.New("a key must consist of 64 hexadecimal digits")
	}
	block, err := aes.NewCipher(material)
	if err != nil {
		return Key{}, fmt.Errorf("create cipher: %w", err)
	}
	// Random nonces are safe for 2^32 encryptions per key (NIST SP 800-38D, section 8.3).
	aead, err := cipher.NewGCMWithRandomNonce(block)
	if err != nil {
		return Key{}, fmt.Errorf("create cipher: %w", err)
	}
	sum := sha256.Sum256(append([]byte("forebay encryption key ID "), material...))
	return Key{id: hex.EncodeToString(sum[:keyIDLength/2]), aead: aead}, nil
}

// Keyring holds a node's encryption keys. The first key encrypts, and all keys decrypt. A Keyring
// is safe for concurrent use. The zero value has no keys. A nil *Keyring also has no keys, and
// supports all methods except SetKeys and MissingKeyIDs.
type Keyring struct {
	keys atomic.Pointer[[]Key]

	mu            sync.Mutex           // guards neededAtByKey
	neededAtByKey map[string]time.Time // when Decrypt last lacked a key, by key ID
}

// SetKeys replaces the keys.
func (r *Keyring) SetKeys(keys []Key) { r.keys.Store(&keys) }

func (r *Keyring) currentKeys() []Key {
	if r == nil || r.keys.Load() == nil {
		return nil
	}
	return *r.keys.Load()
}

// KeyIDs returns the IDs of the keys, in order. The ID of an unreadable key is "".
func (r *Keyring) KeyIDs() (ids []string) {
	for _, key := range r.currentKeys() {
		ids = append(ids, key.id)
	}
	return ids
}

// Encrypt returns the stored form of a plaintext. Without keys, that is the plaintext itself. If
// the first key is unreadable, the error wraps ErrKeyMissing. Encrypt does not fall back to a later
// key, because the operator may have retired that key after a leak.
//
// A plaintext that looks like an encrypted Text is rejected with rejection.Invalid. Otherwise a
// client could set a header to a ciphertext from a stolen backup, and have Forebay send the
// decrypted value to the client's server.
func (r *Keyring) Encrypt(plaintext Text) (Text, error) {
	keys := r.currentKeys()
	switch {
	case strings.HasPrefix(string(plaintext), encryptedPrefix):
		return "", rejection.New(rejection.Invalid,
			"A value must not start with "+encryptedPrefix+", because that prefix is reserved.")
	case plaintext == "" || len(keys) == 0:
		return plaintext, nil
	case keys[0].aead == nil:
		return "", fmt.Errorf("%w: the first file in encryption.key_files could not be read",
			ErrKeyMissing)
	}
	ciphertext := keys[0].aead.Seal(nil, nil, []byte(plaintext), nil)
	return Text(encryptedPrefix + keys[0].id + "_" + encoding.EncodeToString(ciphertext)), nil
}

// Decrypt returns the plaintext of a stored secret. If no key decrypts t, the error wraps
// ErrKeyMissing.
func (r *Keyring) Decrypt(t Text) (string, error) {
	if !t.IsEncrypted() {
		return string(t), nil
	}
	// A malformed ciphertext needs no separate check, because it fails authentication.
	ciphertext, _ := encoding.DecodeString(string(t[headerLength:]))
	for _, key := range r.currentKeys() {
		if key.id != t.KeyID() {
			continue
		}
		if plaintext, err := key.aead.Open(nil, nil, ciphertext, nil); err == nil {
			return string(plaintext), nil
		}
	}
	r.recordMissingKey(t.KeyID())
	return "", fmt.Errorf("%w: no file in encryption.key_files contains key %s",
		ErrKeyMissing, t.KeyID())
}

// DecryptSigning returns the plaintext of a signing secret and of its predecessor. A predecessor
// that cannot be decrypted is an error only while it is still active.
func (r *Keyring) DecryptSigning(s Signing) (message.WebhookSecret, error) {
	current, err := r.Decrypt(s.Secret)
	if err != nil {
		return message.WebhookSecret{}, err
	}
	previous, err := r.Decrypt(s.Previous)
	if err != nil && time.Now().Before(s.PreviousExpiresAt) {
		return message.WebhookSecret{}, err
	}
	return message.WebhookSecret{Account: s.Account, Secret: current, Previous: previous,
		RotatedAt: s.RotatedAt, PreviousExpiresAt: s.PreviousExpiresAt}, nil
}

func (r *Keyring) recordMissingKey(id string) {
	if r == nil {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.neededAtByKey == nil {
		r.neededAtByKey = map[string]time.Time{}
	}
	r.neededAtByKey[id] = time.Now()
}

// missingKeyReportDuration is how long a key counts as missing after it was last needed. Paused
// deliveries need the key again at each retry.
const missingKeyReportDuration = 15 * time.Minute

// MissingKeyIDs returns the sorted IDs of the keys that Decrypt has needed in the last 15 minutes
// and that the Keyring still lacks.
func (r *Keyring) MissingKeyIDs() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	maps.DeleteFunc(r.neededAtByKey, func(id string, neededAt time.Time) bool {
		return time.Since(neededAt) >= missingKeyReportDuration || slices.Contains(r.KeyIDs(), id)
	})
	return slices.Sorted(maps.Keys(r.neededAtByKey))
}

package secret

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"forebay/raftstate/rejection"
)

// newKeyring returns a Keyring with one key for each digit. "-" stands for an unreadable key.
func newKeyring(digits ...string) *Keyring {
	var keys []Key
	for _, digit := range digits {
		key, _ := ParseKey(strings.Repeat(digit, 64))
		keys = append(keys, key)
	}
	r := &Keyring{}
	r.SetKeys(keys)
	return r
}

func TestFirstKeyEncryptsAndAllKeysDecrypt(t *testing.T) {
	for _, plaintext := range []Text{"a", "ab", "abc", "Bearer hush"} {
		stored, err := newKeyring("1", "2").Encrypt(plaintext)
		again, _ := newKeyring("1").Encrypt(plaintext)
		if err != nil || stored == again || stored.KeyID() != again.KeyID() ||
			stored.PlaintextLength() != len(plaintext) {
			t.Fatalf("%q was encrypted as %q and %q: %v", plaintext, stored, again, err)
		}
		if got, err := newKeyring("2", "-", "1").Decrypt(stored); got != string(plaintext) || err != nil {
			t.Errorf("got %q, %v; want %q", got, err, plaintext)
		}
		for _, r := range []*Keyring{nil, newKeyring("2")} {
			if _, err := r.Decrypt(stored); !errors.Is(err, ErrKeyMissing) {
				t.Errorf("without the key: got %v", err)
			}
		}
		if _, err := newKeyring("1").Decrypt(stored[:len(stored)-4]); err == nil {
			t.Error("a truncated ciphertext was decrypted")
		}
	}
}

func TestUnreadableFirstKeyIsNotSkipped(t *testing.T) {
	if got, err := newKeyring("-", "1").Encrypt("hush"); !errors.Is(err, ErrKeyMissing) {
		t.Errorf("got %q, %v", got, err)
	}
}

// A client must not be able to have a stolen ciphertext decrypted by submitting it as a header.
func TestCiphertextIsRejectedAsPlaintext(t *testing.T) {
	stolen, _ := newKeyring("1").Encrypt("hush")
	for _, r := range []*Keyring{nil, newKeyring("1")} {
		if _, err := r.Encrypt(stolen); !errors.Is(err, rejection.Invalid) {
			t.Errorf("got %v", err)
		}
	}
}

func TestEncryptedURLKeepsOnlyItsOriginAndIdentity(t *testing.T) {
	const plain URL = "https://example.org:8443/hush?token=hush"
	ciphertext, _ := newKeyring("1").Encrypt(plain.Text())
	stored := plain.WithText(ciphertext)
	if stored.Text() != ciphertext || stored.Origin() != "https://example.org:8443" ||
		strings.Contains(string(stored), "hush") ||
		!stored.Equal(plain) || stored.Equal(plain+"2") || stored.WithText(ciphertext) != stored {
		t.Errorf("got %q", stored)
	}
}

func TestKeyIsReportedMissingUntilSuppliedOrUnneeded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		first, _ := newKeyring("1").Encrypt("hush")
		second, _ := newKeyring("2").Encrypt("hush")
		r := newKeyring()
		r.Decrypt(first)
		r.Decrypt(second)
		r.SetKeys(newKeyring("1").currentKeys())
		time.Sleep(missingKeyReportDuration - 1)
		if got := r.MissingKeyIDs(); !slices.Equal(got, []string{second.KeyID()}) {
			t.Errorf("got %q, want only the second key", got)
		}
		time.Sleep(time.Nanosecond)
		if got := r.MissingKeyIDs(); len(got) > 0 {
			t.Errorf("got %q, want none", got)
		}
	})
}

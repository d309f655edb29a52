package raftstate

import (
	"errors"
	"reflect"
	"slices"
	"testing"
	"time"

	"forebay/appliance/testenv/sim"
	"forebay/raftstate/account"
	"forebay/raftstate/rejection"
	"forebay/wal/message"
)

// TestWhatComesOfAKeyIsThatKey: a key that is replaced, again and again, by whoever has any of its
// texts, has the same rights and the same end, and is revoked with all that came of it.
func TestWhatComesOfAKeyIsThatKey(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		w := open(t, t.TempDir()).wait(t)
		w.populate(t, 1)
		like := account.Key{Account: "acct-0", Label: "x", Scope: account.ScopeRead, TTLSeconds: 3600}
		made, first, err := w.CreateKey(t.Context(), like)
		if err != nil {
			t.Fatal(err)
		}
		texts := []string{first}
		for _, from := range []int{0, 1, 0, 2} {
			text, err := w.RotateKey(t.Context(), texts[from])
			if err != nil {
				t.Fatal(err)
			}
			texts = append(texts, text)
		}
		for i, text := range texts {
			if p, err := w.Authenticate(text, noName); err != nil || p.KeyID != made.ID || p.Scope != like.Scope {
				t.Errorf("text %d stands for %+v, %v", i, p, err)
			}
		}
		eventually(t, "it is known that the key was used", func() bool {
			keys, _ := w.Keys("acct-0")
			return slices.ContainsFunc(keys, func(k account.Key) bool {
				return k.ID == made.ID && time.Since(k.LastUsedAt) < time.Minute && k.ExpiresAt.Equal(made.ExpiresAt)
			})
		})
		if _, err := w.RevokeKey(t.Context(), account.RevokeKey{ID: made.ID}); err != nil {
			t.Fatal(err)
		}
		for i, text := range texts {
			if _, err := w.Authenticate(text, noName); !errors.Is(err, message.ErrUnknownAPIKey) {
				t.Errorf("text %d outlives the key: %v", i, err)
			}
			if _, err := w.RotateKey(t.Context(), text); !errors.Is(err, message.ErrUnknownAPIKey) {
				t.Errorf("text %d of a revoked key was replaced: %v", i, err)
			}
		}
	})
}

// TestARepeatedRequestMakesOneKey: whoever names the request gets the same key again, without its text, and no other for it.
func TestARepeatedRequestMakesOneKey(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		w := open(t, t.TempDir()).wait(t)
		w.populate(t, 2)
		like := account.Key{ID: "order 7", Account: "acct-0", Label: "x"}
		first, text, err := w.CreateKey(t.Context(), like)
		again, none, errAgain := w.CreateKey(t.Context(), like)
		if err != nil || errAgain != nil || !reflect.DeepEqual(again, first) || text == "" || none != "" {
			t.Errorf("got %+v %v, then %+v %q %v", first, err, again, none, errAgain)
		}
		if _, err := w.Authenticate(text, noName); err != nil {
			t.Errorf("the first text: %v", err)
		}
		like.Label = "y"
		if _, none, err := w.CreateKey(t.Context(), like); code(err) != rejection.IdempotencyMismatch || none != "" {
			t.Errorf("another key for the same request: %q %v", none, err)
		}
		like.Account = "acct-1"
		if other, _, err := w.CreateKey(t.Context(), like); err != nil || other.ID == first.ID {
			t.Errorf("another account's: %+v, %v", other, err)
		}
	})
}

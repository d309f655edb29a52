package raftstate

import (
	"errors"
	"reflect"
	"slices"
	"testing"
	"time"

	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
	"forebay/raftstate/rejection"
	"forebay/wal/message"
)

// Rotating an API key creates a new secret. Every such secret has the key's permissions (its Scope)
// and expiry time, and is revoked together with the key. This holds however often the key is
// rotated, and whichever of the key's secrets is passed to RotateKey.
func TestRotatedSecretsInheritAPIKeyScopeExpiryAndRevocation(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		node := startNode(t, t.TempDir()).waitUntilReady(t)
		node.createAccountsWithKeys(t, 1)
		template := account.Key{Account: "acct-0", Label: "x", Scope: account.ScopeRead, TTLSeconds: 3600}
		createdKey, firstAPIKey, err := node.CreateKey(t.Context(), template)
		if err != nil {
			t.Fatal(err)
		}
		apiKeys := []string{firstAPIKey}
		for _, keyIndex := range []int{0, 1, 0, 2} {
			apiKey, err := node.RotateKey(t.Context(), apiKeys[keyIndex])
			if err != nil {
				t.Fatal(err)
			}
			apiKeys = append(apiKeys, apiKey)
		}
		for i, apiKey := range apiKeys {
			if p, err := node.Authenticate(apiKey, noAccountName); err != nil || p.KeyID != createdKey.ID ||
				p.Scope != template.Scope {
				t.Errorf("secret %d: got principal %+v, %v, want the original key's ID and scope", i, p, err)
			}
		}
		eventually(t, "the key's LastUsedAt is updated", func() bool {
			keys, _ := node.Keys("acct-0")
			return slices.ContainsFunc(keys, func(k account.Key) bool {
				return k.ID == createdKey.ID && time.Since(k.LastUsedAt) < time.Minute &&
					k.ExpiresAt.Equal(createdKey.ExpiresAt)
			})
		})
		if _, err := node.RevokeKey(t.Context(), account.RevokeKey{ID: createdKey.ID}); err != nil {
			t.Fatal(err)
		}
		for i, apiKey := range apiKeys {
			if _, err := node.Authenticate(apiKey, noAccountName); !errors.Is(err, message.ErrUnknownAPIKey) {
				t.Errorf("authenticate with secret %d of a revoked key: got %v, want ErrUnknownAPIKey", i, err)
			}
			if _, err := node.RotateKey(t.Context(), apiKey); !errors.Is(err, message.ErrUnknownAPIKey) {
				t.Errorf("rotate secret %d of a revoked key: got %v, want ErrUnknownAPIKey", i, err)
			}
		}
	})
}

func TestReplacedSecretIsToldSoAfterGracePeriod(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		node := startNode(t, t.TempDir()).waitUntilReady(t)
		oldKey := node.createAccountsWithKeys(t, 1)[0]
		id, secret, isTest, _ := account.ParseKey(oldKey)
		hash, newKey := account.GenerateSecret(id, isTest)
		rotation := account.RotateKeySecret{ID: id, OldHash: account.HashSecret(secret), NewHash: hash,
			At: time.Now().Add(time.Minute - account.RotationGracePeriod)}
		if err := node.Access.state.executeCommand(t.Context(), "replace_secret", rotation); err != nil {
			t.Fatal(err)
		}

		want := func(apiKey string, want error) {
			t.Helper()
			if _, err := node.Authenticate(apiKey, noAccountName); err != want {
				t.Errorf("got %v, want %v", err, want)
			}
		}
		want(oldKey, nil)
		time.Sleep(time.Minute)
		want(oldKey, message.ErrAPIKeyReplaced)
		want(oldKey[:len(oldKey)-8]+"aaaaaaaa", message.ErrUnknownAPIKey)
		want(newKey, nil)
	})
}

// Repeating CreateKey with the same idempotency key returns the same API key, but without the API
// key's plaintext. Reusing the idempotency key with other parameters is rejected.
func TestAPIKeyCreationIsIdempotent(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		node := startNode(t, t.TempDir()).waitUntilReady(t)
		node.createAccountsWithKeys(t, 2)
		template := account.Key{ID: "order 7", Account: "acct-0", Label: "x"}
		first, apiKey, err := node.CreateKey(t.Context(), template)
		secondKey, replayedKey, errAgain := node.CreateKey(t.Context(), template)
		if err != nil || errAgain != nil || !reflect.DeepEqual(secondKey, first) || apiKey == "" || replayedKey != "" {
			t.Errorf("got %+v, %v, then %+v, %q, %v; want the same key, the second time without plaintext",
				first, err, secondKey, replayedKey, errAgain)
		}
		if _, err := node.Authenticate(apiKey, noAccountName); err != nil {
			t.Errorf("authenticate with the first plaintext: %v", err)
		}
		template.Label = "y"
		if _, replayedKey, err := node.CreateKey(t.Context(),
			template); rejectionKindOf(err) != rejection.IdempotencyMismatch || replayedKey != "" {
			t.Errorf("same idempotency key with another label: got %q, %v, want IdempotencyMismatch", replayedKey, err)
		}
		template.Account = "acct-1"
		if otherKey, _, err := node.CreateKey(t.Context(), template); err != nil || otherKey.ID == first.ID {
			t.Errorf("same idempotency key for another account: got %+v, %v, want a new key", otherKey, err)
		}
	})
}

func TestOnlyPlatformKeyCanNameAnAccountAndOnlyUnderItsPrefix(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		node := startNode(t, t.TempDir()).waitUntilReady(t)
		accountKey := node.createAccountsWithKeys(t, 2)[0]
		_, platformKey, err := node.CreateKey(t.Context(), account.Key{AccountPrefix: "acct-0"})
		if err != nil {
			t.Fatal(err)
		}
		link, err := node.SignPortalKey(accountKey, "acct-0", time.Now().Add(time.Hour))
		if err != nil {
			t.Fatal(err)
		}

		p, err := node.Authenticate(platformKey, message.AccountID("acct-0").Name())
		if err != nil || p.Account != "acct-0" {
			t.Errorf("platform key within its prefix: got %+v, %v", p, err)
		}

		for kind, key := range map[string]string{"account key": accountKey, "platform key": platformKey, "link": link} {
			for _, other := range []message.AccountID{"acct-1", "missing"} {
				if p, err := node.Authenticate(key, other.Name()); !errors.Is(err, message.ErrAccountMismatch) {
					t.Errorf("%s for %s: got %q and %v, want ErrAccountMismatch", kind, other, p.Account, err)
				}
			}
		}
	})
}

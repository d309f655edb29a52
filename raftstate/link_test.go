package raftstate

import (
	"bytes"
	"errors"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
	"forebay/raftstate/secret"
	"forebay/wal/message"
)

// A portal link must never grant more access than the API key that signed the link. This must hold
// even if the key's holder puts broader claims in the link.
func TestPortalLinkGrantsNoMoreAccessThanKeyThatSignedIt(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		node := startNode(t, t.TempDir()).waitUntilReady(t)
		node.createAccountsWithKeys(t, 2)
		must := func(_ any, err error) {
			t.Helper()
			if err != nil {
				t.Fatal(err)
			}
		}
		inOneHour := time.Now().Add(time.Hour)
		key := func(keyTemplate account.Key) (id, apiKey string) {
			k, apiKey, err := node.CreateKey(t.Context(), keyTemplate)
			must(nil, err)
			return k.ID, apiKey
		}
		signPortalLink := func(key, owner string, expiresAt time.Time) string {
			link, err := node.SignPortalKey(key, owner, expiresAt)
			must(nil, err)
			return link
		}
		wantAccepted := func(description, link string) account.Principal {
			t.Helper()
			p, err := node.Authenticate(link, noAccountName)
			if err != nil || !p.ViaPortalLink || p.IsPlatformKey || p.Scope != account.ScopeEndpoints ||
				p.Account != "acct-0" {
				t.Fatalf("link %s: got %+v, %v, want a link principal for acct-0", description, p, err)
			}
			return p
		}
		wantRejected := func(description, link string) {
			t.Helper()
			if p, err := node.Authenticate(link, noAccountName); !errors.Is(err, message.ErrUnknownAPIKey) {
				t.Errorf("link %s: got %+v, %v, want ErrUnknownAPIKey", description, p, err)
			}
		}
		id, accountKeySecret := key(account.Key{Account: "acct-0"})
		_, readKey := key(account.Key{Account: "acct-0", Scope: account.ScopeRead})
		_, platformKey := key(account.Key{AccountPrefix: "acct-0"})
		link := signPortalLink(accountKeySecret, "acct-0", inOneHour)
		wantAccepted("signed by the account's key", link)
		wantAccepted("signed by a platform key", signPortalLink(platformKey, "acct-0", inOneHour))
		wantRejected("that has expired", signPortalLink(accountKeySecret, "acct-0", time.Now()))
		wantRejected("for another account", signPortalLink(accountKeySecret, "acct-1", inOneHour))
		wantRejected("for an account outside the prefix", signPortalLink(platformKey, "acct-1", inOneHour))
		wantRejected("for a missing account", signPortalLink(platformKey, "acct-00", inOneHour))
		wantRejected("signed by a key without the endpoints scope", signPortalLink(readKey, "acct-0", inOneHour))
		wantRejected("that names another key",
			account.PortalLink{KeyID: id, AccountID: "acct-0", ExpiresAt: inOneHour}.Sign(readKey))
		for i := range link {
			wantRejected("with one character changed", link[:i]+string(link[i]^1)+link[i+1:])
			wantRejected("that is truncated", link[:i])
		}
		if _, err := node.SignPortalKey(link, "acct-0", inOneHour); err == nil {
			t.Error("a link key was able to sign another link")
		}
		var backup bytes.Buffer
		must(nil, node.WriteBackup(&backup))
		if _, secret, _, _ := account.ParseKey(accountKeySecret); strings.Contains(backup.String(), secret) {
			t.Error("the backup contains the secret that signs links")
		}

		rotatedKey, err := node.RotateKey(t.Context(), accountKeySecret)
		must(nil, err)
		wantAccepted("signed by a secret that was just rotated", link)
		wantAccepted("signed by the new secret", signPortalLink(rotatedKey, "acct-0", inOneHour))

		suspend := func(on bool) {
			must(node.UpdateAccount(t.Context(),
				account.UpdateAccount{ID: "acct-0", FieldChanges: account.FieldChanges{Suspended: &on}}))
		}
		suspend(true)
		if !wantAccepted("for a suspended account", link).Suspended {
			t.Error("the principal of a suspended account's link is not marked suspended")
		}
		suspend(false)
		wantRejected("signed before a suspension", link)
		link = signPortalLink(accountKeySecret, "acct-0", inOneHour)
		wantAccepted("signed after a suspension", link)
		must(node.RevokeKey(t.Context(), account.RevokeKey{ID: id}))
		wantRejected("signed by a revoked key", link)

		link = account.PortalLink{KeyID: platformKey[8:20], AccountID: "acct-0", ExpiresAt: inOneHour}.Sign(platformKey)
		plan := node.Accounts()[0].Plan
		must(nil, node.DeleteAccount(t.Context(), account.DeleteAccount{ID: "acct-0"}))
		must(node.UpdateAccount(t.Context(), account.UpdateAccount{
			ID: "acct-0", FieldChanges: account.FieldChanges{Plan: &plan},
			WebhookSecret: secret.GenerateSigningSecret(),
		}))
		wantRejected("for a deleted account whose name was reused", link)
	})
}

package raftstate

import (
	"bytes"
	"errors"
	"strings"
	"testing"
	"time"

	"forebay/appliance/testenv/sim"
	"forebay/raftstate/account"
	"forebay/wal/message"
)

// TestLinks: a link counts only as far as the key that has signed it, whatever its holder writes into it.
func TestLinks(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		w := open(t, t.TempDir()).wait(t)
		w.populate(t, 2)
		must := func(_ any, err error) {
			t.Helper()
			if err != nil {
				t.Fatal(err)
			}
		}
		later := time.Now().Add(time.Hour)
		key := func(like account.Key) (id, text string) {
			k, text, err := w.CreateKey(t.Context(), like)
			must(nil, err)
			return k.ID, text
		}
		sign := func(key, owner string, ends time.Time) string {
			link, err := w.SignPortalKey(key, owner, ends)
			must(nil, err)
			return link
		}
		opens := func(what, link string) account.Principal {
			t.Helper()
			p, err := w.Authenticate(link, noName)
			if err != nil || !p.ViaLink || p.Platform || p.Scope != account.ScopeEndpoints || p.Account != "acct-0" {
				t.Fatalf("%s: %+v, %v", what, p, err)
			}
			return p
		}
		refused := func(what, link string) {
			t.Helper()
			if p, err := w.Authenticate(link, noName); !errors.Is(err, message.ErrUnknownAPIKey) {
				t.Errorf("%s: %+v, %v", what, p, err)
			}
		}
		id, own := key(account.Key{Account: "acct-0"})
		_, reads := key(account.Key{Account: "acct-0", Scope: account.ScopeRead})
		_, platform := key(account.Key{AccountPrefix: "acct-0"})
		link := sign(own, "acct-0", later)
		opens("of the account's key", link)
		opens("of a platform key", sign(platform, "acct-0", later))
		refused("expired", sign(own, "acct-0", time.Now()))
		refused("for another account", sign(own, "acct-1", later))
		refused("beyond the prefix", sign(platform, "acct-1", later))
		refused("for no account", sign(platform, "acct-00", later))
		refused("of a key without the right", sign(reads, "acct-0", later))
		refused("in the name of another key", account.Link{KeyID: id, AccountID: "acct-0", ExpiresAt: later}.Sign(reads))
		for i := range link {
			refused("with another character", link[:i]+string(link[i]^1)+link[i+1:])
			refused("cut short", link[:i])
		}
		if _, err := w.SignPortalKey(link, "acct-0", later); err == nil {
			t.Error("a link has signed another one")
		}
		var backup bytes.Buffer
		must(nil, w.WriteBackup(&backup))
		if _, secret, _, _ := account.ParseKey(own); strings.Contains(backup.String(), secret) {
			t.Error("a backup has what signs links")
		}

		rotated, err := w.RotateKey(t.Context(), own)
		must(nil, err)
		opens("of a text that was replaced a moment ago", link)
		opens("of the new text", sign(rotated, "acct-0", later))

		suspend := func(on bool) {
			must(w.UpdateAccount(t.Context(), account.UpdateAccount{ID: "acct-0", Changes: account.Changes{Suspended: &on}}))
		}
		suspend(true)
		if !opens("of a suspended account", link).Suspended {
			t.Error("the link does not know that its account is suspended")
		}
		suspend(false)
		refused("from before a suspension", link)
		link = sign(own, "acct-0", later)
		opens("from after a suspension", link)
		must(w.RevokeKey(t.Context(), account.RevokeKey{ID: id}))
		refused("of a revoked key", link)

		link = account.Link{KeyID: platform[8:20], AccountID: "acct-0", ExpiresAt: later}.Sign(platform)
		tier := w.Accounts()[0].Plan
		must(nil, w.DeleteAccount(t.Context(), account.DeleteAccount{ID: "acct-0"}))
		must(w.UpdateAccount(t.Context(), account.UpdateAccount{ID: "acct-0", Changes: account.Changes{Plan: &tier}, WebhookSecret: message.GenerateWebhookSecret()}))
		refused("of a deleted account whose name is used again", link)
	})
}

package raftstate

import (
	"testing"

	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
)

// WebhookSecret must return the secret of a deleted account, because the account's remaining
// webhooks must still be signed. For an unknown account, WebhookSecret must return an error. The
// error tells the caller to keep the account's undelivered webhooks. They may become deliverable
// again if the account is restored from a backup.
func TestWebhookSecretExistsForDeletedButNotUnknownAccounts(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		node := startNode(t, t.TempDir()).waitUntilReady(t)
		node.createAccountsWithKeys(t, 1)
		if s, err := node.WebhookSecret("acct-0"); err != nil || s.Secret == "" {
			t.Errorf("existing account: got %+v, %v, want a secret", s, err)
		}
		if _, err := node.WebhookSecret("unknown"); err == nil {
			t.Error("unknown account: got no error")
		}
		if err := node.DeleteAccount(t.Context(), account.DeleteAccount{ID: "acct-0"}); err != nil {
			t.Fatal(err)
		}
		if s, err := node.WebhookSecret("acct-0"); err != nil || s.Secret == "" {
			t.Errorf("deleted account: got %+v, %v, want its last secret", s, err)
		}
	})
}

package reports

import (
	"testing"

	"forebay/raftstate/account"
)

// If a provider is assigned to one account, reports in that provider's bounce mailbox are trusted
// only for that account. All other bounce mailboxes belong to the operator and are trusted for
// every account.
func TestMailboxOfAssignedProviderIsTrustedOnlyForItsAccounts(t *testing.T) {
	listAccounts := func() []account.Account {
		return []account.Account{{ID: "poor"}, {ID: "rich"},
			{ID: "own", ProviderNames: []string{"private"}}}
	}
	for _, c := range []struct {
		provider, account string
		wantTrusted       bool
	}{{"private", "own", true}, {"private", "rich", false}, {"private", "poor", false},
		{"fast", "rich", true}, {"fast", "own", true}, {"email", "poor", true}, {"email", "own", true}} {
		if trusted := mailboxAccountFilter(c.provider, listAccounts)(c.account); trusted != c.wantTrusted {
			t.Errorf("mailbox of provider %s, account %s: got trusted = %v", c.provider, c.account, trusted)
		}
	}
}

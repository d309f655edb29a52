package transfer

import (
	"testing"
	"testing/synctest"

	"forebay/appliance/test/testenv/rafttest"
	"forebay/raftstate"
	"forebay/raftstate/account"
)

func exportFrom(t *testing.T, node *raftstate.Node, names ...string) *File {
	t.Helper()
	state, _, err := node.CopyState()
	if err != nil {
		t.Fatal(err)
	}

	f, err := Export(state, names)
	if err != nil {
		t.Fatal(err)
	}
	return f
}

func TestExportOfOneAccountHasNoSecretsOfOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		node := rafttest.StartWithAccounts(t, "blog-1", "shop-1", "shop-2")
		for _, prefix := range []string{"blog-", "shop-"} {
			if _, _, err := node.Access.CreateKey(t.Context(), account.Key{AccountPrefix: prefix}); err != nil {
				t.Fatal(err)
			}
		}

		f := exportFrom(t, node, "shop-1")
		if len(f.Accounts) != 1 || f.Accounts[0].ID != "shop-1" {
			t.Errorf("got the accounts %+v, want only shop-1", f.Accounts)
		}
		if len(f.PlatformKeys) != 1 || f.PlatformKeys[0].Prefix != "shop-" {
			t.Errorf("got the platform keys %+v, want only that of shop-*", f.PlatformKeys)
		}
	})
}

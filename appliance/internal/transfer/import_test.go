package transfer

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv/rafttest"
	"forebay/raftstate"
	"forebay/raftstate/account"
	"forebay/raftstate/endpoint"
	"forebay/raftstate/fence"
	"forebay/raftstate/secret"
)

// newImporter returns an importer whose changes do not reach the node.
func newImporter(t *testing.T, node *raftstate.Node) *importer {
	t.Helper()
	target, err := node.BeginImport(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	return &importer{target: target, keyring: node.Encryption.Keyring}
}

// If it were, the keys in the file would get access to the other account's messages.
func TestImportedAccountIsNotMistakenForAnotherOfTheSameName(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		node := rafttest.StartWithAccounts(t, "shop")
		exported := exportFrom(t, node).Accounts[0]
		if id, _ := newImporter(t, node).chooseAccountID(fileRoot, exported); id != "shop" {
			t.Fatalf("the same account gets the ID %q", id)
		}

		for difference, change := range map[string]func(*Account){
			"creation time":  func(a *Account) { a.CreatedAt = a.CreatedAt.Add(time.Millisecond) },
			"signing secret": func(a *Account) { a.SigningSecret.Current = secret.GenerateSigningSecret() },
			"generation":     func(a *Account) { a.Generation++ },
		} {
			other := exported
			change(&other)
			if id, ok := newImporter(t, node).chooseAccountID(fileRoot, other); ok {
				t.Errorf("an account with another %s gets the ID %q", difference, id)
			}
		}

		successor := exported
		successor.Identity = Identity{ID: "blog", Generation: 2}
		if id, ok := newImporter(t, node).chooseAccountID(fileRoot, successor); ok {
			t.Errorf("the second account of its name gets the ID %q", id)
		}
	})
}

func TestImportWarnsIfAnotherPlatformGetsAnAccount(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		node := rafttest.StartWithAccounts(t, "template")
		_, _, err := node.Access.CreatePlatformKey(t.Context(),
			account.CreatePlatformKey{Key: account.Key{AccountPrefix: "shop-"}, Plan: "basic"})
		if err != nil {
			t.Fatal(err)
		}

		inside := exportFrom(t, node).Accounts[0]
		outside := inside
		inside.ID, outside.ID = "shop-1", "blog-1"
		f := &File{Accounts: []Account{inside, outside},
			Platforms: []Platform{{Prefix: "blog-", SigningSecret: inside.SigningSecret}}}

		im := newImporter(t, node)
		if err := im.addFile(f); err != nil {
			t.Fatal(err)
		}
		for _, want := range []string{"receive their callbacks: shop-1.", "access to these accounts: shop-1."} {
			if !slices.ContainsFunc(im.report.Warnings, func(w string) bool { return strings.HasSuffix(w, want) }) {
				t.Errorf("got the warnings %q, want one that ends in %q", im.report.Warnings, want)
			}
		}
	})
}

// An account that moves to another cluster and back is the successor of the one that was deleted.
func TestImportSkipsOnlyEndpointsThatTheirOwnAccountHasDeleted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		node := rafttest.StartWithAccounts(t, "shop")
		if err := node.Access.DeleteAccount(t.Context(), account.DeleteAccount{ID: "shop"}); err != nil {
			t.Fatal(err)
		}
		rafttest.UpdateAccount(t, node, "shop~2", account.FieldChanges{Plan: new("basic")})
		e := Endpoint{ID: endpoint.NewID(), URL: "https://example.org/", Version: 1}

		for deletedBy, wantAdded := range map[string]int{"shop": 1, "shop~2": 0} {
			deletion := fence.AccessChange{Kind: fence.KindEndpoint, Object: e.ID, Account: deletedBy, Removed: true}
			im := newImporter(t, node)
			im.journal = map[string]fence.AccessChange{deletion.ID(): deletion}

			im.addEndpoint(fileRoot, e, "shop~2")
			if got := im.report.Added.Endpoints; got != wantAdded {
				t.Errorf("deleted by %s: %d endpoints are added, want %d; error %v",
					deletedBy, got, wantAdded, im.errors.toProblem())
			}
		}
	})
}

func TestImportSkipsOnlyAccountsThatExistedWhenTheirIDWasDeleted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		node := rafttest.StartWithAccounts(t, "template")
		exported := exportFrom(t, node).Accounts[0]
		exported.ID = "shop"

		for deletedAfter, wantImported := range map[time.Duration]bool{time.Second: false, -time.Second: true} {
			deletion := fence.AccessChange{Kind: fence.KindAccount, Object: "shop", Removed: true,
				At: exported.CreatedAt.Add(deletedAfter)}
			im := newImporter(t, node)
			im.journal = map[string]fence.AccessChange{deletion.ID(): deletion}

			if _, ok := im.chooseAccountID(fileRoot, exported); ok != wantImported {
				t.Errorf("deleted %v after the account's creation: imported = %v", deletedAfter, ok)
			}
		}
	})
}

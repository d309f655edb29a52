package account

import (
	"testing"

	"forebay/raftstate/secret"
)

// An account's ID gives access to its messages, which outlive the account.
func TestImportGivesNoAccountTheIDOfAnother(t *testing.T) {
	s := stateWithAccounts(t, "live", "deleted")
	s.DeleteAccount(DeleteAccount{ID: "deleted"})

	for id, wantAccepted := range map[string]bool{"live": false, "deleted": false, "new~2": false, "deleted~2": true} {
		imported := StoredAccount{Account: Account{ID: id, Plan: "basic", CreatedAt: testTime(1)}}
		if added, err := s.ImportAccount(imported); added != wantAccepted || (err == nil) != wantAccepted {
			t.Errorf("%s: added = %v, error %v; want accepted = %v", id, added, err, wantAccepted)
		}
	}
}

func TestImportedDeletionAffectsNoOtherAccountOfTheName(t *testing.T) {
	s := stateWithAccounts(t, "live")

	for id, wantAdded := range map[string]bool{"live": false, "live~2": false, "unknown": true} {
		if added, err := s.ImportDeletedAccount(secret.Signing{Account: id}); added != wantAdded || err != nil {
			t.Errorf("%s: added = %v, error %v; want added = %v", id, added, err, wantAdded)
		}
	}
}

func TestImportedKeyCannotTakeTheIDOfAnotherAccountsKey(t *testing.T) {
	s := stateWithAccounts(t, "a", "b")
	key := Key{ID: keyID(0), Account: "a"}
	if err := s.CreateKey(key).Err; err != nil {
		t.Fatal(err)
	}
	if added, err := s.ImportKey(key, testTime(0)); added || err != nil {
		t.Errorf("the same key: added = %v, error %v; want neither", added, err)
	}

	key.Account = "b"
	if added, err := s.ImportKey(key, testTime(0)); added || err == nil {
		t.Errorf("another account's key: added = %v, error %v; want a rejection", added, err)
	}
}

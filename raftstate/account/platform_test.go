package account

import (
	"testing"

	"forebay/raftstate/secret"
	"forebay/wal/message"
)

func stateWithPlatforms(prefixes ...string) *State {
	s := NewState()
	for _, prefix := range prefixes {
		key := Key{ID: "key-" + prefix, AccountPrefix: prefix}
		s.CreatePlatformKey(CreatePlatformKey{Key: key, CallbackURL: "https://old", Secret: "old"})
	}
	return s
}

func TestAccountBelongsToPlatformWithItsPrefix(t *testing.T) {
	s := stateWithPlatforms("shop-", "b", "shop2")
	for id, want := range map[message.AccountID]string{
		"a": "", "b": "b*", "blog~2": "b*", "c": "", "shop": "", "shop-1": "shop-*", "shop1": "",
		"shop2-1": "shop2*", "z": "",
	} {
		if p, found := s.PlatformOf(id.Name()); found != (want != "") || found && p.Name() != want {
			t.Errorf("%s: got %s, %v, want %q", id, p.Name(), found, want)
		}
	}
	if _, found := stateWithPlatforms("").PlatformOf(message.AccountID("a").Name()); !found {
		t.Error("the platform without a prefix does not include every account")
	}
}

func TestRestoreKeepsPlatformsLatestURLAndSecret(t *testing.T) {
	newer := stateWithPlatforms("shop-")
	backup := newer.Clone()
	newURL := secret.URL("https://new")
	newer.UpdatePlatform(UpdatePlatform{Name: "shop-*", CallbackURL: &newURL, Secret: "new"})
	if backup.Platforms[0].Secret.Secret != "old" {
		t.Fatal("the update has changed a clone")
	}
	backup.ApplyRevocationsFrom(newer)
	if p := backup.Platforms[0]; p.CallbackURL != newURL || p.Secret.Secret != "new" {
		t.Errorf("got %+v", p)
	}
}

func TestPlatformsShareNoAccounts(t *testing.T) {
	for prefix, wantCreated := range map[string]bool{"shop-eu-": false, "shop": false, "": false, "shop2-": true} {
		key := Key{ID: "second", AccountPrefix: prefix}
		err := stateWithPlatforms("shop-").CreatePlatformKey(CreatePlatformKey{Key: key}).Err
		if (err == nil) != wantCreated {
			t.Errorf("%s* beside shop-*: got %v, want created = %v", prefix, err, wantCreated)
		}
	}
}

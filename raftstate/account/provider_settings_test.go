package account

import (
	"strings"
	"testing"

	"github.com/go-json-experiment/json"

	"forebay/raftstate/secret"
	"forebay/wal/message"
)

func stateWithAccounts(t *testing.T, ids ...message.AccountID) *State {
	s := NewState()
	s.PutPlan(PutPlan{Plan: Plan{Name: "basic"}})
	for _, id := range ids {
		cmd := UpdateAccount{ID: id, WebhookSecret: "s", FieldChanges: FieldChanges{Plan: new("basic")}}
		if err := s.UpdateAccount(cmd).Err; err != nil {
			t.Fatal(err)
		}
	}
	return s
}

// putNumber stores a number with a token and a revision of its own, or removes it if number is "".
func putNumber(s *State, id message.AccountID, provider, number string) (isStored bool) {
	p := ProviderSettings{Revision: "revision" + number, IsRemoved: true}
	if number != "" {
		p.IsRemoved, p.PhoneNumberID, p.Token = false, number, secret.Text("TOKEN"+number)
	}
	return s.PutProviderSettings(PutProviderSettings{Account: id, Provider: provider, Settings: p}).Err == nil
}

func checkOwners(t *testing.T, s *State, want map[string]message.AccountID) {
	t.Helper()
	encoded, _ := json.Marshal(s)
	decoded := NewState()
	if err := json.Unmarshal(encoded, decoded); err != nil || decoded.Reindex() != nil {
		t.Fatalf("decode the state: %v", err)
	}
	for number, owner := range want {
		if got, reindexed := s.OwnerOfNumber(number), decoded.OwnerOfNumber(number); got != owner ||
			reindexed != owner {
			t.Errorf("number %s belongs to %q, and to %q after a restart, want %q", number, got, reindexed, owner)
		}
	}
}

func TestNumberHasOneOwner(t *testing.T) {
	s := stateWithAccounts(t, "a", "b")
	if !putNumber(s, "a", "wa", "1") || !putNumber(s, "a", "other", "1") || putNumber(s, "b", "wa", "1") {
		t.Fatal("only the first account may have the number, at any number of providers")
	}
	putNumber(s, "a", "wa", "2")
	checkOwners(t, s, map[string]message.AccountID{"1": "a", "2": "a", "": ""})
	putNumber(s, "a", "other", "")
	if !putNumber(s, "b", "wa", "1") {
		t.Error("a removed number is not free")
	}
	s.DeleteAccount(DeleteAccount{ID: "a"})
	checkOwners(t, s, map[string]message.AccountID{"1": "b", "2": ""})
	if !s.ProviderSettingsOf("a", "wa").IsRemoved || s.ProviderSettingsOf("unknown", "wa").IsRemoved {
		t.Error("only the settings of a deleted account count as removed")
	}

	imported := *s.AccountsByID.Get("b")
	imported.ID = "c"
	if added, err := s.ImportAccount(imported); added || err == nil {
		t.Error("an import gave a number a second owner")
	}
	putNumber(s, "b", "wa", "")
	s.ImportAccount(imported)
	checkOwners(t, s, map[string]message.AccountID{"1": "c"})
}

func TestRestoreDoesNotBringBackWithdrawnProviderSettings(t *testing.T) {
	newBackup := func() *State {
		s := stateWithAccounts(t, "kept", "removed", "replaced")
		putNumber(s, "kept", "wa", "1")
		putNumber(s, "removed", "wa", "2")
		putNumber(s, "replaced", "wa", "3")
		return s
	}
	latest := newBackup()
	putNumber(latest, "removed", "wa", "")
	putNumber(latest, "replaced", "wa", "2")

	journal := map[Subject]Permissions{}
	for _, subject := range latest.Subjects() {
		journal[subject] = latest.PermissionsOf(subject)
	}
	if encoded, _ := json.Marshal(journal); strings.Contains(string(encoded), "TOKEN") {
		t.Errorf("the journal has a token: %s", encoded)
	}
	fromJournal, fromDisk := newBackup(), newBackup()
	fromJournal.ApplyPermissions(journal)
	checkOwners(t, fromJournal, map[string]message.AccountID{"1": "kept", "2": "", "3": ""})
	if got := fromJournal.ProviderSettingsOf("replaced", "wa"); got != (ProviderSettings{}) {
		t.Errorf("got %+v, want no entry, so that the messages wait", got)
	}
	fromDisk.ApplyPermissionsFrom(latest)
	checkOwners(t, fromDisk, map[string]message.AccountID{"1": "kept", "2": "replaced", "3": ""})
	for _, s := range []*State{fromJournal, fromDisk} {
		if got := s.ProviderSettingsOf("removed", "wa"); !got.IsRemoved || got.Token != "" {
			t.Errorf("removed settings are back: %+v", got)
		}
	}
}

// The journal lags if the database was down when the settings changed.
func TestOlderJournalDoesNotUndoProviderSettings(t *testing.T) {
	s, subject := stateWithAccounts(t, "a"), AccountSubject("a")
	journal := map[Subject]Permissions{subject: s.PermissionsOf(subject)}
	putNumber(s, "a", "wa", "1")
	s.ApplyPermissions(journal)
	checkOwners(t, s, map[string]message.AccountID{"1": "a"})
}

func TestProviderHealthChangesOnlyForItsSettings(t *testing.T) {
	s := NewState()
	s.putUnchecked(&StoredAccount{Account: Account{ID: "ann"}})
	s.PutProviderSettings(PutProviderSettings{
		Account: "ann", Provider: "sms", Settings: ProviderSettings{Revision: "2"},
	})
	for _, c := range []struct{ revision, code, want string }{
		{"1", "stale", ""}, {"2", "first", "first"}, {"2", "second", "second"}, {"2", "", ""},
	} {
		s.SetProviderHealth(SetProviderHealth{Account: "ann", Provider: "sms", Revision: c.revision,
			Health: ProviderHealth{ErrorCode: c.code}})
		if got := s.ProviderSettingsOf("ann", "sms").Health.ErrorCode; got != c.want {
			t.Errorf("%+v: got %q", c, got)
		}
	}
}

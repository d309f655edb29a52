package account

import (
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/raftstate/secret"
	"forebay/wal/message"
)

// Account and Plan are journaled whole. A new field in them must therefore be no secret, and
// ApplyPermissions must not put it into a backup of an older format version.
func TestEveryFieldIsConsideredForRestores(t *testing.T) {
	for typ, fields := range map[reflect.Type]struct{ journaled, immutable, noPermission string }{
		reflect.TypeFor[State](): {"Plans AccountsByID DeletedAccountSecrets Operators Platforms", "",
			"SettingsChangedBy accountByKeyID accountByNumber"},
		reflect.TypeFor[StoredAccount](): {"Account Keys UnsuspendCount ProviderSettings", "", "WebhookSecret"},
		reflect.TypeFor[Account](): {"Plan Overrides CallbackURL TimeZone ProviderNames AllowedFrom " +
			"Suspended Version", "ID CreatedAt CreatedBy", "Name ActiveKeys"},
		reflect.TypeFor[Plan](): {"RequestsPerMinute Burst MaxConcurrent MessagesPerDay " +
			"MessagesPerMonth BytesPerDay MaxEndpoints StateBytes HighestPriority Mode Channels " +
			"MessageTextRetention Providers Version", "Name", ""},
		reflect.TypeFor[Key](): {"Secrets RevokedAt", "ID Account AccountPrefix Label IsTestKey Scope " +
			"TTLSeconds CreatedAt CreatedBy ExpiresAt", "LastUsedAt Version"},
		reflect.TypeFor[HashedSecret](): {"ExpiresAt", "Hash PortalLinkPublicKey", ""},
		reflect.TypeFor[Platform]():     {"CallbackURL Plan", "AccountPrefix", "Secret"},
		reflect.TypeFor[Operator]():     {"", "Name Role TokenHash CreatedAt CreatedBy", ""},
	} {
		known := strings.Fields(fields.journaled + " " + fields.immutable + " " + fields.noPermission)
		for f := range typ.Fields() {
			if !slices.Contains(known, f.Name) {
				t.Errorf("decide whether %s.%s belongs in Permissions, and list it here", typ, f.Name)
			}
		}
	}
}

func TestWithdrawnPermissionsStayWithdrawn(t *testing.T) {
	now := time.Date(2026, 12, 1, 0, 0, 0, 0, time.UTC)
	must := func(results ...Result) {
		t.Helper()
		if i := slices.IndexFunc(results, func(r Result) bool { return r.Err != nil }); i >= 0 {
			t.Fatal(results[i].Err)
		}
	}
	newState := func() *State {
		s, secrets := stateWithPlatforms("moved-", "gone-"), []HashedSecret{{Hash: HashSecret("1")}}
		must(s.PutPlan(PutPlan{Plan: Plan{Name: "gone"}}), s.PutPlan(PutPlan{Plan: Plan{Name: "cut"}}),
			s.UpdateAccount(UpdateAccount{ID: "a", WebhookSecret: "s", At: now, FieldChanges: FieldChanges{
				Plan: new("gone"), Name: new("Ann"), Suspended: new(true), Providers: &[]string{"sms"}}}),
			s.CreateKey(Key{ID: "once", Account: "a", Secrets: secrets}),
			s.CreateKey(Key{ID: "twice", Secrets: secrets}))
		return s
	}
	backup, s, later := newState(), newState(), now.Add(RotationGracePeriod)
	rotate := func(id, from, to string, at time.Time) Result {
		return s.RotateKeySecret(RotateKeySecret{ID: id, OldHash: HashSecret(from), NewHash: HashSecret(to), At: at})
	}
	must(s.PutPlan(PutPlan{Plan: Plan{Name: "new"}}),
		s.PutPlan(PutPlan{Plan: Plan{Name: "cut", Channels: []string{"email"}}}),
		s.UpdateAccount(UpdateAccount{ID: "a", Overrides: OverrideChanges{Set: Overrides{Burst: new(1)}},
			FieldChanges: FieldChanges{Plan: new("new"), Suspended: new(false), Providers: &[]string{}}}),
		s.DeletePlan(DeletePlan{Name: "gone"}), s.DeletePlatform(DeletePlatform{Name: "gone-*"}),
		s.UpdatePlatform(UpdatePlatform{
			Name: "moved-*", Plan: new("cut"), CallbackURL: new(secret.URL("https://new")),
		}),
		rotate("once", "1", "2", now), rotate("twice", "1", "2", now), rotate("twice", "2", "3", later))

	journal := map[Subject]Permissions{}
	for _, subject := range slices.Concat(backup.Subjects(), s.Subjects()) {
		journal[subject] = s.PermissionsOf(subject)
	}
	encoded, _ := json.Marshal(journal)
	clear(journal)
	if err := json.Unmarshal(encoded, &journal); err != nil {
		t.Fatal(err)
	}
	backup.ApplyPermissions(journal)

	got, want := backup.AccountsByID.Get("a"), s.AccountsByID.Get("a")
	if !reflect.DeepEqual(got.Account, want.Account) || got.UnsuspendCount != 1 {
		t.Errorf("got the account %+v, want %+v", got, want)
	}
	if !reflect.DeepEqual(backup.Plans, s.Plans) {
		t.Errorf("got the plans %v, want %v", backup.Plans, s.Plans)
	}
	if p := backup.Platforms; len(p) != 1 || p[0].Plan != "cut" || p[0].CallbackURL != "" {
		t.Errorf("got the platforms %+v, want one with the new plan and no URL", p)
	}
	for _, id := range []string{"once", "twice"} {
		k, _, _ := backup.LookupKey(id, message.AccountName{})
		if k.VerifySecret("1", later) || k.VerifySecret("1", now) != (id == "once") {
			t.Errorf("the key that was rotated %s has the secrets %+v", id, k.Secrets)
		}
	}
}

// After a restore, a new account can get the ID of one that the backup lacked.
func TestPermissionsOfAnotherAccountWithTheSameIDAreNotApplied(t *testing.T) {
	s, newer := stateWithAccounts(t, "a"), stateWithAccounts(t)
	other := CreateAccount{ID: "a", Plan: "basic", CallbackURL: "https://other/", Secret: "other", At: testTime(1)}
	if err := newer.CreateAccount(other).Err; err != nil {
		t.Fatal(err)
	}

	s.ApplyPermissionsFrom(newer)
	if got := s.AccountsByID.Get("a"); got.CallbackURL != "" || got.WebhookSecret.Secret == other.Secret {
		t.Errorf("got the callback URL %q and the secret %q", got.CallbackURL, got.WebhookSecret.Secret)
	}
}

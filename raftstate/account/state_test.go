package account

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/go-json-experiment/json"
	gocmp "github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
	"forebay/raftstate/rejection"
	"forebay/raftstate/secret"
	"forebay/wal/message"
)

func testPlans(names ...string) map[string]Plan {
	plans := map[string]Plan{}
	for _, n := range names {
		plans[n] = Plan{Name: n, RequestsPerMinute: 100, Burst: 20, MaxConcurrent: 10}.Normalized()
	}
	return plans
}

// newStateWithPlans returns a new state with plans of the given names.
func newStateWithPlans(names ...string) *State {
	s := NewState()
	s.Plans, _ = s.PlansAfterReload(nil, testPlans(names...))
	return s
}

func testTime(n int) time.Time { return time.UnixMilli(1_700_000_000_000 + int64(n)).UTC() }

func keyID(n int) string { return fmt.Sprintf("key%c%c%s", 'a'+n/26, 'a'+n%26, "aaaaaaa") }

func encodeState(t interface{ Fatalf(string, ...any) }, s *State) []byte {
	text, err := json.Marshal(s, json.Deterministic(true))
	if err != nil {
		t.Fatalf("encode: %v", err)
	}
	return text
}

func decodeState(text []byte) (*State, error) {
	s := NewState()
	if err := json.Unmarshal(text, s); err != nil {
		return nil, err
	}
	return s, s.Reindex()
}

// CreateAccount is a test shorthand for the UpdateAccount command that creates an account.
type CreateAccount struct {
	ID, Plan, Name, CallbackURL string
	Secret                      secret.Text
	At                          time.Time
}

func (c CreateAccount) toUpdateCommand() UpdateAccount {
	return UpdateAccount{ID: message.AccountID(c.ID),
		FieldChanges: FieldChanges{Plan: &c.Plan, Name: &c.Name, CallbackURL: &c.CallbackURL}, IfVersion: "0",
		WebhookSecret: cmp.Or(c.Secret, "whsec_first"), At: c.At}
}

func (c CreateAccount) Validate() error { return c.toUpdateCommand().Validate() }

func (s *State) CreateAccount(c CreateAccount) Result {
	name, _ := message.ParseAccountName(c.ID)
	c.ID = string(s.CurrentAccountID(name))
	return s.UpdateAccount(c.toUpdateCommand())
}

// testCommand is a command together with the functions that apply it.
type testCommand struct {
	cmd          any
	apply        func(*State) Result
	applyViaJSON func(*State) Result // applies the command after a JSON round trip, as in the Raft log
}

func newTestCommand[C any](apply func(*State, C) Result, c C) testCommand {
	return testCommand{c, func(s *State) Result { return apply(s, c) }, func(s *State) Result {
		var decoded C
		text, err := json.Marshal(c)
		if err == nil {
			err = json.Unmarshal(text, &decoded, json.RejectUnknownMembers(true))
		}
		if err != nil {
			panic(err)
		}
		return apply(s, decoded)
	}}
}

// referenceState is a simple, slice-based reference implementation of State.
type referenceState struct {
	plans      []Plan
	accounts   []Account
	deletedIDs []string
	keys       []Key
	secrets    map[string]secret.Signing
}

func (m *referenceState) hasPlan(name string) bool {
	return slices.ContainsFunc(m.plans, func(p Plan) bool { return p.Name == name })
}

func (m *referenceState) accountIndex(id string) int {
	return slices.IndexFunc(m.accounts, func(a Account) bool { return a.ID == id })
}

func (m *referenceState) apply(cmd any) rejection.Kind {
	switch c := cmd.(type) {
	case PutPlan:
		if !m.hasPlan(c.Name) {
			m.plans = append(m.plans, c.Plan)
		}
	case DeletePlan:
		if !m.hasPlan(c.Name) {
			return rejection.NotFound
		}
		if slices.ContainsFunc(m.accounts, func(a Account) bool { return a.Plan == c.Name }) {
			return rejection.InUse
		}
		m.plans = slices.DeleteFunc(m.plans, func(p Plan) bool { return p.Name == c.Name })
		m.plans = append([]Plan(nil), m.plans...) // turns an empty slice into nil
	case CreateAccount:
		for n := 2; slices.Contains(m.deletedIDs, c.ID); n++ {
			c.ID = fmt.Sprintf("%s~%d", strings.Split(c.ID, "~")[0], n)
		}
		if m.accountIndex(c.ID) >= 0 {
			return rejection.AlreadyExists
		}
		if !m.hasPlan(c.Plan) {
			return rejection.UnknownPlan
		}
		m.accounts = append(m.accounts, Account{ID: c.ID, Plan: c.Plan, Name: c.Name, CallbackURL: c.CallbackURL,
			CreatedAt: c.At})
		m.secrets[c.ID] = secret.Signing{Account: c.ID, Secret: c.Secret, RotatedAt: c.At}
	case UpdateAccount:
		id := string(c.ID)
		if m.accountIndex(id) < 0 && c.WebhookSecret != "" {
			if kind := m.apply(CreateAccount{ID: id, Plan: *cmp.Or(c.Plan, new("")), Secret: c.WebhookSecret,
				At: c.At}); kind == rejection.AlreadyExists {
				// c.ID belonged to a deleted account, and a new account has taken that account's
				// name.
				return rejection.NotFound
			} else if kind != "" {
				return kind
			}
			id = m.accounts[len(m.accounts)-1].ID
		}
		i := m.accountIndex(id)
		if i < 0 {
			return rejection.NotFound
		}
		if c.Plan != nil && !m.hasPlan(*c.Plan) {
			return rejection.UnknownPlan
		}
		a := &m.accounts[i]
		setIfNotNil(&a.Plan, c.Plan)
		setIfNotNil(&a.Name, c.Name)
		setIfNotNil(&a.CallbackURL, c.CallbackURL)
		setIfNotNil(&a.TimeZone, c.TimeZone)
		setListIfNotNil(&a.ProviderNames, c.Providers)
		setIfNotNil(&a.Suspended, c.Suspended)
	case DeleteAccount:
		id := string(c.ID)
		i := m.accountIndex(id)
		if i < 0 {
			return rejection.NotFound
		}
		m.accounts = slices.Delete(m.accounts, i, i+1)
		m.deletedIDs = append(m.deletedIDs, id)
		m.keys = slices.DeleteFunc(m.keys, func(k Key) bool { return k.Account == id })
		delete(m.secrets, id)
	case Key:
		if m.accountIndex(c.Account) < 0 && c.Account != "" {
			return rejection.NotFound
		}
		if i := slices.IndexFunc(m.keys, func(k Key) bool { return k.ID == c.ID }); i >= 0 {
			if k := m.keys[i]; k.Account != c.Account || k.Label != c.Label || k.IsTestKey != c.IsTestKey ||
				k.Scope != c.Scope ||
				k.TTLSeconds != c.TTLSeconds {
				return rejection.IdempotencyMismatch
			}
			return ""
		}
		if c.TTLSeconds > 0 {
			c.ExpiresAt = c.CreatedAt.Add(time.Duration(c.TTLSeconds) * time.Second)
		}
		m.keys = append(m.keys, Key(c))
	case MarkKeysUsed:
		for i := range m.keys {
			if slices.Contains(c.IDs, m.keys[i].ID) {
				m.keys[i].LastUsedAt = c.At
			}
		}
	case RevokeKey:
		i := slices.IndexFunc(m.keys, func(k Key) bool { return k.ID == c.ID })
		if i < 0 || c.Account != "" && m.keys[i].Account != string(c.Account) {
			return rejection.NotFound
		}
		if k := &m.keys[i]; k.RevokedAt.IsZero() {
			k.RevokedAt = c.At
		}
	case RotateWebhookSecret:
		id := string(c.Account)
		if m.accountIndex(id) < 0 {
			return rejection.NotFound
		}
		if w := m.secrets[id]; w.Secret != c.Secret {
			m.secrets[id] = secret.Signing{Account: id, Secret: c.Secret, Previous: w.Secret, RotatedAt: c.At,
				PreviousExpiresAt: c.At.Add(24 * time.Hour)}
		}
	}
	return ""
}

func optionalGenerator[T any](g *rapid.Generator[T]) *rapid.Generator[*T] {
	return rapid.Custom(func(t *rapid.T) *T {
		if !rapid.Bool().Draw(t, "set") {
			return nil
		}
		v := g.Draw(t, "value")
		return &v
	})
}

// randomCommands generates commands over a small set of names, so that they often affect the same
// objects.
func randomCommands() *rapid.Generator[testCommand] {
	plans := rapid.SampledFrom([]string{"basic", "premium", "gold"})
	ids := rapid.SampledFrom([]string{"a", "b.c", "d-1", "zz_9"})
	owners := rapid.SampledFrom([]message.AccountID{"a", "b.c", "d-1", "zz_9"})
	names := rapid.SampledFrom([]string{"", "Ångström & Söhne", "x"})
	urls := rapid.SampledFrom([]string{"", "https://example.org/hook"})
	keys := rapid.Custom(func(t *rapid.T) string { return keyID(rapid.IntRange(0, 30).Draw(t, "key")) })
	timestamps := rapid.Custom(func(t *rapid.T) time.Time { return testTime(rapid.IntRange(0, 1000).Draw(t, "at")) })
	return rapid.OneOf(
		rapid.Custom(func(t *rapid.T) testCommand {
			name := plans.Draw(t, "plan")
			return newTestCommand((*State).PutPlan, PutPlan{Plan: testPlans(name)[name]})
		}),
		rapid.Custom(func(t *rapid.T) testCommand {
			return newTestCommand((*State).DeletePlan, DeletePlan{Name: plans.Draw(t, "plan")})
		}),
		rapid.Custom(func(t *rapid.T) testCommand {
			return newTestCommand((*State).CreateAccount,
				CreateAccount{ids.Draw(t, "id"), plans.Draw(t, "plan"), names.Draw(t, "name"), urls.Draw(t, "url"),
					"whsec_first",
					timestamps.Draw(t, "at")})
		}),
		rapid.Custom(func(t *rapid.T) testCommand {
			return newTestCommand((*State).UpdateAccount,
				UpdateAccount{owners.Draw(t, "id"),
					FieldChanges{optionalGenerator(plans).Draw(t, "plan"), optionalGenerator(names).Draw(t, "name"),
						optionalGenerator(urls).Draw(t, "url"),
						optionalGenerator(rapid.SampledFrom([]string{"", "Europe/Berlin"})).Draw(t, "zone"),
						optionalGenerator(rapid.Bool()).Draw(t, "suspended"),
						optionalGenerator(rapid.SliceOfN(names, 0, 2)).Draw(t, "providers"), nil}, "",
					rapid.SampledFrom([]secret.Text{"", "whsec_first"}).Draw(t, "secret"), false,
					OverrideChanges{}, "", timestamps.Draw(t, "at")})
		}),
		rapid.Custom(func(t *rapid.T) testCommand {
			return newTestCommand((*State).DeleteAccount, DeleteAccount{ID: owners.Draw(t, "id")})
		}),
		rapid.Custom(func(t *rapid.T) testCommand {
			return newTestCommand((*State).CreateKey, Key{ID: keys.Draw(t, "key"),
				Account: rapid.OneOf(ids, rapid.Just("")).Draw(t, "id"),
				Secrets: []HashedSecret{{Hash: SecretHash{1, 2}}}, Label: names.Draw(t, "label"),
				IsTestKey:  rapid.Bool().Draw(t, "test"),
				Scope:      rapid.SampledFrom([]string{"", ScopeSend, ScopeRead}).Draw(t, "scope"),
				TTLSeconds: rapid.SampledFrom([]int64{0, 1, 2}).Draw(t, "ttl"), CreatedAt: timestamps.Draw(t, "at")})
		}),
		rapid.Custom(func(t *rapid.T) testCommand {
			return newTestCommand((*State).MarkKeysUsed,
				MarkKeysUsed{rapid.SliceOfN(keys, 0, 3).Draw(t, "keys"), timestamps.Draw(t, "at")})
		}),
		rapid.Custom(func(t *rapid.T) testCommand {
			return newTestCommand((*State).RevokeKey,
				RevokeKey{keys.Draw(t, "key"), rapid.OneOf(owners, rapid.Just(message.AccountID(""))).Draw(t, "id"),
					timestamps.Draw(t, "at"), ""})
		}),
		rapid.Custom(func(t *rapid.T) testCommand {
			return newTestCommand((*State).RotateWebhookSecret,
				RotateWebhookSecret{owners.Draw(t, "id"),
					rapid.SampledFrom([]secret.Text{"whsec_first", "whsec_second", "whsec_third"}).Draw(t, "secret"),
					timestamps.Draw(t, "at")})
		}),
	)
}

func TestStateMatchesModel(t *testing.T) {
	testenv.CheckProperty(t, func(t *rapid.T) {
		s, m := NewState(), &referenceState{secrets: map[string]secret.Signing{}}
		for _, c := range rapid.SliceOfN(randomCommands(), 1, 60).Draw(t, "commands") {
			cmd := c.cmd
			if v, ok := cmd.(interface{ Validate() error }); ok && v.Validate() != nil {
				t.Fatalf("validate %#v: %v", cmd, v.Validate())
			}
			stateBefore := encodeState(t, s)
			result := c.apply(s)
			want := m.apply(cmd)
			var got rejection.Kind
			if result.Err != nil {
				got = result.Err.Kind
				if !bytes.Equal(encodeState(t, s), stateBefore) {
					t.Fatalf("%#v was rejected but changed the state", cmd)
				}
			}
			if got != want {
				t.Fatalf("%#v: got kind %q, want %q", cmd, got, want)
			}
			checkMatchesModel(t, s, m)
		}
	})
}

func checkMatchesModel(t *rapid.T, s *State, m *referenceState) {
	slices.SortFunc(m.plans, func(a, b Plan) int { return cmp.Compare(a.Name, b.Name) })
	slices.SortFunc(m.accounts, func(a, b Account) int { return cmp.Compare(a.ID, b.ID) })
	slices.SortFunc(m.keys, func(a, b Key) int { return cmp.Compare(a.ID, b.ID) })
	got := referenceState{secrets: map[string]secret.Signing{}}
	for _, name := range slices.Sorted(maps.Keys(s.Plans)) {
		got.plans = append(got.plans, *s.Plans[name])
	}
	platformKeys, err := s.Keys("")
	if err != nil {
		t.Fatal(err)
	}
	got.keys = platformKeys
	for i := range got.plans {
		got.plans[i].Version = 0 // covered by TestLastPlanChangeWins
	}
	// Skip the record with the empty ID, which holds the platform keys.
	for _, id := range slices.Sorted(maps.Keys(maps.Collect(s.AccountsByID.All())))[1:] {
		a := s.AccountsByID.Get(id).Account
		a.Version = 0
		got.accounts = append(got.accounts, a)
		keys, err := s.Keys(id)
		if err != nil {
			t.Fatal(err)
		}
		got.keys = append(got.keys, keys...)
		got.secrets[a.ID] = s.AccountsByID.Get(id).WebhookSecret
	}
	for i := range got.keys {
		got.keys[i].Version = 0 // covered by TestChangeWithStaleExpectedVersionIsRejected
	}
	slices.SortFunc(got.keys, func(a, b Key) int { return cmp.Compare(a.ID, b.ID) })
	for id := range s.DeletedAccountSecrets.All() {
		got.deletedIDs = append(got.deletedIDs, string(id))
	}
	slices.Sort(got.deletedIDs)
	slices.Sort(m.deletedIDs)
	if diff := gocmp.Diff(emptySlicesToNil(*m), emptySlicesToNil(got), gocmp.AllowUnexported(referenceState{}),
		cmpopts.EquateEmpty()); diff != "" {
		t.Fatalf("state differs from the model (-model +state):\n%s", diff)
	}
}

// emptySlicesToNil replaces empty slices with nil.
func emptySlicesToNil(m referenceState) referenceState {
	return referenceState{append([]Plan(nil), m.plans...), append([]Account(nil), m.accounts...),
		append([]string(nil), m.deletedIDs...),
		append([]Key(nil), m.keys...), m.secrets}
}

func TestStateResumesIdenticallyFromSnapshot(t *testing.T) {
	testenv.CheckProperty(t, func(t *rapid.T) {
		commands := rapid.SliceOfN(randomCommands(), 0, 80).Draw(t, "commands")
		snapshotIndex := rapid.IntRange(0, len(commands)).Draw(t, "cut")
		uninterruptedState, resumedState := NewState(), NewState()
		for i, cmd := range commands {
			if i == snapshotIndex {
				var err error
				if resumedState, err = decodeState(encodeState(t, resumedState)); err != nil {
					t.Fatalf("decode snapshot: %v", err)
				}
			}
			a, b := cmd.apply(uninterruptedState), cmd.applyViaJSON(resumedState)
			if diff := gocmp.Diff(a, b); diff != "" {
				t.Fatalf("%#v has a different result after a snapshot:\n%s", cmd.cmd, diff)
			}
		}
		if got, want := encodeState(t, resumedState), encodeState(t, uninterruptedState); !bytes.Equal(got, want) {
			t.Fatalf("snapshots differ:\n%s\n%s", got, want)
		}
	})
}

func TestReindexRejectsAccountOnMissingPlan(t *testing.T) {
	s := newStateWithPlans("basic")
	s.CreateAccount(CreateAccount{ID: "a", Plan: "basic", At: testTime(1)})
	validStateJSON := string(encodeState(t, s))
	stateWithMissingPlan := strings.Replace(validStateJSON, `"plan":"basic"`, `"plan":"gold"`, 1)
	if _, err := decodeState([]byte(stateWithMissingPlan)); err == nil || stateWithMissingPlan == validStateJSON {
		t.Errorf("account on a missing plan: got %v, want an error", err)
	}
}

func TestRevokedKeysArePrunedOldestFirst(t *testing.T) {
	s := newStateWithPlans("basic")
	s.CreateAccount(CreateAccount{ID: "a", Plan: "basic", At: testTime(0)})
	for n := range MaxKeysPerAccount + 2 {
		s.CreateKey(Key{ID: keyID(n), Account: "a", CreatedAt: testTime(n)})
		s.RevokeKey(RevokeKey{ID: keyID(n), At: testTime(n)})
	}
	if keys, err := s.Keys("a"); err != nil || len(keys) != MaxKeysPerAccount {
		t.Errorf("got %d retained keys, %v; want %d", len(keys), err, MaxKeysPerAccount)
	}
	for n, want := range map[int]bool{0: false, 1: false, 2: true, MaxKeysPerAccount + 1: true} {
		if _, _, plan := s.LookupKey(keyID(n), message.AccountName{}); (plan != nil) != want {
			t.Errorf("key %d retained: got %v, want %v", n, !want, want)
		}
	}
}

func TestCreateAPIKeyEnforcesPerAccountLimit(t *testing.T) {
	s := newStateWithPlans("basic")
	s.CreateAccount(CreateAccount{ID: "a", Plan: "basic", At: testTime(0)})
	for n := range MaxKeysPerAccount {
		if r := s.CreateKey(Key{ID: keyID(n), Account: "a"}); r.Err != nil {
			t.Fatalf("key %d: %v", n, r.Err)
		}
	}
	if r := s.CreateKey(Key{ID: keyID(MaxKeysPerAccount), Account: "a"}); r.Err == nil ||
		r.Err.Kind != rejection.TooManyObjects {
		t.Errorf("one key too many: got %v, want %s", r.Err, rejection.TooManyObjects)
	}
}

// Neither a configuration reload nor the admin API can delete a plan that an account is on.
func TestPlanInUseCannotBeDeleted(t *testing.T) {
	s := newStateWithPlans("basic", "gold")
	s.CreateAccount(CreateAccount{ID: "a", Plan: "gold"})
	plans, undeletableReasonByPlan := s.PlansAfterReload(testPlans("basic", "gold"), testPlans("basic"))
	if plans["gold"] == nil || !strings.Contains(undeletableReasonByPlan["gold"], "account a,") {
		t.Errorf("reload: got %v, %q, want the plan kept", plans, undeletableReasonByPlan)
	}
	if r := s.DeletePlan(DeletePlan{Name: "gold"}); r.Err == nil || r.Err.Kind != rejection.InUse {
		t.Errorf("API: got %+v, want InUse", r)
	}
	s.DeleteAccount(DeleteAccount{ID: "a"})
	plans, undeletableReasonByPlan = s.PlansAfterReload(testPlans("basic", "gold"), testPlans("basic"))
	if plans["gold"] != nil || len(undeletableReasonByPlan) > 0 {
		t.Errorf("reload after deleting the account: got %v, %q, want the plan deleted", plans, undeletableReasonByPlan)
	}
	if r := s.DeletePlan(DeletePlan{Name: "gold", IfVersion: "7"}); r.Err == nil ||
		r.Err.Kind != rejection.VersionMismatch {
		t.Errorf("API with a stale version: got %+v, want Outdated", r)
	}
	if r := s.DeletePlan(DeletePlan{Name: "gold"}); r.Err != nil || s.Plans["gold"] != nil {
		t.Errorf("API after deleting the account: got %+v, want the plan deleted", r)
	}
}

// The last change to a plan wins, whether the change comes from the configuration or from the admin
// API. A reload has no effect on a plan whose definition in the configuration is unchanged. A
// change that is based on an outdated version of the plan has no effect either.
func TestLastPlanChangeWins(t *testing.T) {
	s := newStateWithPlans("basic", "gold")
	put := func(name string, rate int, ifVersion string) Result {
		p := testPlans(name)[name]
		p.RequestsPerMinute = rate
		return s.PutPlan(PutPlan{Plan: p, IfVersion: ifVersion})
	}
	firstPut := put("basic", 7, "1")
	if repeatResult := put("basic", 7, ""); firstPut.Err != nil || repeatResult.Plan.Version != firstPut.Plan.Version {
		t.Errorf("identical update: got version %d, want %d", repeatResult.Plan.Version, firstPut.Plan.Version)
	}
	if staleResult := put("basic", 8, "1"); staleResult.Err == nil ||
		staleResult.Err.Kind != rejection.VersionMismatch {
		t.Errorf("stale version: got %+v, want Outdated", staleResult)
	}
	put("metered", 5, "")
	s.Plans, _ = s.PlansAfterReload(testPlans("basic", "gold"), testPlans("basic"))
	if s.Plans["basic"].RequestsPerMinute != 7 || s.Plans["metered"] == nil || s.Plans["gold"] != nil {
		t.Errorf("after a reload that only removes gold: got %+v", s.Plans)
	}
	editedPlan := testPlans("basic")["basic"]
	editedPlan.RequestsPerMinute = 9
	s.Plans, _ = s.PlansAfterReload(testPlans("basic"), map[string]Plan{"basic": editedPlan})
	if s.Plans["basic"].RequestsPerMinute != 9 {
		t.Errorf("after a reload that changes the plan: got %+v, want a rate of 9", s.Plans["basic"])
	}
}

// A change is rejected if its IfVersion is not the current version of the account or API key. The
// API key in this test starts at version 1, and the call to MarkKeysUsed raises it to version 2.
func TestChangeWithStaleExpectedVersionIsRejected(t *testing.T) {
	s := newStateWithPlans("basic")
	s.CreateAccount(CreateAccount{ID: "a", Plan: "basic"})
	s.CreateKey(Key{ID: keyID(1), Account: "a"})
	s.MarkKeysUsed(MarkKeysUsed{IDs: []string{keyID(1)}, At: testTime(1)})
	for i, step := range []struct {
		result Result
		want   rejection.Kind
	}{
		{s.RevokeKey(RevokeKey{ID: keyID(1), IfVersion: "1"}), rejection.VersionMismatch},
		{s.RevokeKey(RevokeKey{ID: keyID(1), IfVersion: "2"}), ""},
		{s.UpdateAccount(UpdateAccount{ID: "a", FieldChanges: FieldChanges{Name: new("A")}, IfVersion: "1"}), ""},
		{s.UpdateAccount(UpdateAccount{ID: "a", FieldChanges: FieldChanges{Name: new("B")}, IfVersion: "1"}),
			rejection.VersionMismatch},
		{s.DeleteAccount(DeleteAccount{ID: "a", IfVersion: "1"}), rejection.VersionMismatch},
		{s.DeleteAccount(DeleteAccount{ID: "a", IfVersion: "2"}), ""},
	} {
		if err := step.result.Err; (err != nil) != (step.want != "") || err != nil && err.Kind != step.want {
			t.Errorf("step %d: got %v, want %q", i, err, step.want)
		}
	}
}

// An account that reuses the name of a deleted account gets a new ID.
func TestDeletedAccountIDsAreNotReused(t *testing.T) {
	s := newStateWithPlans("basic")
	for _, id := range []string{"a", "b", "c"} {
		s.CreateAccount(CreateAccount{ID: id, Plan: "basic"})
	}
	s.DeleteAccount(DeleteAccount{ID: "a"})
	s.DeleteAccount(DeleteAccount{ID: "b"})
	s.CreateAccount(CreateAccount{ID: "b", Plan: "basic"})
	s, err := decodeState(encodeState(t, s))
	if err != nil {
		t.Fatal(err)
	}
	s.DeleteAccount(DeleteAccount{ID: "b~2"})
	for text, want := range map[string]message.AccountID{"a": "a~2", "b": "b~3", "c": "c", "never": "never"} {
		name, _ := message.ParseAccountName(text)
		if got := s.CurrentAccountID(name); got != want {
			t.Errorf("CurrentID(%s) = %s, want %s", text, got, want)
		}
	}
	if got := s.DeleteAccount(DeleteAccount{ID: "a~2"}).Err; got == nil ||
		!strings.HasPrefix(got.Detail, "there is no account a;") {
		// The error must use the account's name "a", not its internal ID "a~2".
		t.Errorf("deleted account: got %v, want an error that names a", got)
	}
}

// A revoked key is inactive even on a node whose clock is behind the revocation time.
func TestRevocationIgnoresClockSkew(t *testing.T) {
	s := NewState()
	s.CreateKey(Key{ID: keyID(1), CreatedAt: testTime(0)})
	if r := s.RevokeKey(RevokeKey{ID: keyID(1), At: testTime(100)}); r.Err != nil || r.Key.IsActive(testTime(50)) {
		t.Errorf("revoked key %+v is still active", r.Key)
	}
}

// After a secret is replaced, it stays valid for RotationGracePeriod. Replacing the same secret a
// second time must not extend that period.
func TestRotatedSecretExpiresAfterGracePeriod(t *testing.T) {
	s := NewState()
	nthHash := func(n int) SecretHash { return HashSecret(fmt.Sprint(n)) }
	s.CreateKey(Key{ID: keyID(1), Secrets: []HashedSecret{{Hash: nthHash(0)}}, CreatedAt: testTime(0)})
	replaceSecret := func(oldSecretNum, newSecretNum int, replacedAt time.Time) *rejection.Error {
		return s.RotateKeySecret(RotateKeySecret{
			ID: keyID(1), OldHash: nthHash(oldSecretNum), NewHash: nthHash(newSecretNum), At: replacedAt,
		}).Err
	}
	midGracePeriod := testTime(0).Add(RotationGracePeriod / 2)
	for _, err := range []*rejection.Error{
		replaceSecret(0, 1, testTime(0)), replaceSecret(0, 2, midGracePeriod), replaceSecret(2, 3, midGracePeriod),
		replaceSecret(2, 3, midGracePeriod),
	} {
		if err != nil {
			t.Fatal(err)
		}
	}
	if err := replaceSecret(9, 10, midGracePeriod); err == nil || err.Kind != rejection.NotFound {
		t.Errorf("rotate an unknown secret: got %v, want NotFound", err)
	}
	k, _, _ := s.LookupKey(keyID(1), message.AccountName{})
	for verifiedAt, want := range map[time.Time]string{midGracePeriod: "true true true true ",
		testTime(0).Add(RotationGracePeriod):    "false true true true ",
		midGracePeriod.Add(RotationGracePeriod): "false true false true "} {
		got := ""
		for n := range 4 {
			got += fmt.Sprint(k.VerifySecret(fmt.Sprint(n), verifiedAt), " ")
		}
		if got != want {
			t.Errorf("after %v: got %s, want %s", verifiedAt.Sub(testTime(0)), got, want)
		}
	}
	if err := replaceSecret(0, 4, testTime(0).Add(RotationGracePeriod)); err == nil {
		t.Error("an expired secret was rotated")
	}
	for n := 5; ; n++ {
		if err := replaceSecret(1, n, midGracePeriod); err != nil &&
			(err.Kind != rejection.TooManyObjects || n < MaxSecretsPerKey) {
			t.Fatalf("secret %d: %v", n, err)
		} else if err != nil {
			break
		}
	}
}

// If a secret was rotated after a backup was taken, restoring the backup must neither revive the
// old secret nor invalidate the new secret.
func TestRestoreKeepsCurrentSecrets(t *testing.T) {
	s := NewState()
	s.CreateKey(Key{ID: keyID(1), Secrets: []HashedSecret{{Hash: HashSecret("old")}}})
	backup, err := decodeState(encodeState(t, s))
	if err != nil {
		t.Fatal(err)
	}
	s.RotateKeySecret(RotateKeySecret{
		ID: keyID(1), OldHash: HashSecret("old"), NewHash: HashSecret("new"), At: testTime(0),
	})
	backup.ApplyRevocationsFrom(s)
	k, _, _ := backup.LookupKey(keyID(1), message.AccountName{})
	if now := testTime(1).Add(RotationGracePeriod); k.VerifySecret("old", now) || !k.VerifySecret("new", now) {
		t.Errorf("got %+v, want only the new secret to be valid", k)
	}
}

func TestRepeatedKeyCreationNeverReturnsKeyOfAnotherOwner(t *testing.T) {
	for _, c := range []struct{ first, second Key }{
		{Key{ID: keyID(0), Account: "a"}, Key{ID: keyID(0), Account: "b"}},
		{Key{ID: keyID(0), AccountPrefix: "a"}, Key{ID: keyID(0), AccountPrefix: "b"}},
	} {
		s := stateWithAccounts(t, "a", "b")
		if err := s.CreateKey(c.first).Err; err != nil {
			t.Fatal(err)
		}
		if r := s.CreateKey(c.second); r.Err == nil || r.Err.Kind != rejection.IdempotencyMismatch {
			t.Errorf("%+v: got %+v, want IdempotencyMismatch", c.second, r)
		}
	}
}

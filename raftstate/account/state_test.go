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

	"forebay/raftstate/rejection"
	"forebay/wal/message"
)

func basic(names ...string) map[string]Plan {
	plans := map[string]Plan{}
	for _, n := range names {
		plans[n] = Plan{Name: n, RequestsPerMinute: 100, Burst: 20, Concurrent: 10}.Normalized()
	}
	return plans
}

// withPlans returns a new state that has plans of these names.
func withPlans(names ...string) *State {
	s := NewState()
	s.Plans, _ = s.PlansAfterReload(nil, basic(names...))
	return s
}

func at(n int) time.Time { return time.UnixMilli(1_700_000_000_000 + int64(n)).UTC() }

func keyID(n int) string { return fmt.Sprintf("key%c%c%s", 'a'+n/26, 'a'+n%26, "aaaaaaa") }

func encode(t interface{ Fatalf(string, ...any) }, s *State) []byte {
	text, err := json.Marshal(s, json.Deterministic(true))
	if err != nil {
		t.Fatalf("encode: %v", err)
	}
	return text
}

func restored(text []byte) (*State, error) {
	s := NewState()
	if err := json.Unmarshal(text, s); err != nil {
		return nil, err
	}
	return s, s.Reindex()
}

// CreateAccount is how tests make an account.
type CreateAccount struct {
	ID, Tier, Name, CallbackURL, Secret string
	At                                  time.Time
}

func (c CreateAccount) command() UpdateAccount {
	return UpdateAccount{ID: message.AccountID(c.ID), Changes: Changes{Plan: &c.Tier, Name: &c.Name, CallbackURL: &c.CallbackURL}, IfVersion: "0",
		WebhookSecret: cmp.Or(c.Secret, "whsec_first"), At: c.At}
}

func (c CreateAccount) Validate() error { return c.command().Validate() }

func (s *State) CreateAccount(c CreateAccount) Result {
	name, _ := message.ParseAccountName(c.ID)
	c.ID = string(s.CurrentID(name))
	return s.UpdateAccount(c.command())
}

// change is a command and what carries it out.
type change struct {
	cmd   any
	apply func(*State) Result
	read  func(*State) Result // the command as the log has it
}

func do[C any](apply func(*State, C) Result, c C) change {
	return change{c, func(s *State) Result { return apply(s, c) }, func(s *State) Result {
		var read C
		text, err := json.Marshal(c)
		if err == nil {
			err = json.Unmarshal(text, &read, json.RejectUnknownMembers(true))
		}
		if err != nil {
			panic(err)
		}
		return apply(s, read)
	}}
}

// model says the same as State with nothing but lists.
type model struct {
	plans    []Plan
	accounts []Account
	former   []string
	keys     []Key
	secrets  map[string]message.WebhookSecret
}

func (m *model) hasPlan(name string) bool {
	return slices.ContainsFunc(m.plans, func(p Plan) bool { return p.Name == name })
}

func (m *model) account(id string) int {
	return slices.IndexFunc(m.accounts, func(a Account) bool { return a.ID == id })
}

func (m *model) apply(cmd any) rejection.Kind {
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
		m.plans = append([]Plan(nil), m.plans...) // nil if there are none
	case CreateAccount:
		for n := 2; slices.Contains(m.former, c.ID); n++ {
			c.ID = fmt.Sprintf("%s~%d", strings.Split(c.ID, "~")[0], n)
		}
		if m.account(c.ID) >= 0 {
			return rejection.Exists
		}
		if !m.hasPlan(c.Tier) {
			return rejection.UnknownPlan
		}
		m.accounts = append(m.accounts, Account{ID: c.ID, Plan: c.Tier, Name: c.Name, CallbackURL: c.CallbackURL,
			CreatedAt: c.At})
		m.secrets[c.ID] = message.WebhookSecret{Account: c.ID, Secret: c.Secret, RotatedAt: c.At}
	case UpdateAccount:
		id := string(c.ID)
		if m.account(id) < 0 && c.WebhookSecret != "" {
			if refused := m.apply(CreateAccount{ID: id, Tier: *cmp.Or(c.Plan, new("")), Secret: c.WebhookSecret,
				At: c.At}); refused == rejection.Exists {
				return rejection.NotFound // nobody has named the one after it
			} else if refused != "" {
				return refused
			}
			id = m.accounts[len(m.accounts)-1].ID
		}
		i := m.account(id)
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
		setIfNotNil(&a.Providers, c.Providers)
		setIfNotNil(&a.Suspended, c.Suspended)
	case DeleteAccount:
		id := string(c.ID)
		i := m.account(id)
		if i < 0 {
			return rejection.NotFound
		}
		m.accounts = slices.Delete(m.accounts, i, i+1)
		m.former = append(m.former, id)
		m.keys = slices.DeleteFunc(m.keys, func(k Key) bool { return k.Account == id })
		delete(m.secrets, id)
	case Key:
		if m.account(c.Account) < 0 && c.Account != "" {
			return rejection.NotFound
		}
		if i := slices.IndexFunc(m.keys, func(k Key) bool { return k.ID == c.ID }); i >= 0 {
			if k := m.keys[i]; k.Account != c.Account || k.Label != c.Label || k.Test != c.Test || k.Scope != c.Scope ||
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
		if m.account(id) < 0 {
			return rejection.NotFound
		}
		if w := m.secrets[id]; w.Secret != c.Secret {
			m.secrets[id] = message.WebhookSecret{Account: id, Secret: c.Secret, Previous: w.Secret, RotatedAt: c.At,
				PreviousExpiresAt: c.At.Add(24 * time.Hour)}
		}
	}
	return ""
}

func optional[T any](g *rapid.Generator[T]) *rapid.Generator[*T] {
	return rapid.Custom(func(t *rapid.T) *T {
		if !rapid.Bool().Draw(t, "set") {
			return nil
		}
		v := g.Draw(t, "value")
		return &v
	})
}

// commands draws from few names, so that commands meet.
func commands() *rapid.Generator[change] {
	tiers := rapid.SampledFrom([]string{"basic", "premium", "gold"})
	ids := rapid.SampledFrom([]string{"a", "b.c", "d-1", "zz_9"})
	owners := rapid.SampledFrom([]message.AccountID{"a", "b.c", "d-1", "zz_9"})
	names := rapid.SampledFrom([]string{"", "Ångström & Söhne", "x"})
	urls := rapid.SampledFrom([]string{"", "https://example.org/hook"})
	keys := rapid.Custom(func(t *rapid.T) string { return keyID(rapid.IntRange(0, 30).Draw(t, "key")) })
	moment := rapid.Custom(func(t *rapid.T) time.Time { return at(rapid.IntRange(0, 1000).Draw(t, "at")) })
	return rapid.OneOf(
		rapid.Custom(func(t *rapid.T) change {
			name := tiers.Draw(t, "plan")
			return do((*State).PutPlan, PutPlan{Plan: basic(name)[name]})
		}),
		rapid.Custom(func(t *rapid.T) change {
			return do((*State).DeletePlan, DeletePlan{Name: tiers.Draw(t, "plan")})
		}),
		rapid.Custom(func(t *rapid.T) change {
			return do((*State).CreateAccount,
				CreateAccount{ids.Draw(t, "id"), tiers.Draw(t, "tier"), names.Draw(t, "name"), urls.Draw(t, "url"), "whsec_first",
					moment.Draw(t, "at")})
		}),
		rapid.Custom(func(t *rapid.T) change {
			return do((*State).UpdateAccount,
				UpdateAccount{owners.Draw(t, "id"), Changes{optional(tiers).Draw(t, "tier"), optional(names).Draw(t, "name"),
					optional(urls).Draw(t, "url"), optional(rapid.SampledFrom([]string{"", "Europe/Berlin"})).Draw(t, "zone"),
					optional(rapid.Bool()).Draw(t, "suspended"), optional(names).Draw(t, "providers")}, "",
					rapid.SampledFrom([]string{"", "whsec_first"}).Draw(t, "secret"), moment.Draw(t, "at")})
		}),
		rapid.Custom(func(t *rapid.T) change { return do((*State).DeleteAccount, DeleteAccount{ID: owners.Draw(t, "id")}) }),
		rapid.Custom(func(t *rapid.T) change {
			return do((*State).CreateKey, Key{ID: keys.Draw(t, "key"),
				Account: rapid.OneOf(ids, rapid.Just("")).Draw(t, "id"), Secrets: []Secret{{Hash: Hash{1, 2}}}, Label: names.Draw(t, "label"),
				Test:       rapid.Bool().Draw(t, "test"),
				Scope:      rapid.SampledFrom([]string{"", ScopeSend, ScopeRead}).Draw(t, "rights"),
				TTLSeconds: rapid.SampledFrom([]int64{0, 1, 2}).Draw(t, "ttl"), CreatedAt: moment.Draw(t, "at")})
		}),
		rapid.Custom(func(t *rapid.T) change {
			return do((*State).MarkKeysUsed, MarkKeysUsed{rapid.SliceOfN(keys, 0, 3).Draw(t, "keys"), moment.Draw(t, "at")})
		}),
		rapid.Custom(func(t *rapid.T) change {
			return do((*State).RevokeKey, RevokeKey{keys.Draw(t, "key"), rapid.OneOf(owners, rapid.Just(message.AccountID(""))).Draw(t, "id"),
				moment.Draw(t, "at"), ""})
		}),
		rapid.Custom(func(t *rapid.T) change {
			return do((*State).RotateWebhookSecret,
				RotateWebhookSecret{owners.Draw(t, "id"),
					rapid.SampledFrom([]string{"whsec_first", "whsec_second", "whsec_third"}).Draw(t, "secret"),
					moment.Draw(t, "at")})
		}),
	)
}

func TestStateAgreesWithModel(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		s, m := NewState(), &model{secrets: map[string]message.WebhookSecret{}}
		for _, c := range rapid.SliceOfN(commands(), 1, 60).Draw(t, "commands") {
			cmd := c.cmd
			if v, ok := cmd.(interface{ Validate() error }); ok && v.Validate() != nil {
				t.Fatalf("validate %#v: %v", cmd, v.Validate())
			}
			before := encode(t, s)
			result := c.apply(s)
			want := m.apply(cmd)
			var got rejection.Kind
			if result.Err != nil {
				got = result.Err.Kind
				if !bytes.Equal(encode(t, s), before) {
					t.Fatalf("%#v was refused and changed the state", cmd)
				}
			}
			if got != want {
				t.Fatalf("%#v: got code %q, want %q", cmd, got, want)
			}
			agree(t, s, m)
		}
	})
}

func agree(t *rapid.T, s *State, m *model) {
	slices.SortFunc(m.plans, func(a, b Plan) int { return cmp.Compare(a.Name, b.Name) })
	slices.SortFunc(m.accounts, func(a, b Account) int { return cmp.Compare(a.ID, b.ID) })
	slices.SortFunc(m.keys, func(a, b Key) int { return cmp.Compare(a.ID, b.ID) })
	got := model{secrets: map[string]message.WebhookSecret{}}
	for _, name := range slices.Sorted(maps.Keys(s.Plans)) {
		got.plans = append(got.plans, *s.Plans[name])
	}
	platform, err := s.Keys("")
	if err != nil {
		t.Fatal(err)
	}
	got.keys = platform
	for i := range got.plans {
		got.plans[i].Version = 0 // see TestTheLastChangeOfAPlanCounts
	}
	for _, id := range slices.Sorted(maps.Keys(s.Records))[1:] { // "" has the platform keys
		a := s.Records[id].Account
		a.Version = 0
		got.accounts = append(got.accounts, a)
		keys, err := s.Keys(id)
		if err != nil {
			t.Fatal(err)
		}
		got.keys = append(got.keys, keys...)
		got.secrets[a.ID] = s.Records[id].WebhookSecret
	}
	for i := range got.keys {
		got.keys[i].Version = 0 // see TestVersions
	}
	slices.SortFunc(got.keys, func(a, b Key) int { return cmp.Compare(a.ID, b.ID) })
	for id := range s.Deleted {
		got.former = append(got.former, string(id))
	}
	slices.Sort(got.former)
	slices.Sort(m.former)
	if diff := gocmp.Diff(trim(*m), trim(got), gocmp.AllowUnexported(model{}), cmpopts.EquateEmpty()); diff != "" {
		t.Fatalf("state is not the model's (-model +state):\n%s", diff)
	}
}

// trim makes empty lists nil.
func trim(m model) model {
	return model{append([]Plan(nil), m.plans...), append([]Account(nil), m.accounts...), append([]string(nil), m.former...),
		append([]Key(nil), m.keys...), m.secrets}
}

func TestSnapshotIsTheState(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		all := rapid.SliceOfN(commands(), 0, 80).Draw(t, "commands")
		cut := rapid.IntRange(0, len(all)).Draw(t, "cut")
		once, resumed := NewState(), NewState()
		for i, cmd := range all {
			if i == cut {
				var err error
				if resumed, err = restored(encode(t, resumed)); err != nil {
					t.Fatalf("decode snapshot: %v", err)
				}
			}
			a, b := cmd.apply(once), cmd.read(resumed)
			if diff := gocmp.Diff(a, b); diff != "" {
				t.Fatalf("%#v after a snapshot came to another result:\n%s", cmd.cmd, diff)
			}
		}
		if got, want := encode(t, resumed), encode(t, once); !bytes.Equal(got, want) {
			t.Fatalf("snapshots differ:\n%s\n%s", got, want)
		}
	})
}

func TestSnapshotRefusesWhatDoesNotFit(t *testing.T) {
	s := withPlans("basic")
	s.CreateAccount(CreateAccount{ID: "a", Tier: "basic", At: at(1)})
	good := string(encode(t, s))
	bad := strings.Replace(good, `"plan":"basic"`, `"plan":"gold"`, 1)
	if _, err := restored([]byte(bad)); err == nil || bad == good {
		t.Errorf("an account on a tier that is not there: got %v", err)
	}
}

func TestRevokedKeysAreForgottenOldestFirst(t *testing.T) {
	s := withPlans("basic")
	s.CreateAccount(CreateAccount{ID: "a", Tier: "basic", At: at(0)})
	for n := range MaxKeys + 2 {
		s.CreateKey(Key{ID: keyID(n), Account: "a", CreatedAt: at(n)})
		s.RevokeKey(RevokeKey{ID: keyID(n), At: at(n)})
	}
	if keys, err := s.Keys("a"); err != nil || len(keys) != MaxKeys {
		t.Errorf("got %d remembered keys, %v; want %d", len(keys), err, MaxKeys)
	}
	for n, want := range map[int]bool{0: false, 1: false, 2: true, MaxKeys + 1: true} {
		if _, _, plan := s.LookupKey(keyID(n), message.AccountName{}); (plan != nil) != want {
			t.Errorf("key %d remembered: got %v, want %v", n, !want, want)
		}
	}
}

func TestTooManyKeys(t *testing.T) {
	s := withPlans("basic")
	s.CreateAccount(CreateAccount{ID: "a", Tier: "basic", At: at(0)})
	for n := range MaxKeys {
		if r := s.CreateKey(Key{ID: keyID(n), Account: "a"}); r.Err != nil {
			t.Fatalf("key %d: %v", n, r.Err)
		}
	}
	if r := s.CreateKey(Key{ID: keyID(MaxKeys), Account: "a"}); r.Err == nil || r.Err.Kind != rejection.TooMany {
		t.Errorf("one key too many: got %v, want %s", r.Err, rejection.TooMany)
	}
}

// TestAPlanInUseStays, whether a file or the API deletes it.
func TestAPlanInUseStays(t *testing.T) {
	s := withPlans("basic", "gold")
	s.CreateAccount(CreateAccount{ID: "a", Tier: "gold"})
	plans, kept := s.PlansAfterReload(basic("basic", "gold"), basic("basic"))
	if plans["gold"] == nil || !strings.Contains(kept["gold"], "account a,") {
		t.Errorf("by a file: %v, %q", plans, kept)
	}
	if r := s.DeletePlan(DeletePlan{Name: "gold"}); r.Err == nil || r.Err.Kind != rejection.InUse {
		t.Errorf("by the API: %+v", r)
	}
	s.DeleteAccount(DeleteAccount{ID: "a"})
	plans, kept = s.PlansAfterReload(basic("basic", "gold"), basic("basic"))
	if plans["gold"] != nil || len(kept) > 0 {
		t.Errorf("by a file, without the account: %v, %q", plans, kept)
	}
	if r := s.DeletePlan(DeletePlan{Name: "gold", IfVersion: "7"}); r.Err == nil || r.Err.Kind != rejection.Outdated {
		t.Errorf("by the API, for another version: %+v", r)
	}
	if r := s.DeletePlan(DeletePlan{Name: "gold"}); r.Err != nil || s.Plans["gold"] != nil {
		t.Errorf("by the API, without the account: %+v", r)
	}
}

// TestTheLastChangeOfAPlanCounts, whether a file or the API has made it. A file that says the same
// again changes nothing, and neither does a change that was made for another version.
func TestTheLastChangeOfAPlanCounts(t *testing.T) {
	s := withPlans("basic", "gold")
	put := func(name string, rate int, match string) Result {
		p := basic(name)[name]
		p.RequestsPerMinute = rate
		return s.PutPlan(PutPlan{Plan: p, IfVersion: match})
	}
	first := put("basic", 7, "1")
	if again := put("basic", 7, ""); first.Err != nil || again.Plan.Version != first.Plan.Version {
		t.Errorf("the same again is version %d, was %d", again.Plan.Version, first.Plan.Version)
	}
	if late := put("basic", 8, "1"); late.Err == nil || late.Err.Kind != rejection.Outdated {
		t.Errorf("for a version that is gone: %+v", late)
	}
	put("metered", 5, "")
	s.Plans, _ = s.PlansAfterReload(basic("basic", "gold"), basic("basic"))
	if s.Plans["basic"].RequestsPerMinute != 7 || s.Plans["metered"] == nil || s.Plans["gold"] != nil {
		t.Errorf("after a file that has only lost gold: %+v", s.Plans)
	}
	edited := basic("basic")["basic"]
	edited.RequestsPerMinute = 9
	s.Plans, _ = s.PlansAfterReload(basic("basic"), map[string]Plan{"basic": edited})
	if s.Plans["basic"].RequestsPerMinute != 9 {
		t.Errorf("after a file that has changed the plan: %+v", s.Plans["basic"])
	}
}

// TestVersions: what is for another version of an account or key changes nothing, and using a key makes another.
func TestVersions(t *testing.T) {
	s := withPlans("basic")
	s.CreateAccount(CreateAccount{ID: "a", Tier: "basic"})
	s.CreateKey(Key{ID: keyID(1), Account: "a"})
	s.MarkKeysUsed(MarkKeysUsed{IDs: []string{keyID(1)}, At: at(1)})
	for i, step := range []struct {
		result Result
		want   rejection.Kind
	}{
		{s.RevokeKey(RevokeKey{ID: keyID(1), IfVersion: "1"}), rejection.Outdated},
		{s.RevokeKey(RevokeKey{ID: keyID(1), IfVersion: "2"}), ""},
		{s.UpdateAccount(UpdateAccount{ID: "a", Changes: Changes{Name: new("A")}, IfVersion: "1"}), ""},
		{s.UpdateAccount(UpdateAccount{ID: "a", Changes: Changes{Name: new("B")}, IfVersion: "1"}), rejection.Outdated},
		{s.DeleteAccount(DeleteAccount{ID: "a", IfVersion: "1"}), rejection.Outdated},
		{s.DeleteAccount(DeleteAccount{ID: "a", IfVersion: "2"}), ""},
	} {
		if err := step.result.Err; (err != nil) != (step.want != "") || err != nil && err.Kind != step.want {
			t.Errorf("step %d: got %v, want %q", i, err, step.want)
		}
	}
}

// TestDeletedAccountsAreRemembered: an account of a former one's name has another id.
func TestDeletedAccountsAreRemembered(t *testing.T) {
	s := withPlans("basic")
	for _, id := range []string{"a", "b", "c"} {
		s.CreateAccount(CreateAccount{ID: id, Tier: "basic"})
	}
	s.DeleteAccount(DeleteAccount{ID: "a"})
	s.DeleteAccount(DeleteAccount{ID: "b"})
	s.CreateAccount(CreateAccount{ID: "b", Tier: "basic"})
	s, err := restored(encode(t, s))
	if err != nil {
		t.Fatal(err)
	}
	s.DeleteAccount(DeleteAccount{ID: "b~2"})
	for text, want := range map[string]message.AccountID{"a": "a~2", "b": "b~3", "c": "c", "never": "never"} {
		name, _ := message.ParseAccountName(text)
		if got := s.CurrentID(name); got != want {
			t.Errorf("the account %s is %s, want %s", text, got, want)
		}
	}
	if got := s.DeleteAccount(DeleteAccount{ID: "a~2"}).Err; got == nil ||
		!strings.HasPrefix(got.Detail, "there is no account a;") {
		t.Errorf("a deleted account: %v", got) // and not a~2, which nobody has named
	}
}

// TestRevokedWhateverTheClock: a key that was revoked is out of force also on a node whose clock is behind.
func TestRevokedWhateverTheClock(t *testing.T) {
	s := NewState()
	s.CreateKey(Key{ID: keyID(1), CreatedAt: at(0)})
	if r := s.RevokeKey(RevokeKey{ID: keyID(1), At: at(100)}); r.Err != nil || r.Key.IsActive(at(50)) {
		t.Errorf("%+v is in force", r.Key)
	}
}

// TestReplacedSecrets: an old secret is good for another day, however often it is used to make
// others.
func TestReplacedSecrets(t *testing.T) {
	s := NewState()
	hash := func(n int) Hash { return HashSecret(fmt.Sprint(n)) }
	s.CreateKey(Key{ID: keyID(1), Secrets: []Secret{{Hash: hash(0)}}, CreatedAt: at(0)})
	replace := func(old, next int, when time.Time) *rejection.Error {
		return s.ReplaceSecret(ReplaceSecret{ID: keyID(1), OldHash: hash(old), NewHash: hash(next), At: when}).Err
	}
	later := at(0).Add(RotationGrace / 2)
	for _, err := range []*rejection.Error{replace(0, 1, at(0)), replace(0, 2, later), replace(2, 3, later), replace(2, 3, later)} {
		if err != nil {
			t.Fatal(err)
		}
	}
	if err := replace(9, 10, later); err == nil || err.Kind != rejection.NotFound {
		t.Errorf("a secret that the key does not have: %v", err)
	}
	k, _, _ := s.LookupKey(keyID(1), message.AccountName{})
	for when, want := range map[time.Time]string{later: "true true true true ", at(0).Add(RotationGrace): "false true true true ",
		later.Add(RotationGrace): "false true false true "} {
		got := ""
		for n := range 4 {
			got += fmt.Sprint(k.VerifySecret(fmt.Sprint(n), when), " ")
		}
		if got != want {
			t.Errorf("after %v: got %s, want %s", when.Sub(at(0)), got, want)
		}
	}
	if err := replace(0, 4, at(0).Add(RotationGrace)); err == nil {
		t.Error("a secret that has ended made another")
	}
	for n := 5; ; n++ {
		if err := replace(1, n, later); err != nil && (err.Kind != rejection.TooMany || n < MaxSecrets) {
			t.Fatalf("secret %d: %v", n, err)
		} else if err != nil {
			break
		}
	}
}

// TestRestoreKeepsSecrets: a backup brings back no secret that was replaced since, and takes none
// from whoever has it.
func TestRestoreKeepsSecrets(t *testing.T) {
	s := NewState()
	s.CreateKey(Key{ID: keyID(1), Secrets: []Secret{{Hash: HashSecret("old")}}})
	backup, err := restored(encode(t, s))
	if err != nil {
		t.Fatal(err)
	}
	s.ReplaceSecret(ReplaceSecret{ID: keyID(1), OldHash: HashSecret("old"), NewHash: HashSecret("new"), At: at(0)})
	backup.ApplyRevocationsFrom(s)
	k, _, _ := backup.LookupKey(keyID(1), message.AccountName{})
	if now := at(1).Add(RotationGrace); k.VerifySecret("old", now) || !k.VerifySecret("new", now) {
		t.Errorf("got %+v", k)
	}
}

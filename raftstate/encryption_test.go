package raftstate

import (
	"errors"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/go-json-experiment/json"

	"forebay/raftstate/account"
	"forebay/raftstate/endpoint"
	"forebay/raftstate/rejection"
	"forebay/raftstate/secret"
	"forebay/wal/message"
)

// fieldsWithoutSecrets names the plain text fields of the replicated state and of the commands.
// These fields are stored unencrypted. CallbackURL is listed because every message stores a copy.
// The same goes for the addresses and references in stops.
var fieldsWithoutSecrets = strings.Fields(`
	Account AccountPrefix Address AllowedFrom AuthorKeyIDs CallbackURL ChangedBy Channels Clear
	ClusterID DatabaseAddress DatabaseID DatabaseName Description DisabledReason EndpointID
	Endpoints EventTypes Format HighestPriority ID IDs IfVersion Kind Label LastResponse
	MemberAddresses Mode Name Object Operator Period Plan PortalHeaderNames ProviderNames Providers Reason
	Role Scope Service SettingsChangedBy TimeZone UsageRecords
	PausedAccounts ErrorCode ErrorMessage FirstRevision From IfRevision PhoneNumberID Provider Revision Username
	stop.Campaign.ClientRef stop.Copies.KeyHash stop.Cutoff.ClientRef stop.Forget.AddressHash
	stop.Forget.ServerID stop.Sender.PhoneNumber stop.Start.Key stop.Sender.NumberID
	FormerTokenHash ReplyURLs`)

// A new text field must either have a type from package secret, or be declared harmless.
func TestEveryTextFieldIsSecretOrDeclaredHarmless(t *testing.T) {
	visited := map[reflect.Type]bool{}
	var visit func(typ reflect.Type, owner, field string)
	visit = func(typ reflect.Type, owner, field string) {
		switch kind := typ.Kind(); {
		case typ == reflect.TypeFor[string](), typ == reflect.TypeFor[[]byte](), kind == reflect.Interface:
			if !slices.Contains(fieldsWithoutSecrets, field) &&
				!slices.Contains(fieldsWithoutSecrets, owner+"."+field) {
				t.Errorf("%s.%s would be stored in clear text: use secret.Text, or add it to fieldsWithoutSecrets",
					owner, field)
			}
		case isTable(typ):
			get, _ := typ.MethodByName("Get")
			visit(get.Type.Out(0), owner, field)
		case kind == reflect.Pointer, kind == reflect.Slice, kind == reflect.Array, kind == reflect.Map:
			visit(typ.Elem(), owner, field)
		case kind == reflect.Struct && !visited[typ]:
			visited[typ] = true
			for f := range typ.Fields() {
				if (f.IsExported() || f.Anonymous) && f.Tag.Get("json") != "-" {
					visit(f.Type, typ.String(), f.Name)
				}
			}
		}
	}
	visit(reflect.TypeFor[state](), "", "")
	for name, kind := range commandKinds {
		cmd, _ := kind.decode([]byte("{}"))
		visit(reflect.TypeOf(cmd), name, "")
	}
}

// isTable reports whether typ is a *table.Map, whose entries are in unexported fields.
func isTable(typ reflect.Type) bool {
	_, found := typ.MethodByName("PutUnchecked")
	return found
}

// fillSecrets sets every secret that is reachable from v to "old", creating map entries as needed.
func fillSecrets(v reflect.Value) {
	switch {
	case v.Type() == reflect.TypeFor[secret.Text](), v.Type() == reflect.TypeFor[secret.URL]():
		v.SetString("old")
	case isTable(v.Type()):
		put := v.MethodByName("PutUnchecked")
		value := reflect.New(put.Type().In(1)).Elem()
		fillSecrets(value)
		put.Call([]reflect.Value{reflect.ValueOf("id").Convert(put.Type().In(0)), value})
	case v.Kind() == reflect.Struct:
		for _, field := range v.Fields() {
			if field.CanSet() {
				fillSecrets(field)
			}
		}
	case v.Kind() == reflect.Pointer:
		if v.IsNil() {
			v.Set(reflect.New(v.Type().Elem()))
		}
		fillSecrets(v.Elem())
	case v.Kind() == reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		fillSecrets(v.Index(0))
	case v.Kind() == reflect.Map && v.Type().Key().Kind() == reflect.String:
		value := reflect.New(v.Type().Elem()).Elem()
		fillSecrets(value)
		v.Set(reflect.MakeMap(v.Type()))
		v.SetMapIndex(reflect.ValueOf("id").Convert(v.Type().Key()), value)
	}
}

// The test fills the state by reflection, so it fails if a secret is added to the state but not to
// the code that re-encrypts.
func TestReencryptionReachesEverySecretField(t *testing.T) {
	m := newFSM(func(error) {}, newMetrics(nil))
	fillSecrets(reflect.ValueOf(&m.state).Elem())
	m.Accounts.AccountsByID.Get("id").ID, m.Endpoints.ByID.Get("id").ID = "id", "id"
	m.applyReplaceSecrets(replaceSecretsCommand{Accounts: []message.AccountID{"id"}, Endpoints: []string{"id"},
		ReplacementByHash: map[string]secret.Text{secret.Text("old").Hash(): "new"}})
	countByValue := map[secret.Text]int{}
	text, err := json.Marshal(m.state, mapSecretsOption(func(s secret.Text) (secret.Text, error) {
		countByValue[s]++
		return s, nil
	}))
	if err != nil || countByValue["old"] > 0 || countByValue["new"] < 9 {
		t.Errorf("got %v, %v in %s", countByValue, err, text)
	}
}

// A change may be committed after the revocation of the key that authenticated it.
func TestEndpointChangeByRevokedKeyIsRejected(t *testing.T) {
	m := newFSM(func(error) {}, newMetrics(nil))
	m.Accounts.CreateKey(account.Key{ID: "leaked"})
	m.Accounts.RevokeKey(account.RevokeKey{ID: "leaked", At: wallClock()})
	for _, actor := range []account.Actor{"key:leaked", "link:leaked"} {
		err, _ := m.applyEndpointChange(endpoint.Change{Update: &endpoint.Update{ID: "any"}, By: actor}).(error)
		if !errors.Is(err, rejection.Forbidden) {
			t.Errorf("%s: got %v", actor, err)
		}
	}
}

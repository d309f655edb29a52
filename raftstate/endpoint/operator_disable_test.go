package endpoint

import (
	"strings"
	"testing"

	"forebay/raftstate/rejection"
	"forebay/raftstate/secret"
	"forebay/wal/message"
)

func TestAccountCannotEvadeOperatorDisable(t *testing.T) {
	const disabledURL = "https://victim.example/in"
	// Each encryption of a URL has a different result, and the state machine has no key.
	key, _ := secret.ParseKey(strings.Repeat("ab", 32))
	var keyring secret.Keyring
	keyring.SetKeys([]secret.Key{key})
	encrypt := func(url string) secret.URL {
		text, err := keyring.Encrypt(secret.Text(url))
		if err != nil {
			t.Fatal(err)
		}
		return secret.URL(url).WithText(text)
	}
	create := func(id, account, url string) Change {
		return Change{Create: &Endpoint{ID: id, Account: account, URL: encrypt(url)}}
	}
	move := func(id string, account message.AccountID, url string) Change {
		return Change{Update: &Update{ID: id, Account: account, URL: new(encrypt(url))}}
	}
	setDisabled := func(disabled bool) Change {
		return Change{SetDisabled: &SetDisabled{ID: "disabled", Disabled: disabled, At: testTime(1)}}
	}
	for name, test := range map[string]struct {
		change      Change
		isForbidden bool
	}{
		"delete":                  {Change{Delete: &Delete{ID: "disabled", Account: "a"}}, true},
		"move away":               {move("disabled", "a", "https://new.example/"), true},
		"add with a query":        {create("new", "a", disabledURL+"?again"), true},
		"add in another spelling": {create("new", "a", "https://VICTIM.example.:8443/"), true},
		"move another endpoint":   {move("other", "a", disabledURL+"/"), true},

		"save an unchanged URL":   {move("disabled", "a", disabledURL), false},
		"delete another endpoint": {Change{Delete: &Delete{ID: "other", Account: "a"}}, false},
		"add another host":        {create("new", "a", "https://new.example/"), false},
		"add in another account":  {create("new", "b", disabledURL), false},
		"move as an operator":     {move("disabled", "", "https://new.example/"), false},
	} {
		s := NewState()
		s.Apply(create("disabled", "a", disabledURL), 10)
		s.Apply(create("other", "a", "https://other.example/"), 10)
		s.Apply(setDisabled(true), 10)
		r := s.Apply(test.change, 10)
		if !test.isForbidden {
			if r.Err != nil {
				t.Errorf("%s: %v", name, r.Err)
			}
			continue
		}
		if rejectionKind(r) != rejection.Forbidden {
			t.Errorf("%s: got %+v, want it forbidden", name, r)
		}
		s.Apply(setDisabled(false), 10)
		if r = s.Apply(test.change, 10); r.Err != nil {
			t.Errorf("%s, after the operator has enabled the endpoint: %v", name, r.Err)
		}
	}
}

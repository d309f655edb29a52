package account

import (
	"errors"
	"slices"
	"strings"
	"testing"

	gocmp "github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
	"forebay/raftstate/rejection"
	"forebay/wal/message"
)

func TestValidateReportsInvalidFields(t *testing.T) {
	ptr := func(s string) *string { return &s }
	for name, test := range map[string]struct {
		cmd  interface{ Validate() error }
		want []string // the names of the invalid fields
	}{
		"account":       {CreateAccount{ID: "a-1._x", Plan: "basic", Name: "Ä b"}, nil},
		"empty account": {CreateAccount{}, []string{"id", "plan"}},
		"upper case":    {CreateAccount{ID: "Acme", Plan: "Basic"}, []string{"plan"}},
		"leading dot":   {CreateAccount{ID: ".a", Plan: "basic"}, []string{"id"}},
		"slash":         {CreateAccount{ID: "a/b", Plan: "basic"}, []string{"id"}},
		"longest id":    {CreateAccount{ID: strings.Repeat("a", message.MaxAccountNameLength), Plan: "basic"}, nil},
		"long id": {CreateAccount{ID: strings.Repeat("a", message.MaxAccountNameLength+1), Plan: "basic"},
			[]string{"id"}},
		"all invalid": {CreateAccount{ID: "-", Plan: "?", Name: "a\nb"}, []string{"id", "plan", "name"}},
		"bad UTF-8":   {UpdateAccount{ID: "a", FieldChanges: FieldChanges{Name: ptr("\xff")}}, []string{"name"}},
		"long name": {UpdateAccount{
			ID: "a", FieldChanges: FieldChanges{Name: ptr(strings.Repeat("é", MaxNameLength+1))},
		}, []string{"name"}},
		"key label": {Key{ID: keyID(1), Label: "\x00"}, []string{"label"}},
	} {
		t.Run(name, func(t *testing.T) {
			var got []string
			if err, _ := errors.AsType[*rejection.Error](test.cmd.Validate()); err != nil {
				if err.Kind != rejection.Invalid {
					t.Errorf("got kind %s, want %s", err.Kind, rejection.Invalid)
				}
				for _, f := range err.Fields {
					got = append(got, f.Name)
				}
			}
			if diff := gocmp.Diff(test.want, got); diff != "" {
				t.Errorf("invalid fields (-want +got):\n%s", diff)
			}
		})
	}
}

func TestGeneratedKeyRoundTrips(t *testing.T) {
	testenv.CheckProperty(t, func(t *rapid.T) {
		test := rapid.Bool().Draw(t, "test")
		id, hash, text := GenerateKey(Key{IsTestKey: test})
		gotID, secret, gotIsTestKey, ok := ParseKey(text)
		if !ok || gotID != id || gotIsTestKey != test || HashSecret(secret) != hash {
			t.Fatalf("generated key %q does not parse back to its ID, secret and test flag", text)
		}
		if strings.Count(text, "_") != 3 {
			t.Fatalf("key %q does not have exactly three underscores", text)
		}
		n := rapid.IntRange(0, len(text)-1).Draw(t, "cut")
		if _, _, _, ok := ParseKey(text[:n]); ok {
			t.Fatalf("truncated key %q was parsed, want it rejected", text[:n])
		}
	})
}

func TestParseKeyRejectsMalformedKeys(t *testing.T) {
	_, _, text := GenerateKey(Key{})
	for _, malformedKey := range []string{
		"", text + "a", "fb_prod_" + text[8:], strings.ToUpper(text), strings.Repeat("_", len(text)),
	} {
		if _, _, _, ok := ParseKey(malformedKey); ok {
			t.Errorf("malformed key %q was parsed, want it rejected", malformedKey)
		}
	}
}

func TestNormalizedPlanIsDeepCopy(t *testing.T) {
	channels := []string{"webhook", "email", "email"}
	p := Plan{Name: "basic", Channels: channels}.Normalized()
	channels[0] = "changed"
	if !slices.Equal(p.Channels, []string{"email", "webhook"}) || p.Mode != PlanModeEnforce {
		t.Errorf("got %+v, want sorted, deduplicated channels and the default mode", p)
	}
	archive := &message.Message{Channel: message.ChannelArchive}
	email := &message.Message{Channel: message.ChannelEmail}
	if p.AllowsChannelOf(archive) || !p.AllowsChannelOf(email) || !(&Plan{}).AllowsChannelOf(archive) {
		t.Error("AllowsChannelOf does not match the plan's channels")
	}
}

func TestNamesMayHaveAnyCharactersButControls(t *testing.T) {
	for name, wantValid := range map[string]bool{
		"Dr.\u00a0Meier": true, "山田\u3000太郎": true, "علی\u200cرضا": true, "👩\u200d💻": true,
		"שלום\u200f": true, "\u2068Ann\u2069": true,
		"a\nb": false, "a\tb": false, "a\x1b": false, "a\u0085": false, "a\u2028b": false, "a\u202eb": false,
	} {
		err := UpdateAccount{ID: "acme", FieldChanges: FieldChanges{Name: &name}}.Validate()
		if (err == nil) != wantValid {
			t.Errorf("%q: got %v, want valid: %v", name, err, wantValid)
		}
	}
}

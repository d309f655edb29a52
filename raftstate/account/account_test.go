package account

import (
	"errors"
	"slices"
	"strings"
	"testing"

	gocmp "github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	"forebay/raftstate/rejection"
	"forebay/wal/message"
)

func TestValidate(t *testing.T) {
	text := func(s string) *string { return &s }
	for name, test := range map[string]struct {
		cmd  interface{ Validate() error }
		want []string // fields
	}{
		"account":       {CreateAccount{ID: "a-1._x", Tier: "basic", Name: "Ä b"}, nil},
		"empty account": {CreateAccount{}, []string{"id", "plan"}},
		"upper case":    {CreateAccount{ID: "Acme", Tier: "basic"}, []string{"id"}},
		"leading dot":   {CreateAccount{ID: ".a", Tier: "basic"}, []string{"id"}},
		"slash":         {CreateAccount{ID: "a/b", Tier: "basic"}, []string{"id"}},
		"longest id":    {CreateAccount{ID: strings.Repeat("a", message.MaxNameLen), Tier: "basic"}, nil},
		"long id":       {CreateAccount{ID: strings.Repeat("a", message.MaxNameLen+1), Tier: "basic"}, []string{"id"}},
		"all broken":    {CreateAccount{ID: "-", Tier: "?", Name: "a\nb"}, []string{"id", "plan", "name"}},
		"bad UTF-8":     {UpdateAccount{ID: "a", Changes: Changes{Name: text("\xff")}}, []string{"name"}},
		"long name":     {UpdateAccount{ID: "a", Changes: Changes{Name: text(strings.Repeat("é", MaxNameLength+1))}}, []string{"name"}},
		"key label":     {Key{ID: keyID(1), Label: "\x00"}, []string{"label"}},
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
				t.Errorf("broken fields (-want +got):\n%s", diff)
			}
		})
	}
}

func TestKeyText(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		test := rapid.Bool().Draw(t, "test")
		id, hash, text := GenerateKey(Key{Test: test})
		gotID, secret, gotTest, ok := ParseKey(text)
		if !ok || gotID != id || gotTest != test || HashSecret(secret) != hash {
			t.Fatalf("minted %q does not parse to what it was made of", text)
		}
		if strings.Count(text, "_") != 3 {
			t.Fatalf("%q does not come apart at its underscores", text)
		}
		n := rapid.IntRange(0, len(text)-1).Draw(t, "cut")
		if _, _, _, ok := ParseKey(text[:n]); ok {
			t.Fatalf("%q parses", text[:n])
		}
	})
}

func TestParseKeyRefuses(t *testing.T) {
	_, _, text := GenerateKey(Key{})
	for _, bad := range []string{"", text + "a", "fb_prod_" + text[8:], strings.ToUpper(text), strings.Repeat("_", len(text))} {
		if _, _, _, ok := ParseKey(bad); ok {
			t.Errorf("%q parses", bad)
		}
	}
}

func TestNormalKeepsNoMemory(t *testing.T) {
	channels := []string{"webhook", "email", "email"}
	p := Plan{Name: "basic", Channels: channels}.Normalized()
	channels[0] = "changed"
	if !slices.Equal(p.Channels, []string{"email", "webhook"}) || p.Mode != ModeEnforce {
		t.Errorf("got %+v", p)
	}
	if p.AllowsChannel("archive") || !p.AllowsChannel("email") || !(&Plan{}).AllowsChannel("archive") {
		t.Error("Allows is not what the channels say")
	}
}

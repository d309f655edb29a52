package config

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"forebay/wal/message"
)

// loadSender loads a file with the one sender a, whose keys begin in line 3.
func loadSender(t *testing.T, keys string) (Config, Sources, error) {
	t.Helper()
	path := filepath.Join(t.TempDir(), "f.yaml")
	text := "providers:\n  a:\n    " + strings.ReplaceAll(keys, "\n", "\n    ") + "\n"
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return Load(path, nil)
}

// TestEveryChannelChecksItsSenders: a sender with nothing but its channel lacks keys of its own. A
// new channel needs its settings in Sender, and a case in validator.sender.
func TestEveryChannelChecksItsSenders(t *testing.T) {
	for _, channel := range message.ChannelNames(message.Channel.HasProviders) {
		_, _, err := loadSender(t, "channel: "+channel)
		problems, _ := errors.AsType[Problems](err)
		ofChannel := func(p Problem) bool { return p.Key == "providers.a.channel" }
		if len(problems) == 0 || slices.ContainsFunc(problems, ofChannel) {
			t.Errorf("senders of the channel %s have no rules: %v", channel, err)
		}
	}
}

// TestMistakesOfSenders: each is reported once, with its line, and without a secret.
func TestMistakesOfSenders(t *testing.T) {
	const (
		web  = "channel: http\nurl: https://sms.example/\n"
		body = "channel: http\nbody: '{}'\n"
		form = "headers: {Content-Type: application/x-www-form-urlencoded}\n"
	)
	for keys, want := range map[string]string{
		"host: h":                          "3: providers.a.channel: is empty; write whatsapp or email or http",
		"host: h\nchannel: mail":           `4: providers.a.channel: "mail" is not a channel with senders`,
		"channel: email\nfrom: a@b.org":    "2: providers.a.host: is empty",
		web + "body: '{}'\nhost: h":        "6: providers.a.host: unknown key for a sender of channel http",
		web + "body: '{}'\nenabled: false": "6: providers.a.enabled: unknown key",

		web:                                                   "2: providers.a.body: is empty",
		web + "body: '{{json .Bdoy}}'":                        "5: providers.a.body: the template is wrong: at <.Bdoy>",
		web + "body: |\n  [1,\n  {{jsno 1}}]":                 `7: providers.a.body: the template is wrong: function "jsno"`,
		web + "body: |\n  [1,\n  2 3,\n  4]":                  "7: providers.a.body: does not give JSON",
		web + "body: |\n  {{/* a\n  */}}[1,\n  2 3]":          "5: providers.a.body: does not give JSON",
		web + `body: '[1 {{if eq .Priority "low"}}2{{end}}]'`: "5: providers.a.body: does not give JSON",
		web + "body: '[1'":                                    "5: providers.a.body: does not give JSON",
		web + "body: '{{json .Token}}'":                       "2: providers.a.token_file: is empty, but",

		web + "body: |\n  [1,\n  \"{{.To}}\"]":     "7: providers.a.body: has a customer's text as it is",
		web + `body: '["{{.Metadata.name}}"]'`:     "5: providers.a.body: has a customer's text as it is",
		web + form + "body: a={{json .Body}}":      "6: providers.a.body: has a customer's text as it is",
		body + "url: https://a.example/{{.To}}":    "5: providers.a.url: has a customer's text as it is",
		body + "url: https://{{urlquery .To}}/":    "5: providers.a.url: must begin with https://HOST/",
		body + "url: https://u:hunter2@a.example/": "5: providers.a.url: must not contain a user name",
		body + "url: https://a.example/hunter2 x":  "5: providers.a.url: does not give a URL",

		web + "body: '{}'\nheaders:\n  X-Key: '{{'":   "7: providers.a.headers.X-Key: the template is wrong",
		web + "body: '{}'\nid_pointer: sid":           "6: providers.a.id_pointer: is not a JSON pointer",
		web + "body: '{}'\nrejection_statuses: [200]": "6: providers.a.rejection_statuses: 200 is out of range",
	} {
		_, _, err := loadSender(t, keys)
		if err == nil || !strings.Contains(err.Error(), "f.yaml:"+want) ||
			strings.Contains(err.Error(), "\n") || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("%s\ngot  %v\nwant %s", keys, err, want)
		}
	}
}

// TestASenderShowsItsOwnKeys, and no secret that somebody has pasted into them.
func TestASenderShowsItsOwnKeys(t *testing.T) {
	const common = " per_second unknown_outcome fallback"
	for keys, want := range map[string]string{
		"channel: whatsapp\nphone_number_id: '1'\naccess_token_file: /a": "channel base_url " +
			"api_version phone_number_id access_token_file app_secret_file verify_token_file" + common,
		"url: https://a.example/hunter2\nheaders: {X-Key: hunter2}\nbody: |\n  {}\nrejection_statuses: [403]\n" +
			"channel: http": "channel url method headers body from token_file id_pointer ok_pointer rejection_statuses " +
			"allow_cidrs" + common,
	} {
		c, sources, err := loadSender(t, keys)
		if err != nil {
			t.Fatal(err)
		}
		var got []string
		for _, l := range c.Leaves() {
			if key, own := strings.CutPrefix(l.Key, "providers.a."); own {
				got = append(got, key)
			}
		}
		if strings.Join(got, " ") != want {
			t.Errorf("got the keys %v, want %s", got, want)
		}
		shown, path := c.AnnotatedYAML(sources), filepath.Join(t.TempDir(), "shown.yaml")
		if strings.Contains(shown, "hunter2") {
			t.Errorf("a secret is shown:\n%s", shown)
		}
		if err := os.WriteFile(path, []byte(shown), 0o600); err != nil {
			t.Fatal(err)
		}
		if _, _, err := Load(path, nil); err != nil {
			t.Errorf("what is shown can't be read back: %v", err)
		}
	}
}

// TestASenderFromTheHistory: a mistake in the files must not keep an appliance from starting with
// what was last in force. The history lacks a sender's url and headers; the files may have them.
func TestASenderFromTheHistory(t *testing.T) {
	const keys = "channel: http\nurl: https://a.example/hunter2\nheaders: {X-Key: k}\nbody: '{}'"
	then, _, err := loadSender(t, keys)
	if err != nil {
		t.Fatal(err)
	}
	for mistake, usable := range map[[2]string]bool{
		{"'{}'", "'{{'"}:     true,
		{"'{}'", "'{}"}:      false, // no YAML
		{"hunter2", "{{"}:    false,
		{"a.example", "b.."}: false,
		{"X-Key: k", "X: k"}: false,
	} {
		now, _, _ := loadSender(t, strings.Replace(keys, mistake[0], mistake[1], 1))
		got, _, err := Parse(then.YAML(), "version 1", now)
		if err != nil {
			t.Fatalf("with %s: %v", mistake[1], err)
		}
		s := got.Providers["a"].HTTP
		whole := s.URL == "https://a.example/hunter2" && s.Headers["X-Key"] == "k"
		if s.IsRedacted() == usable || whole != usable || s.Body != "{}" {
			t.Errorf("with %s: got %+v, withheld: %v", mistake[1], s, s.IsRedacted())
		}
	}
}

// TestDiffOfARemovedSender: its keys have no new value, not even those that had no old one.
func TestDiffOfARemovedSender(t *testing.T) {
	with, _, err := loadSender(t, "channel: http\nurl: https://example.org/\nbody: '{}'")
	if err != nil {
		t.Fatal(err)
	}
	without := with
	without.Providers = nil
	changes := Diff(with, without)
	if len(changes) == 0 || slices.ContainsFunc(changes, func(c Change) bool { return c.New != "" }) {
		t.Errorf("changes: %+v", changes)
	}
}

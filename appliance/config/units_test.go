package config

import (
	"bytes"
	"encoding/json"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
	"forebay/wal/message"
)

func TestParseDuration(t *testing.T) {
	for text, want := range map[string]time.Duration{
		"100ms": 100 * time.Millisecond, "0": 0, "0s": 0, "1d": day, "90d": 90 * day, "1d12h": 36 * time.Hour,
		"1h30m":    90 * time.Minute,
		"00:01:30": 90 * time.Second, "00:00:00.100": 100 * time.Millisecond, "24:00:00": day,
		"1:00:00.5": time.Hour + 500*time.Millisecond,
	} {
		if got, err := ParseDuration(text); err != nil || got != want {
			t.Errorf("%q: got %v, %v; want %v", text, got, err, want)
		}
	}
	for text, want := range map[string]string{"": "not a duration", "5": "missing a unit", "1.5": "missing a unit",
		"-5s": "not a duration", "1d-5h": "not a duration", "1d+5h": "not a duration", "d": "not a duration",
		"1d5": "not a duration", "-1d": "not a duration", "00:30": "not a duration", "00:60:00": "not a duration",
		"00:00:1": "not a duration", "00:00:00.": "not a duration",
		"00:00:-1": "not a duration", "99999999999h": "not a duration", "999999d": "not a duration",
		"1 h": "not a duration"} {
		if got, err := ParseDuration(text); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %v, %v; want an error with %q", text, got, err, want)
		}
	}
}

func TestParseSize(t *testing.T) {
	for text, want := range map[string]message.Size{
		"0": 0, "1000": 1000, "256KiB": 256 * KiB, "10 GiB": 10 * GiB, "1TiB": TiB,
	} {
		if got, err := message.ParseSize(text); err != nil || got != want {
			t.Errorf("%q: got %v, %v; want %v", text, got, err, want)
		}
	}
	for _, text := range []string{
		"", "KiB", "1KB", "1.5GiB", "0.5", "-1", "+1", "0x10", "1 000", "9999999999999TiB", "99999999999999999999",
	} {
		if got, err := message.ParseSize(text); err == nil {
			t.Errorf("%q: got %v, want an error", text, got)
		}
	}
}

func TestSizesAndDurationsRoundTrip(t *testing.T) {
	testenv.CheckProperty(t, func(t *rapid.T) {
		d := time.Duration(rapid.Int64Range(0, int64(60000*day)).Draw(t, "duration"))
		if rapid.Bool().Draw(t, "whole") {
			d = d.Truncate(rapid.SampledFrom([]time.Duration{time.Second, time.Minute, time.Hour, day}).Draw(t, "unit"))
		}
		if got, err := ParseDuration(FormatDuration(d)); err != nil || got != d {
			t.Fatalf("%s: got %v, %v; want %v", FormatDuration(d), got, err, d)
		}
		s := message.Size(rapid.Int64Range(0, 1<<62).Draw(t, "size"))
		if got, err := message.ParseSize(s.String()); err != nil || got != s {
			t.Fatalf("%s: got %v, %v; want %d", s, got, err, s)
		}
	})
}

// Secrets must be redacted by every format verb, logger and encoder.
func TestSecretsAreNotPrinted(t *testing.T) {
	for _, dsn := range []string{"postgres://u:hunter2@h/d?sslmode=disable",
		"postgres://h/d?password=hunter2&sslpassword=hunter2", "host=h password=hunter2 dbname=d",
		"host=h PASSWORD = 'hunter2 \\' hunter2'", "hunter2", "mysql://u:hunter2@h=d", "postgres://u:hunter2%zz@h",
		"postgres://u:x#hunter2@h/d", "postgres://u:x@hunter2@h/d", "postgres://u:1/hunter2@h/d",
		"postgres://u:x?a=hunter2@h/d", "postgres://u:hunter2", "postgres://h/d?token=hunter2",
		"host=h password=x hunter2 dbname=d", "host=h password=x y=hunter2",
		"host=h password='x' hunter2'"} {
		c := defaultConfig().resolveAutoValues(GiB)
		c.Database.URL, c.HTTP.AdminToken, c.Channels.Email.Password = message.Secret(dsn), "hunter2", "hunter2"
		var out bytes.Buffer
		for _, verb := range []string{"%v", "%+v", "%#v", "%s", "%q", "%x", "%d", "%t"} {
			fmt.Fprintf(&out, verb+"\n", c)
			fmt.Fprintf(&out, verb+"\n", &c.Database)
			fmt.Fprintf(&out, verb+verb+"\n", c.Database.URL, c.HTTP.AdminToken)
		}
		slog.New(slog.NewJSONHandler(&out, nil)).Info("x", "config", c, "dsn", c.Database.URL, "token",
			c.HTTP.AdminToken)
		slog.New(slog.NewTextHandler(&out, nil)).Info("x", "config", c, "dsn", c.Database.URL, "token",
			c.HTTP.AdminToken)
		if err := json.NewEncoder(&out).Encode(c); err != nil {
			t.Fatal(err)
		}
		if err := json.NewEncoder(&out).Encode(c.ToMap()); err != nil {
			t.Fatal(err)
		}
		out.WriteString(c.AnnotatedYAML(ValueSources{}))
		if strings.Contains(out.String(), "hunter2") || strings.Contains(out.String(), fmt.Sprintf("%x", "hunter2")) {
			t.Errorf("%s: a secret was printed:\n%s", message.Secret(dsn), out.String())
		}
	}
	if got := message.Secret("postgres://u:p@h:5/d").String(); got != "postgres://h:5/xxxxx" {
		t.Errorf("got %s", got)
	}
	if message.Secret("").String() != "" {
		t.Error("an empty secret is printed as redacted, want an empty string")
	}
}

// A secret that is mistakenly written in place of a key or a file path must not be quoted in the
// error.
func TestMisplacedSecretIsOmittedFromError(t *testing.T) {
	dir := t.TempDir()
	for _, text := range []string{"database: {url:postgres://u:hunter2@h/d}", "database: postgres://u:hunter2@h/d",
		"postgres://u:hunter2@h/d: {}", "database: {url_file: \"postgres://u:hunter2@h/d\"}",
		"channels: {email: {enabled: true, host: h, from: a@example.org, username: u, password_file: hunter2}}",
		"http: {admin_token_file: hunter2}",
		"alerts: {webhook_url: \"https://u:hunter2@h/%zz\"}", "database: {url: hunter2}"} {
		name := filepath.Join(dir, "forebay.yaml")
		if err := os.WriteFile(name, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		c, s, err := loadPath(name, nil)
		if err == nil {
			err = c.ReadSecrets(s)
		}
		if err == nil || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("%s: got %v", text, err)
		}
	}
	if got := message.Secret("https://u:hunter2@hooks.example/services/hunter2?a=b").
		String(); got != "https://hooks.example/xxxxx" {
		t.Errorf("got %s", got)
	}
}

// If the PostgreSQL driver would misparse a connection string, the string must be rejected. The
// error must explain how to escape special characters.
func TestMisparsedDatabaseURLIsRejected(t *testing.T) {
	for text, want := range map[string]string{
		"postgres://u@h/d": "",
		"postgresql://u:p%23%40%2F%25@h:5432/d?sslmode=require": "",
		"postgres://u:p@h1:5432,h2:5433,[::1]:5434/d":           "",
		"postgres://u:p@%2Frun%2Fpostgresql/d":                  "",
		"postgres:///d?host=/run/postgresql":                    "",
		"host=h user=u password='a b\\'c' dbname = d":           "",
		"postgres://u:a#b@h/d":                                  "%23 for #",
		"postgres://u:1#b@h/d":                                  "%23 for #",
		"postgres://u:a@b@h/d":                                  "%40 for @",
		"postgres://u:a/b@h/d":                                  "%2F for /",
		"postgres://u:1/b@h/d":                                  "%2F for /",
		"postgres://u:a%b@h/d":                                  "%25 for %",
		"postgres://u:a?b@h/d":                                  "%3F for ?",
		"postgres://u:a b@h/d":                                  "%20 for a space",
		"postgres://u:secret":                                   "postgres://user:password@host",
		"host=h password=a b dbname=d":                          "spaces",
		"jdbc:postgresql://h/d":                                 "not a PostgreSQL connection string",
	} {
		got := explainInvalidDatabaseURL(message.Secret(text))
		if !strings.Contains(got, want) || (got == "") != (want == "") {
			t.Errorf("%s: got %q, want %q", text, got, want)
		}
	}
}

func TestClosestMatchSuggestsConfigKey(t *testing.T) {
	var keys []string
	for _, f := range schemaFields(reflect.TypeFor[Buffer]()) {
		keys = append(keys, f.configKey)
	}
	for word, want := range map[string]string{
		"capcity": "capacity", "batchsize": "batch_size", "bacth_size": "batch_size", "max_disk": "", "x": "",
		"batch_timeuot": "batch_timeout",
	} {
		if got := closestMatch(word, keys); got != want {
			t.Errorf("%s: got %q, want %q", word, got, want)
		}
	}
	for _, tc := range []struct {
		a, b string
		want int
	}{{"", "", 0}, {"a", "", 1}, {"ab", "ba", 2}, {"kitten", "sitting", 3}} {
		if got := editDistance(tc.a, tc.b); got != tc.want {
			t.Errorf("editDistance(%q, %q) = %d, want %d", tc.a, tc.b, got, tc.want)
		}
	}
}

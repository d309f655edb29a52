package config

import (
	"testing"

	"forebay/wal/message"
)

func TestOnlyUserAndPasswordCountAsCredentials(t *testing.T) {
	for _, c := range []struct {
		from, to message.Secret
		want     bool
	}{
		{"postgres://u:one@a,b/d?sslmode=require", "postgres://v:t%40o@a,b/d?sslmode=require", true},
		{"postgres://u@h/d", "postgres://u@h/d?password=two", true},
		{"host=h password=one dbname=d", `host=h password = 'it\'s host=x' dbname=d user=v`, true},
		{"postgres://u:one@h/d", "postgres://u:two@other/d", false},
		{"postgres://u:one@h/d", "postgres://u:one@h/other", false},
		{"postgres://u:one@h/d?sslmode=require", "postgres://u:two@h/d?sslmode=disable", false},
		{"host=h options='-c password=a'", "host=h options='-c password=b'", false},
		{"host=h password=one", "host=other password=one", false},
		{"", "user=u", false}, // from the embedded store to PostgreSQL
	} {
		if got := (Database{URL: c.from}).IsSameExceptCredentials(Database{URL: c.to}); got != c.want {
			t.Errorf("from %q to %q: got %t, want %t", c.from.Reveal(), c.to.Reveal(), got, c.want)
		}
	}
}

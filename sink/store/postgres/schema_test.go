package postgres

import (
	"strings"
	"testing"
	"testing/fstest"

	"forebay/wal/compat"
)

// releasedMigrations has the SHA-256 checksum of every migration that is part of a release. Entries
// are only ever added.
var releasedMigrations = map[string]string{
	"0001_messages.sql":           "c5dbef3677d761815b9c40ab514904e5cfb787abb44e941982cb71420b36a026",
	"0002_permissions.sql":        "39f531bbf6a493a709b682be1a09399354608763929f7802de8c2d320ea4f357",
	"0003_imports.sql":            "15c51bc1d23704919f629c09fd54a2ce43e75df2e91947cbaa5ca4e3679e27e5",
	"0004_recipient_states.sql":   "815f12b1768d968e93994faf0cc70a8fdfb5bd3e1e245379d3d9f703c0e2cab7",
	"0005_report_recipient.sql":   "e561c9a78e3949d7b1f9f03feff9c185811c80f71c5d3ecf9e1bb3a5c3e7c7f3",
	"0006_report_expectation.sql": "185fb40395c2988cdef9d0bc7883a855dfac0bb5fa1318a6975ebe2fd8d9138b",
	"0007_suppression_scopes.sql": "028d6dca34d61e311302c0edc90755be9a72744a4b367b2ccef4f397acfa69a0",
	"0008_due_by_account.sql":     "1eb152ea4910ee838203d5edcceaebee7fc6a11e516f46f0e5e215cad0a770d3",
	"0009_expiry_by_account.sql":  "691ee28ed1b6406fc440257505535dd0fd2fd297dc36a55f64c9f2005b841264",
	"0010_pricing.sql":            "69d422ccf8e77cad95ade8c3b6567f987f6df83feb96c5669423b9add0a9b42e",
	"0011_report_pricing.sql":     "70c8a52354d4b5af3b67ed110aabd9b84d98d9464ad3d0e53d46145de6739c70",
	"0012_fallback_messages.sql":  "2a664b3c2b25276269289a502c69c0732eb769415ec7eee0b61bc3b7867363d5",
}

func TestReleasedMigrationsAreUnchanged(t *testing.T) {
	s, err := readSchema(migrationFiles)
	mustSucceed(t, err)
	checksums := map[string]string{}
	for _, m := range s {
		checksums[m.name] = m.checksum
	}
	for name, want := range releasedMigrations {
		if checksums[name] != want {
			t.Errorf("%s has changed or is missing, so this build would reject every existing "+
				"database: restore the file and add a migration (see migrations/README.md)", name)
		}
	}
}

func TestNewMigrationsAllowRollingUpgrade(t *testing.T) {
	s, err := readSchema(migrationFiles)
	mustSucceed(t, err)
	for _, m := range s[len(releasedMigrations):] {
		if !compat.Supported().Contains(m.requires) {
			t.Errorf("%s requires version %d, want %s", m.name, m.requires, compat.Supported())
		}
		if m.index != nil && m.number <= s.countNeededBy(compat.Supported()) {
			t.Errorf("%s would delay startup: move it after the expand migrations", m.name)
		}
	}
}

func TestMalformedMigrationsAreRejected(t *testing.T) {
	const index = "CREATE INDEX CONCURRENTLY i ON t (c);"
	for _, c := range []struct{ name, text, want string }{
		{"0002_a.sql", "SELECT;", "first line"},
		{"0003_a.sql", migrationText(2, "SELECT;"), "must start with 0002_"},
		{"0002_a.sql", migrationText(1, "SELECT;"), "lower than"},
		{"0002_a.sql", migrationText(2, index+index), "single statement"},
		{"0002_a.sql", migrationText(2, "DROP INDEX CONCURRENTLY i;"), "single statement"},
	} {
		_, err := readSchema(fstest.MapFS{
			"migrations/0001_a.sql": {Data: []byte(migrationText(2, index))},
			"migrations/" + c.name:  {Data: []byte(c.text)},
		})
		if err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s with %q: got %v, want %q", c.name, c.text, err, c.want)
		}
	}
}

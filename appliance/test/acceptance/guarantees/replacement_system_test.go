//go:build system

package guarantees

import (
	"path/filepath"
	"strings"
	"testing"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/wal/message"
)

// `forebay drain --wait` fails as long as the data directory has messages that the database lacks.
func TestDrainWaitReportsRemainingMessages(t *testing.T) {
	t.Parallel()
	pg := pgtest.StartPostgres(t)
	p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"),
		acceptance.StoreFixture{PG: pg}.ProcessEnv("FOREBAY_HTTP_SHUTDOWN_TIMEOUT=10s")...)
	runDrainCommand := func(wantFailure bool, want string) {
		t.Helper()
		if out, err := p.Command("drain", "--wait").CombinedOutput(); (err != nil) != wantFailure ||
			!strings.Contains(string(out), want) {
			t.Errorf("drain --wait: %v, want %q:\n%s", err, want, out)
		}
	}
	pg.Stop(pgtest.StopFast)
	acceptance.SendAll(appliancetest.NewSubmissionLedger(), p.Target(),
		acceptance.MakeSubmissions("left-", 1, make([]int, 20), message.NumPriorities), 4)
	runDrainCommand(true, "20 accepted messages remain in the WAL")
	pg.Start()
	p.Start()
	runDrainCommand(false, "all messages are in the database")
	if rows := appliancetest.PostgresRows(t, pg.URL()); len(rows) != 20 {
		t.Errorf("the database has %d messages, want 20", len(rows))
	}
}

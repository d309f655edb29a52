//go:build system

package acceptance

import (
	"path/filepath"
	"strings"
	"testing"

	"forebay/appliance/appliancetest"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

// TestDrainSaysWhatIsLeft: `forebay drain --wait` fails while the data directory is still needed.
func TestDrainSaysWhatIsLeft(t *testing.T) {
	t.Parallel()
	pg := sinktest.StartPostgres(t)
	p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"), world{pg}.settings("FOREBAY_HTTP_SHUTDOWN_TIMEOUT=10s")...)
	drain := func(fails bool, want string) {
		t.Helper()
		if out, err := p.Command("drain", "--wait").CombinedOutput(); (err != nil) != fails || !strings.Contains(string(out), want) {
			t.Errorf("drain --wait: %v, want %q:\n%s", err, want, out)
		}
	}
	pg.Stop(sinktest.StopFast)
	sendAll(appliancetest.NewLedger(), p.Target(), makeSubmissions("left-", 1, make([]int, 20), message.NumPriorities), 4)
	drain(true, "20 accepted messages are left in the log")
	pg.Start()
	p.Start()
	drain(false, "the database has every message")
	if rows := appliancetest.PostgresRows(t, pg.URL()); len(rows) != 20 {
		t.Errorf("the database has %d messages, want 20", len(rows))
	}
}

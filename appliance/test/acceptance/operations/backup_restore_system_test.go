//go:build system

package operations

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/wal/message"
)

// TestRestoredWALContinuesAfterLastStoredSequenceNumber follows the manual's restore procedure on a
// real process whose database URL is in a file, as in production. The restored WAL must continue
// after the last sequence number in the database. If the URL file cannot be read, that sequence
// number is unknown, and the WAL could reuse sequence numbers. Nothing may be restored in that
// case.
func TestRestoredWALContinuesAfterLastStoredSequenceNumber(t *testing.T) {
	t.Parallel()
	pg := pgtest.StartPostgres(t)
	urlFile := filepath.Join(t.TempDir(), "database_url")
	must(t, "write the database URL", os.WriteFile(urlFile, []byte(pg.URL()+"\n"), 0o600))
	dir := filepath.Join(t.TempDir(), "data")
	p := appliancetest.StartProcess(t, dir, "FOREBAY_DATABASE_URL_FILE="+urlFile, "FOREBAY_DATABASE_MIN_POOL_SIZE=1",
		"FOREBAY_DATABASE_MAX_POOL_SIZE=8")
	submitMessages := func(prefix string) {
		l := appliancetest.NewSubmissionLedger()
		acceptance.SendAll(l, p.Target(),
			acceptance.MakeSubmissions(prefix, 1, make([]int, 50), message.NumPriorities), 4)
		a := p.Admin()
		defer a.Close()
		appliancetest.WaitUntilDrained(t, a)
	}
	submitMessages("before-")
	backup := filepath.Join(t.TempDir(), "forebay.zip")
	if out, err := p.Command("backup", backup).CombinedOutput(); err != nil {
		t.Fatalf("backup: %v\n%s", err, out)
	}
	submitMessages("after-")
	p.Kill()
	must(t, "erase the disk", os.RemoveAll(dir))

	movedURLFile := urlFile + ".away"
	must(t, "move the URL file away", os.Rename(urlFile, movedURLFile))
	if out, err := p.Command("restore", backup).CombinedOutput(); err == nil ||
		!strings.Contains(string(out), "database.url_file") {
		t.Errorf("restore without the database URL: got %v, want an error that names the setting\n%s", err, out)
	}
	if _, err := os.Stat(filepath.Join(dir, "wal")); err == nil {
		t.Error("the failed restore created a WAL")
	}
	must(t, "move the URL file back", os.Rename(movedURLFile, urlFile))
	out, err := p.Command("restore", backup, "--output", "json").Output()
	must(t, "restore", err)
	var report struct {
		LastSeq uint64 `json:"last_seq"`
	}
	must(t, "read the report", json.Unmarshal(out, &report))
	if report.LastSeq < 100 {
		t.Errorf("the restored WAL continues after sequence number %d, want at least 100", report.LastSeq)
	}
	p.Start()
	submitMessages("again-")
	acceptance.RunVerifyCommand(t, p)
}

//go:build system

package upgrade

import (
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/sink/store/postgres"
	"forebay/sink/store/sinktest"
	"forebay/wal/disk"
)

// TestMoveToPostgresCanBeRolledBack rolls back before the embedded store is copied, and afterward.
func TestMoveToPostgresCanBeRolledBack(t *testing.T) {
	t.Parallel()
	older, newer := lastRelease(t), currentSource(t)
	c := startCluster(t, older, 1)
	n := c.nodes[0]
	format := n.formatOnDisk()
	client := n.clientFor("acme", "test")
	old := client.MustSubmit(map[string]any{"channel": "archive", "body": "b"})
	client.WaitForStatus(old, "stored")
	const address = "gone@example.org"
	if status, text := client.Request(http.MethodPut, "/v1/suppressions/"+address,
		`{"reason":"complaint"}`); status != http.StatusNoContent {
		t.Fatalf("suppress: %d %s", status, text)
	}
	restart := func(b *build) {
		n.stop()
		n.install(b)
		c.start(n)
	}
	pg := pgtest.StartPostgres(t)
	pg.Stop(pgtest.StopFast)
	n.SetEnv("FOREBAY_DATABASE_URL=" + pg.URL())
	restart(newer)
	restart(older)
	pg.Start()
	c.waitForStore()
	for _, b := range []*build{newer, older} {
		restart(b)
		c.waitForStore()
		client.WaitForStatus(old, "stored")
		if status, text := client.Request(http.MethodGet, "/v1/suppressions", ""); !strings.Contains(text, address) ||
			n.formatOnDisk() != format {
			t.Errorf("%s: suppressions: %d %s; format %d, want %d", b.name, status, text, n.formatOnDisk(), format)
		}
	}
}

// A single node records its move in the same way in both releases, so either can continue it.
func TestMoveBegunByLastReleaseContinues(t *testing.T) {
	t.Parallel()
	older, newer := lastRelease(t), currentSource(t)
	c := startCluster(t, older, 1)
	n := c.nodes[0]
	client := n.clientFor("acme", "test")
	old := client.MustSubmit(map[string]any{"channel": "archive", "body": "b"})
	client.WaitForStatus(old, "stored")
	n.stop()

	// Create the tables first, so that a constraint can hold the move at a stage.
	c.pg = pgtest.StartPostgres(t)
	store, err := postgres.New(postgres.Config{URL: c.pg.URL(),
		Settings: appliancetest.DefaultConfig(t.TempDir()).WithDerivedFields().Database.Settings})
	must(t, "create the store", err)
	sinktest.StartStore(t, store)
	c.pg.ExecSQL("ALTER TABLE imports ADD CONSTRAINT hold CHECK (stage <= 2)")
	n.SetEnv("FOREBAY_DATABASE_URL=" + c.pg.URL())
	c.start(n)
	c.waitForSchema("EXISTS (SELECT FROM imports WHERE stage = 2)") // the history
	n.install(newer)
	n.waitForUpgradeCheck()
	c.kill(n)

	c.pg.ExecSQL("ALTER TABLE imports DROP CONSTRAINT hold")
	c.start(n)
	c.waitForSchema("EXISTS (SELECT FROM imports WHERE stage = 4)") // verified
	c.waitForSchema("EXISTS (SELECT FROM messages WHERE id = '" + old + "')")
	client.WaitForStatus(old, "stored")
	n.mustRun("verify")
}

func TestStoreLeftBehindIsRefused(t *testing.T) {
	t.Parallel()
	c := startCluster(t, currentSource(t), 1)
	n := c.nodes[0]
	client := n.clientFor("acme", "test")
	client.WaitForStatus(client.MustSubmit(map[string]any{"channel": "archive", "body": "b"}), "stored")
	n.stop()
	// This is all that releases 0.2.0 and 0.3.0 recorded about the switch to a database.
	var inventory map[string]any
	path := filepath.Join(n.DataDir, "INVENTORY")
	must(t, "read the inventory", disk.ReadExtensibleJSON(path, &inventory))
	inventory["uses_postgres"], inventory["embedded_store_last_seq"] = true, 1
	must(t, "write the inventory", disk.WriteChecksummedJSON(path, inventory))
	c.pg = pgtest.StartPostgres(t)
	n.SetEnv("FOREBAY_DATABASE_URL=" + c.pg.URL())

	dir := filepath.Join(n.DataDir, "store")
	c.checkStartChangesNothing(n, dir+" was left behind")
	must(t, "delete the store", os.RemoveAll(dir))
	c.start(n)
	c.waitForStore()
	client.WaitForStatus(client.MustSubmit(map[string]any{"channel": "archive", "body": "b"}), "stored")
	n.mustRun("verify") // does not miss the deleted store's message
}

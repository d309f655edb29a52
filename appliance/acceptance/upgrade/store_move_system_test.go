//go:build system

package upgrade

import (
	"net/http"
	"strings"
	"testing"

	"forebay/sink/sinktest"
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
	if status, text := client.Request(http.MethodPut, "/v1/suppressions/"+address, `{"reason":"complaint"}`); status != http.StatusNoContent {
		t.Fatalf("suppress: %d %s", status, text)
	}
	restart := func(b *build) {
		n.stop()
		n.install(b)
		c.start(n)
	}
	pg := sinktest.StartPostgres(t)
	pg.Stop(sinktest.StopFast)
	n.SetEnv("FOREBAY_DATABASE_URL=" + pg.URL())
	restart(newer)
	restart(older)
	pg.Start()
	c.waitForStore()
	for _, b := range []*build{newer, older} {
		restart(b)
		c.waitForStore()
		client.WaitForStatus(old, "stored")
		if status, text := client.Request(http.MethodGet, "/v1/suppressions", ""); !strings.Contains(text, address) || n.formatOnDisk() != format {
			t.Errorf("%s: suppressions: %d %s; format %d, want %d", b.name, status, text, n.formatOnDisk(), format)
		}
	}
}

package recovery

import (
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"forebay/appliance/config"
)

// TestStartSucceedsAfterCrashDuringFirstStart simulates a crash during a node's first start, after
// the Raft state was created but before the WAL was created. The next start must succeed. If the
// inventory file is deleted, however, the missing WAL looks like lost data, and the start must
// fail.
func TestStartSucceedsAfterCrashDuringFirstStart(t *testing.T) {
	c := config.Config{NodeID: 1, DataDir: t.TempDir()}
	start := func() error {
		d, err := Open(c, slog.New(slog.DiscardHandler))
		if d != nil {
			d.Close()
		}
		return err
	}
	if err := start(); err != nil {
		t.Fatal(err)
	}
	raftDir := dataComponentDir(c, componentRaft)
	if err := os.Mkdir(raftDir, 0o700); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(raftDir, "raft.db"), []byte("made"), 0o600); err != nil {
		t.Fatal(err)
	}
	if err := start(); err != nil {
		t.Errorf("after a crash: %v", err)
	}
	if err := os.Remove(filepath.Join(c.DataDir, "INVENTORY")); err != nil {
		t.Fatal(err)
	}
	if err := start(); err == nil || !strings.Contains(err.Error(), "`forebay restore --component wal --empty`") {
		t.Errorf("without the inventory: %v", err)
	}
}

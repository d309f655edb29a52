package recovery

import (
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"forebay/appliance/config"
)

// TestACrashInTheFirstStart leaves some of the parts: the next start is the first one. Without the
// inventory the same looks like a loss, and is refused.
func TestACrashInTheFirstStart(t *testing.T) {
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
	state := partDir(c, partRaft)
	if err := os.Mkdir(state, 0o700); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(state, "raft.db"), []byte("made"), 0o600); err != nil {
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

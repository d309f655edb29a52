package disk_test

import (
	"os"
	"path/filepath"
	"testing"

	"forebay/wal/disk"
)

// TestSyncGuardPassesOnHealthyFileSystem checks that CheckWritable succeeds on a working file
// system and leaves the file's contents and size unchanged.
func TestSyncGuardPassesOnHealthyFileSystem(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "log")
	if err := os.WriteFile(path, []byte("what is in it"), 0o600); err != nil {
		t.Fatal(err)
	}
	before, err := os.Stat(path)
	if err != nil {
		t.Fatal(err)
	}
	guard, err := disk.OpenSyncGuard(path)
	if err != nil {
		t.Fatal(err)
	}
	if err := guard.CheckWritable(); err != nil {
		t.Error(err)
	}
	if err := guard.Close(); err != nil {
		t.Fatal(err)
	}
	infoAfter, err := os.Stat(path)
	if err != nil {
		t.Fatal(err)
	}
	if text, err := os.ReadFile(path); err != nil || string(text) != "what is in it" ||
		infoAfter.Size() != before.Size() {
		t.Errorf("the file has changed: %q, %v, %d bytes; before %d", text, err, infoAfter.Size(), before.Size())
	}
	if _, err := disk.OpenSyncGuard(path + "-missing"); err == nil {
		t.Error("OpenSyncGuard succeeded for a missing file")
	}
}

package embedded

import (
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"

	"forebay/wal/message"
)

// TestReadCheckpoint checks that the checkpoint can be read from a store's directory without
// opening the store. This must work whether or not Badger's newest memtable file is present.
func TestReadCheckpoint(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		lastPosition := uint64(0)
		f := newFixture(t, func(c *Config) { c.OnCommit = func(position uint64) { lastPosition = position } })
		wantCheckpoint := func(dir string, seq uint64) Checkpoint {
			t.Helper()
			cp, err := ReadCheckpoint(dir)
			if err != nil || cp.Seq != seq || cp.Position == 0 != (seq == 0) {
				t.Fatalf("ReadCheckpoint() = %+v, %v, want sequence number %d", cp, err, seq)
			}
			return cp
		}
		wantCheckpoint(filepath.Join(f.cfg.Dir, "none"), 0)
		wantCheckpoint(f.copyDirSimulatingCrash(), 0)
		f.insert(f.newRecord(message.Message{}), f.newRecord(message.Message{}))
		f.reopen() // makes Badger flush its memtable to a table file
		checkpointBefore := wantCheckpoint(f.copyDirSimulatingCrash(), 2)
		lastBatch := f.insert(f.newRecord(message.Message{}))
		dir := f.copyDirSimulatingCrash()
		if cp := wantCheckpoint(dir, 3); cp.Position != lastPosition || cp.ID != lastBatch[0].ID ||
			cp.Position <= checkpointBefore.Position {
			t.Errorf("checkpoint = %+v, want position %d and ID %s", cp, lastPosition, lastBatch[0].ID)
		}
		if err := os.Remove(largestFile(t, dir, "*.mem")); err != nil {
			t.Fatal(err)
		}
		if cp := wantCheckpoint(dir, 2); cp != checkpointBefore {
			t.Errorf("without the newest memtable file, checkpoint = %+v, want %+v", cp, checkpointBefore)
		}
	})
}

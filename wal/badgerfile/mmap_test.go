package badgerfile

import (
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"

	"github.com/dgraph-io/badger/v4"
	"golang.org/x/sys/unix"
)

func allocatedBytes(t *testing.T, path string) int64 {
	t.Helper()
	var st unix.Stat_t
	if err := unix.Stat(path, &st); err != nil {
		t.Fatal(err)
	}
	return st.Blocks * 512
}

// TestMappedFilesArePreallocated checks that every file that Badger maps for writing is fully
// allocated, and that Badger switches to the preallocated log file when its memtable is full.
func TestMappedFilesArePreallocated(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const memTableSize = 1 << 20
		dir := t.TempDir()
		db, err := Open(badger.DefaultOptions(dir).WithMemTableSize(memTableSize).WithValueThreshold(64<<10).
			WithValueLogFileSize(1<<20), slog.New(slog.DiscardHandler), func(error) {})
		if err != nil {
			t.Fatal(err)
		}
		nextFiles := map[string]bool{}
		for i := range 100 {
			if !db.TryPrepareCommit() {
				t.Fatal("the disk is full")
			}
			nextFiles[db.logPreallocator.nextFile.Name()] = true
			err := db.Update(func(txn *badger.Txn) error { return txn.Set([]byte{byte(i)}, make([]byte, 60<<10)) })
			if err = errors.Join(err, db.Sync()); err != nil {
				t.Fatal(err)
			}
		}
		if !db.TryPrepareCommit() || len(nextFiles) < 4 {
			t.Errorf("Badger used only %d preallocated log files for 6 MiB", len(nextFiles)-1)
		}
		synctest.Wait() // wait until Badger is no longer creating a table
		names, err := filepath.Glob(filepath.Join(dir, "*.*"))
		if err != nil || len(names) < 4 {
			t.Fatal(names, err)
		}
		for _, path := range names {
			info, err := os.Stat(path)
			if err != nil {
				t.Fatal(err)
			}
			if got := allocatedBytes(t, path); got < info.Size() {
				t.Errorf("%s has %d bytes, but only %d are allocated", filepath.Base(path), info.Size(), got)
			}
		}
		if got := allocatedBytes(t, db.logPreallocator.nextFile.Name()); got < 2*memTableSize {
			t.Errorf("the next log file has %d allocated bytes, want %d", got, 2*memTableSize)
		}
		if got := allocatedBytes(t,
			filepath.Join(dir, spaceReserveFileName)); got < reserveFileToMemTableRatio*memTableSize {
			t.Errorf("the ballast has %d bytes, want %d", got, reserveFileToMemTableRatio*memTableSize)
		}
		if err := db.Close(); err != nil {
			t.Fatal(err)
		}
		if leftoverFiles, _ := filepath.Glob(filepath.Join(dir, "*.mem")); len(leftoverFiles) > 0 {
			t.Errorf("log files remain after Close: %v", leftoverFiles)
		}
	})
}

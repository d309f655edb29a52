//go:build system

package badgerfile_test

import (
	"bytes"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"testing"

	"github.com/dgraph-io/badger/v4"

	"forebay/appliance/appliancetest"
	"forebay/wal/badgerfile"
)

// written returns how many bytes this process has given the kernel to write to disks.
func written(t *testing.T) (n int64) {
	t.Helper()
	text, err := os.ReadFile("/proc/self/io")
	if err != nil {
		t.Fatal(err)
	}
	const rest = "rchar: %d wchar: %d syscr: %d syscw: %d read_bytes: %d write_bytes: %d"
	var other int64
	if _, err := fmt.Sscanf(string(bytes.ReplaceAll(text, []byte("\n"), []byte(" "))), rest, &other, &other, &other, &other, &other, &n); err != nil {
		t.Fatal(err)
	}
	return n
}

// TestASyncWritesOnlyWhatIsNew, and not the megabyte around it that the kernel may have cached as one piece.
func TestASyncWritesOnlyWhatIsNew(t *testing.T) {
	const commits, size = 100, 20 << 10
	db, err := badgerfile.Open(badger.DefaultOptions(appliancetest.TempDirOnDisk(t)).WithMemTableSize(8<<20), slog.New(slog.DiscardHandler), func(error) {})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	before := written(t)
	for i := range commits {
		if !db.PrepareCommit() {
			t.Fatal("the disk is full")
		}
		err := db.Update(func(txn *badger.Txn) error { return txn.Set([]byte{byte(i)}, make([]byte, size)) })
		if err = errors.Join(err, db.Sync()); err != nil {
			t.Fatal(err)
		}
	}
	if each := (written(t) - before) / commits; each < size || each > 2*size {
		t.Errorf("a sync of %d bytes writes %d", size, each)
	}
}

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

	"forebay/appliance/test/appliancetest"
	"forebay/wal/badgerfile"
)

// bytesWritten returns the number of bytes that this process has caused to be written to disk.
func bytesWritten(t *testing.T) (n int64) {
	t.Helper()
	text, err := os.ReadFile("/proc/self/io")
	if err != nil {
		t.Fatal(err)
	}
	const format = "rchar: %d wchar: %d syscr: %d syscw: %d read_bytes: %d write_bytes: %d"
	var ignored int64
	if _, err := fmt.Sscanf(string(bytes.ReplaceAll(text, []byte("\n"), []byte(" "))), format, &ignored, &ignored,
		&ignored, &ignored, &ignored, &n); err != nil {
		t.Fatal(err)
	}
	return n
}

// TestSyncWritesOnlyChangedPages checks that a sync writes only the changed pages. The kernel may
// cache new data in a large folio (a group of pages), and the sync must not write that whole folio.
func TestSyncWritesOnlyChangedPages(t *testing.T) {
	const commits, size = 100, 20 << 10
	db, err := badgerfile.Open(badger.DefaultOptions(appliancetest.TempDirOnDisk(t)).WithMemTableSize(8<<20),
		slog.New(slog.DiscardHandler), func(error) {})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	before := bytesWritten(t)
	for i := range commits {
		if !db.TryPrepareCommit() {
			t.Fatal("the disk is full")
		}
		err := db.Update(func(txn *badger.Txn) error { return txn.Set([]byte{byte(i)}, make([]byte, size)) })
		if err = errors.Join(err, db.Sync()); err != nil {
			t.Fatal(err)
		}
	}
	if bytesPerCommit := (bytesWritten(t) - before) / commits; bytesPerCommit < size || bytesPerCommit > 2*size {
		t.Errorf("syncing %d bytes wrote %d bytes to disk", size, bytesPerCommit)
	}
}

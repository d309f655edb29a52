package badgerfile

import (
	"bytes"
	"log/slog"
	"os"
	"testing"
	"testing/synctest"

	"github.com/dgraph-io/badger/v4"
)

// TestBadgerLimitsMatchAssumptions checks the assumptions behind limits.go: a transaction is
// limited to 15% of a memtable, and every table is memory-mapped.
func TestBadgerLimitsMatchAssumptions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const recordSize = 100 << 10
		o := badger.DefaultOptions(t.TempDir()).WithMemTableSize(MinMemTableSize(recordSize)).
			WithValueThreshold(recordSize).WithValueLogFileSize(1 << 20)
		db, err := Open(o, slog.New(slog.DiscardHandler), func(err error) { t.Error(err) })
		if err != nil {
			t.Fatal(err)
		}
		defer db.Close()
		if got := db.MaxBatchSize(); got != o.MemTableSize*15/100 || got < recordSize ||
			MaxTransactionSize(o.MemTableSize) < recordSize {
			t.Errorf("unexpected transaction limit of %d bytes for a memtable of %d bytes", got, o.MemTableSize)
		}
		for n := byte(0); len(db.Tables()) < 2; n++ {
			if !db.TryPrepareCommit() {
				t.Fatal("the disk is full")
			}
			if err := db.Update(func(txn *badger.Txn) error {
				return txn.Set([]byte{n}, make([]byte, recordSize/2))
			}); err != nil {
				t.Fatal(err)
			}
			if err := db.Sync(); err != nil {
				t.Fatal(err)
			}
			synctest.Wait() // let Badger flush a full memtable to a table
		}
		memoryMaps, err := os.ReadFile("/proc/self/maps")
		if tableCount := len(db.Tables()); err == nil && bytes.Count(memoryMaps, []byte(o.Dir+"/0")) < tableCount {
			t.Errorf("not all of %d tables are mapped:\n%s", tableCount, memoryMaps)
		}
	})
}

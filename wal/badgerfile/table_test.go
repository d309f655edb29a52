package badgerfile

import (
	"fmt"
	"math"
	"os"
	"path/filepath"
	"testing"

	"github.com/dgraph-io/badger/v4"
)

// writeMixedTable creates a database with one table. The table has 1,000 entries of the same size
// for each of the prefixes a, k and x. Entry i expires at firstExpiry+i.
func writeMixedTable(t *testing.T, firstExpiry uint64) (dir string) {
	dir = t.TempDir()
	opts := badger.DefaultOptions(dir).WithCompression(0).WithBlockCacheSize(0).
		WithMemTableSize(4 << 20).WithValueThreshold(1 << 10).WithValueLogFileSize(1 << 20)
	err := createDB(opts, badger.Open, func(db *badger.DB) error {
		return db.Update(func(txn *badger.Txn) error {
			for i := range 3000 {
				key := fmt.Appendf(nil, "%c%04d", "akx"[i/1000], i%1000)
				e := &badger.Entry{Key: key, Value: make([]byte, 100)}
				e.ExpiresAt = firstExpiry + uint64(i%1000)
				if err := txn.SetEntry(e); err != nil {
					return err
				}
			}
			return nil
		})
	})
	if err != nil {
		t.Fatal(err)
	}
	return dir
}

func TestMeasurePrefix(t *testing.T) {
	const firstExpiry = 1 << 40
	path := filepath.Join(writeMixedTable(t, firstExpiry), "000001.sst")
	u, err := MeasurePrefix(path, 'k')
	lastSample := u.ExpiresAt - firstExpiry
	if err != nil || math.Abs(u.Share-1./3) > .02 || lastSample < 950 || lastSample > 999 {
		t.Errorf("got %+v, %v; want a third, and the expiry of one of the last entries", u, err)
	}
	if u, err := MeasurePrefix(path, 'b'); err != nil || u != (PrefixUsage{}) {
		t.Errorf("absent prefix: got %+v, %v", u, err)
	}
	// Badger allocates a table's file before it writes it, and truncates it before it deletes it.
	for _, size := range []int{4096, 0} {
		if err := os.WriteFile(path, make([]byte, size), 0o600); err != nil {
			t.Fatal(err)
		}
		if u, err := MeasurePrefix(path, 'k'); err == nil {
			t.Errorf("%d zeros: got %+v", size, u)
		}
	}
}

func TestScanRangeReturnsExactlyTheRange(t *testing.T) {
	counts := map[byte]int{}
	err := ScanRange(writeMixedTable(t, 1<<40), []byte("k"), []byte("l"), false,
		func(e KeyVersion) { counts[e.Key[0]]++ })
	if err != nil || len(counts) != 1 || counts['k'] != 1000 {
		t.Errorf("got %v, %v", counts, err)
	}
}

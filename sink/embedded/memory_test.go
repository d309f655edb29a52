package embedded

import (
	"runtime"
	"testing"
	"testing/synctest"
)

// TestMemoryOfATable: Badger makes a table in memory, several at once, and keeps
// that memory, which counts against memory.limit. For messages larger than its usual
// blocks, too, it must be a small multiple of the table.
func TestMemoryOfATable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const messages, size = 480, 16 << 10 // a memtable has room for a few more
		s, err := Open(Config{Dir: t.TempDir(), MemTableSize: 8 << 20})
		if err != nil {
			t.Fatal(err)
		}
		for _, batch := range batches(messages/40, 40, size) {
			if _, err := s.Insert(t.Context(), batch); err != nil {
				t.Fatal(err)
			}
		}
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		if err := s.Close(); err != nil { // it makes a table of all
			t.Fatal(err)
		}
		runtime.ReadMemStats(&after)
		took := after.TotalAlloc - before.TotalAlloc
		t.Logf("%d MiB for a table of %d MiB", took>>20, messages*size>>20)
		if took > 5*messages*size {
			t.Errorf("%d MiB for a table of %d MiB, want five times as much at most", took>>20, messages*size>>20)
		}
	})
}

package wal

import (
	"testing"
	"testing/synctest"
)

// TestMemTableShrinksOnlyWhenSafe reopens a WAL with a smaller MemTableSize. After a crash, the
// memtables must keep their previous size. After a clean close, they must shrink when the WAL is
// reopened, but not below the size needed for the largest undrained message.
func TestMemTableShrinksOnlyWhenSafe(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const largeMemTableSize, smallMemTableSize = 4 << 20, 1 << 20
		cfg := testConfig(t)
		cfg.MemTableSize, cfg.PrefetchBytes = largeMemTableSize, 8<<20
		l := mustOpen(t, cfg)
		const body = 400 << 10
		id := mustAppend(t, l, bigMessage(1, body)).ID
		if body < MaxRecordSize(smallMemTableSize) {
			t.Fatal("the test message must not fit the small memtables")
		}
		crashCopyDir := copyDirSimulatingCrash(t, cfg.Dir)
		mustClose(t, l)
		for name, dir := range map[string]string{"closed": cfg.Dir, "killed": crashCopyDir} {
			cfg := cfg
			cfg.Dir, cfg.MemTableSize = dir, smallMemTableSize
			l := mustOpen(t, cfg)
			if got := l.MemTableSize(); MaxRecordSize(got) < body || (got == largeMemTableSize) != (name == "killed") {
				t.Errorf("%s: memtables of %d bytes", name, got)
			}
			e := dequeueAll(t, l)
			if len(e) != 1 || e[0].ID != id {
				t.Fatalf("%s: %d messages, want %s", name, len(e), id)
			}
			if err := l.putState(backgroundCtx(), id, []byte("state")); err != nil {
				t.Errorf("%s: putState: %v", name, err)
			}
			if err := l.Complete(backgroundCtx(), e); err != nil {
				t.Errorf("%s: Complete: %v", name, err)
			}
			mustClose(t, l)
			l = mustOpen(t, cfg)
			if got := l.MemTableSize(); got != smallMemTableSize {
				t.Errorf("%s: memtables of %d bytes after it was closed, want %d", name, got, smallMemTableSize)
			}
			mustClose(t, l)
		}
	})
}

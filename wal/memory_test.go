package wal

import (
	"testing"
	"testing/synctest"
)

// TestMemTablesOfWhatWaits: a log that was killed keeps its memtables until it is closed,
// though smaller ones are configured. One that was closed has them at once, but as large as what
// waits needs them.
func TestMemTablesOfWhatWaits(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const large, small = 4 << 20, 1 << 20
		cfg := testConfig(t)
		cfg.MemTableSize, cfg.PrefetchBytes = large, 8<<20
		l := openTest(t, cfg)
		const body = 400 << 10
		id := mustAppend(t, l, bigMessage(1, body)).ID
		if body < MaxRecordSize(small) {
			t.Fatal("the message fits the small memtables, too")
		}
		copied := crashCopy(t, cfg.Dir)
		closeTest(t, l)
		for name, dir := range map[string]string{"closed": cfg.Dir, "killed": copied} {
			cfg := cfg
			cfg.Dir, cfg.MemTableSize = dir, small
			l := openTest(t, cfg)
			if got := l.MemTableSize(); MaxRecordSize(got) < body || (got == large) != (name == "killed") {
				t.Errorf("%s: memtables of %d bytes", name, got)
			}
			e := drain(t, l)
			if len(e) != 1 || e[0].ID != id {
				t.Fatalf("%s: %d messages, want %s", name, len(e), id)
			}
			if err := l.UpdateState(background(), id, []byte("state")); err != nil {
				t.Errorf("%s: amend: %v", name, err)
			}
			if err := l.Complete(background(), e); err != nil {
				t.Errorf("%s: complete: %v", name, err)
			}
			closeTest(t, l)
			l = openTest(t, cfg)
			if got := l.MemTableSize(); got != small {
				t.Errorf("%s: memtables of %d bytes after it was closed, want %d", name, got, small)
			}
			closeTest(t, l)
		}
	})
}

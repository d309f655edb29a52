package embedded

import (
	"testing"

	"forebay/appliance/test/testenv"
	"forebay/sink"
	"forebay/sink/store/sinktest"
	"forebay/wal/badgerfile"
)

// measuredStore counts the blocks of Badger's tables that the store reads. Unlike a count of the
// keys that Badger returns, this count includes the tombstones that Badger skips.
type measuredStore struct{ *Store }

// openMeasuredStore opens a store whose blocks hold only a few keys each, so that the count of
// blocks is precise. The store's memtable is large enough that all data ends up in one table.
func openMeasuredStore(t *testing.T) sinktest.MeasuredStore {
	cfg := Config{Dir: t.TempDir(), MemTableSize: 64 << 20, Format: sinktest.NewestFormat()}.withDefaults()
	s := &measuredStore{newStore(cfg)}
	s.applySettings(sink.Settings{})
	db, err := badgerfile.Open(badgerOptions(cfg.Dir, cfg.MemTableSize).WithBlockSize(2<<10), s.logger,
		s.cancelFatalErrorCtx)
	if err != nil {
		t.Fatal(err)
	}
	s.db.Store(db)
	s.setQueueOwnership(false)
	t.Cleanup(func() {
		if err := s.Close(); err != nil {
			t.Error(err)
		}
	})
	return s
}

// Flush reopens the store, which writes the memtable to a table.
func (s *measuredStore) Flush(t *testing.T) {
	cfg := s.cfg
	cfg.MemTableSize = 2 << 20
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	reopened, err := Open(cfg)
	if err != nil {
		t.Fatal(err)
	}
	s.Store = reopened
}

func (s *measuredStore) CountPages(_ *testing.T, run func()) int {
	cache := s.db.Load().BlockCacheMetrics()
	before := cache.Hits() + cache.Misses()
	run()
	return int(cache.Hits() + cache.Misses() - before)
}

func TestCostDoesNotDependOnOtherAccounts(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	t.Parallel()
	sinktest.RunIsolationSuite(t, openMeasuredStore)
}

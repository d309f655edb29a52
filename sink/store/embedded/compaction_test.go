package embedded

import (
	"context"
	"errors"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/wal/message"
)

// insertIncompressible inserts about the given number of MiB in messages of 8 KiB.
func (f *fixture) insertIncompressible(mebibytes int) {
	f.t.Helper()
	rng, body := rand.NewChaCha8([32]byte{byte(f.seq)}), make([]byte, 8<<10)
	for range mebibytes {
		batch := make([]message.Record, 128)
		for i := range batch {
			_, _ = rng.Read(body) // never fails
			batch[i] = f.newRecord(message.Message{Body: string(body)})
		}
		f.insert(batch...)
	}
}

// wantTablesReclaimed checks the size of the table files, because the store's other files have a
// fixed size. One table may remain: the padding can fill a second memtable, which is flushed after
// the compaction.
func (f *fixture) wantTablesReclaimed() {
	f.t.Helper()
	var total int64
	for _, name := range f.fileNames() {
		if info, err := os.Stat(filepath.Join(f.cfg.Dir, name)); err == nil && filepath.Ext(name) == ".sst" {
			total += info.Size()
		}
	}
	if total > f.cfg.MemTableSize*5/4 {
		f.t.Errorf("the tables still have %d KiB", total>>10)
	}
}

// runFor runs the store's background work for the duration d.
func (f *fixture) runFor(d time.Duration) {
	f.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), d)
	defer cancel()
	if err := f.Run(ctx); err != nil {
		f.t.Fatalf("run: %v", err)
	}
}

// An idle store must give back the space of the messages that retention has deleted, and keep the
// other messages.
func TestIdleStoreGivesDiskSpaceBack(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	t.Parallel()
	for _, c := range []struct {
		name      string
		mebibytes int
		restart   bool
	}{
		{"tables in several levels", 40, false},
		{"tables only in level 0", 5, false},
		{"restart between deletion and compaction", 40, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newFixture(t, func(c *Config) { c.Retention = 24 * time.Hour })
				f.lastAcceptedAt = time.Now().Add(-1000 * time.Hour)
				f.insertIncompressible(c.mebibytes)
				f.lastAcceptedAt = time.Now()
				kept := f.insert(f.newRecord(message.Message{Body: "kept"}))[0]
				if c.restart {
					if err := f.deleteExpiredMessages(t.Context()); err != nil {
						t.Fatal(err)
					}
					f.reopen()
				}
				f.runFor(3 * time.Minute)
				f.wantTablesReclaimed()
				position := f.checkpoint.Position
				f.runFor(3 * time.Minute)
				if f.checkpoint.Position != position {
					t.Errorf("the store made %d commits with nothing to reclaim", f.checkpoint.Position-position)
				}
				f.reopen()
				if r, err := f.Get(t.Context(), "", kept.ID); err != nil || r.Body != "kept" ||
					f.countEntriesByKeyPrefix()[keyPrefixMessage] != 1 {
					t.Errorf("after the compaction, got %q, %v and the keys %v",
						r.Body, err, f.countEntriesByKeyPrefix())
				}
			})
		})
	}
}

// A compaction must not compete with heavy traffic or delay a shutdown. It must resume later.
func TestCompactionYieldsToTrafficAndShutdown(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, func(c *Config) { c.Retention = 24 * time.Hour })
		f.lastAcceptedAt = time.Now().Add(-1000 * time.Hour)
		f.insertIncompressible(40)
		err := f.deleteExpiredMessages(t.Context())
		position := f.checkpoint.Position
		if err = errors.Join(err, f.reclaimDiskSpace(t.Context(), 0)); err != nil || f.checkpoint.Position != position {
			t.Fatalf("a busy store made %d commits to reclaim space; error %v", f.checkpoint.Position-position, err)
		}
		if _, err := f.flushMemTable(t.Context(), f.db.Load()); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Minute) // lets Badger's own compactions finish
		if _, err := f.flushMemTable(t.Context(), f.db.Load()); err != nil {
			t.Fatal(err)
		}
		if finished, err := f.db.Load().FlattenUntil(func() bool { return true }); finished || err != nil {
			t.Errorf("an interrupted compaction returned %v, %v; want false, nil", finished, err)
		}
		if err := f.reclaimDiskSpace(t.Context(), f.committedBytes.Load()); err != nil {
			t.Error(err)
		}
		f.wantTablesReclaimed()
	})
}

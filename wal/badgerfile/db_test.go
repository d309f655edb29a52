package badgerfile

import (
	"fmt"
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/dgraph-io/badger/v4"
)

// TestCompactorsEndWithTheDatabase: whether they have rested, and who has started them again.
// synctest.Test fails if a goroutine is left behind.
func TestCompactorsEndWithTheDatabase(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const memTable = 1 << 20
		db, err := Open(badger.DefaultOptions(t.TempDir()).WithMemTableSize(memTable).WithValueThreshold(64<<10).WithValueLogFileSize(1<<20), slog.New(slog.DiscardHandler), func(error) {})
		if err != nil {
			t.Fatal(err)
		}
		db.lastCommit = time.Now().Add(-time.Hour)
		db.PauseCompactorsIfIdle()
		if !db.compactorsPaused {
			t.Fatal("they do not rest")
		}
		if err := db.Flatten(); err != nil {
			t.Fatal(err)
		}
		db.resumeCompactors()
		if err := db.Close(); err != nil {
			t.Fatal(err)
		}
	})
}

// restLogger counts how often it has kept a compaction.
type restLogger struct {
	badger.Logger
	rests atomic.Int32
}

func (l *restLogger) Debugf(format string, args ...any) {
	since := time.Now()
	l.Logger.Debugf(format, args...)
	if time.Since(since) >= compactionPause {
		l.rests.Add(1)
	}
}

// TestMergingRests: Badger says when a compaction has made a table, in words that another
// version may change, and each time the compaction rests.
func TestMergingRests(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const memTable = 1 << 20
		dir := t.TempDir()
		l := &restLogger{Logger: &logger{log: slog.New(slog.DiscardHandler), dir: dir, onError: func(error) {}}}
		db, err := badger.Open(badger.DefaultOptions(dir).WithMemTableSize(memTable).WithNumMemtables(2).WithBaseTableSize(memTable).
			WithValueThreshold(100 << 10).WithValueLogFileSize(1 << 20).WithLogger(l))
		if err != nil {
			t.Fatal(err)
		}
		defer db.Close()
		value := make([]byte, memTable/20)
		merged := int32(0)
		for i := 0; merged == 0 && i < 2000; i++ {
			if err := db.Update(func(txn *badger.Txn) error { return txn.Set(fmt.Append(nil, i), value) }); err != nil {
				t.Fatal(err)
			}
			time.Sleep(10 * time.Millisecond) // the compactors run on timers
			for _, table := range db.Tables() {
				if table.Level > 0 {
					merged++
				}
			}
		}
		if n := l.rests.Load(); merged == 0 || n < merged {
			t.Errorf("merging made %d tables and rested %d times", merged, n)
		}
	})
}

// TestACommitThatIsNotConfirmed: Badger calls it done, and the file system cannot be asked whether it
// still lives.
func TestACommitThatIsNotConfirmed(t *testing.T) {
	t.Parallel()
	db, err := Open(badger.DefaultOptions(t.TempDir()).WithMemTableSize(1<<20).WithValueThreshold(64<<10).WithValueLogFileSize(1<<20), slog.New(slog.DiscardHandler), func(error) {})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	commit := func() error {
		if !db.PrepareCommit() {
			t.Fatal("the disk is full")
		}
		if err := db.Update(func(txn *badger.Txn) error { return txn.Set([]byte("k"), nil) }); err != nil {
			t.Fatal(err)
		}
		return db.Sync()
	}
	if err := commit(); err != nil {
		t.Fatal(err)
	}
	db.journal.syncGuard.Close()
	if err := commit(); err == nil {
		t.Error("it counts as durable")
	}
}

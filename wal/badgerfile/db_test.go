package badgerfile

import (
	"errors"
	"fmt"
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/dgraph-io/badger/v4"
)

// TestCloseStopsCompactorsAfterPauseAndFlatten pauses Badger's compactors and then resumes them
// twice: first through Flatten, and then by calling resumeCompactors, as a commit would. No
// compactor goroutine may be left running after Close; synctest.Test fails if one is.
func TestCloseStopsCompactorsAfterPauseAndFlatten(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const memTableSize = 1 << 20
		db, err := Open(badger.DefaultOptions(t.TempDir()).WithMemTableSize(memTableSize).WithValueThreshold(64<<10).
			WithValueLogFileSize(1<<20), slog.New(slog.DiscardHandler), func(error) {})
		if err != nil {
			t.Fatal(err)
		}
		db.lastCommitAt = time.Now().Add(-time.Hour)
		db.PauseCompactorsIfIdle()
		if !db.compactorsPaused {
			t.Fatal("the compactors were not paused")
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

// pauseCountingLogger counts how often a compaction was paused. The wrapped Logger pauses a
// compaction by blocking in Debugf.
type pauseCountingLogger struct {
	badger.Logger
	pauseCount atomic.Int32
}

func (l *pauseCountingLogger) Debugf(format string, args ...any) {
	start := time.Now()
	l.Logger.Debugf(format, args...)
	if time.Since(start) >= compactionPause {
		l.pauseCount.Add(1)
	}
}

// TestCompactionPausesAfterEachTable checks that logger.Debugf recognizes the message that Badger
// logs after writing a table. The wording may change in another version of Badger.
func TestCompactionPausesAfterEachTable(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const memTableSize = 1 << 20
		dir := t.TempDir()
		l := &pauseCountingLogger{
			Logger: &logger{log: slog.New(slog.DiscardHandler), dir: dir, onError: func(error) {}},
		}
		db, err := badger.Open(
			badger.DefaultOptions(dir).WithMemTableSize(memTableSize).WithNumMemtables(2).
				WithBaseTableSize(memTableSize).
				WithValueThreshold(100 << 10).WithValueLogFileSize(1 << 20).WithLogger(l))
		if err != nil {
			t.Fatal(err)
		}
		defer db.Close()
		value := make([]byte, memTableSize/20)
		compactedTables := int32(0)
		for i := 0; compactedTables == 0 && i < 2000; i++ {
			if err := db.Update(func(txn *badger.Txn) error { return txn.Set(fmt.Append(nil, i), value) }); err != nil {
				t.Fatal(err)
			}
			time.Sleep(10 * time.Millisecond) // Give Badger's compactors, which run on timers, a chance to run.
			for _, table := range db.Tables() {
				if table.Level > 0 {
					compactedTables++
				}
			}
		}
		if n := l.pauseCount.Load(); compactedTables == 0 || n < compactedTables {
			t.Errorf("compaction wrote %d tables but paused %d times", compactedTables, n)
		}
	})
}

// TestSyncFailsIfFileSystemCheckFails checks that Sync returns an error if disk.SyncGuard cannot
// confirm that the file system is healthy, even though Badger's commit succeeded.
func TestSyncFailsIfFileSystemCheckFails(t *testing.T) {
	t.Parallel()
	db, err := Open(badger.DefaultOptions(t.TempDir()).WithMemTableSize(1<<20).WithValueThreshold(64<<10).
		WithValueLogFileSize(1<<20), slog.New(slog.DiscardHandler), func(error) {})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	commit := func() error {
		if !db.TryPrepareCommit() {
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
	db.logPreallocator.syncGuard.Close()
	if err := commit(); err == nil {
		t.Error("Sync succeeded although the sync guard failed")
	}
}

// TestFlattenUntilLeavesBadgerWorking interrupts Badger's Flatten between two compactions. Badger
// must then keep all data, compact on its own, finish a later Flatten, and close. synctest.Test
// fails if a goroutine is left behind.
func TestFlattenUntilLeavesBadgerWorking(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		options := badger.DefaultOptions(t.TempDir()).WithMemTableSize(1 << 20).WithValueThreshold(128 << 10).
			WithValueLogFileSize(1 << 20)
		db, err := Open(options, slog.New(slog.DiscardHandler), func(err error) { t.Error(err) })
		if err != nil {
			t.Fatal(err)
		}
		keyCount := 0
		// Each table gets its own range of keys, so Flatten compacts level 0 one table at a time.
		writeTables := func(count int) {
			for want := db.Levels()[0].NumTables + count; db.Levels()[0].NumTables < want; synctest.Wait() {
				keyCount++
				err := db.Update(func(txn *badger.Txn) error {
					return txn.Set(fmt.Appendf(nil, "%06d", keyCount), make([]byte, 64<<10))
				})
				if err != nil {
					t.Fatal(err)
				}
			}
		}
		writeTables(options.NumLevelZeroTables + 3)
		tablesBefore, calls := db.Levels()[0].NumTables, 0
		finished, err := db.FlattenUntil(func() bool { calls++; return calls == 2 })
		if left := db.Levels()[0].NumTables; finished || err != nil || left != tablesBefore-1 {
			t.Fatalf("got %v, %v, with %d of %d tables left in level 0; want a stop after one table",
				finished, err, left, tablesBefore)
		}
		time.Sleep(time.Minute)
		if left := db.Levels()[0].NumTables; left >= options.NumLevelZeroTables {
			t.Errorf("level 0 still has %d tables, so the compactors are not running", left)
		}
		if finished, err := db.FlattenUntil(func() bool { return false }); !finished || err != nil ||
			db.Levels()[0].NumTables != 0 {
			t.Errorf("the second call returned %v, %v, with the levels %+v", finished, err, db.Levels())
		}
		err = db.View(func(txn *badger.Txn) (err error) {
			for i := 1; i <= keyCount && err == nil; i++ {
				_, err = txn.Get(fmt.Appendf(nil, "%06d", i))
			}
			return err
		})
		if err := errors.Join(err, db.Close()); err != nil {
			t.Error(err)
		}
	})
}

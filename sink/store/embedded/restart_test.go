package embedded

import (
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/appliance/test/testenv"
	"forebay/sink"
	"forebay/wal/message"
)

// restartFixture is the closed store of a node. Its oldest table holds messages, and nothing that a
// start reads.
type restartFixture struct {
	*fixture
	oldTable    string
	oldMessages []message.Record
}

// newRestartFixture returns a store with the old table and the given number of newer ones,
// which are in level 0.
func newRestartFixture(t *testing.T, newTables int) *restartFixture {
	f := &restartFixture{fixture: newFixture(t, func(cfg *Config) { cfg.Node = 1 })}
	for range 10 {
		batch := make([]message.Record, 50)
		for i := range batch {
			batch[i] = f.newRecord(message.Message{Body: incompressibleText(1000)})
		}
		f.oldMessages = append(f.oldMessages, f.insert(batch...)...)
	}
	queued := f.newRecord(message.Message{To: "https://example.com/"})
	queued.Channel, queued.Destination = message.ChannelWebhook, "webhook"
	f.insert(queued)
	f.close()
	// A start looks up the checkpoint in each table that has one. Remove it from the old table, as
	// a compaction would have done.
	f.withRawBadger(func(db *badger.DB) error { return db.DropPrefix(checkpointKey) })
	f.oldTable = largestFile(t, f.cfg.Dir, "*.sst")
	for range newTables {
		f.withRawBadger(func(db *badger.DB) error {
			return db.Update(func(txn *badger.Txn) error {
				// These keys span the old table, so that a compaction has to rewrite it.
				return errors.Join(txn.Delete([]byte("A")),
					txn.Set(checkpointKey, addChecksum(checkpointKey, f.checkpoint.encode())))
			})
		})
	}
	return f
}

// withRawBadger opens the closed store's database without any checks or compactors.
func (f *restartFixture) withRawBadger(use func(*badger.DB) error) {
	f.t.Helper()
	opts := badgerOptions(f.cfg.Dir, f.cfg.MemTableSize).WithNumCompactors(0).WithLogger(nil)
	db, err := badger.Open(opts)
	if err == nil {
		err = errors.Join(use(db), db.Close())
	}
	if err != nil {
		f.t.Fatal(err)
	}
}

// flipBitInOldTable corrupts a block of messages. A second call repairs it.
func (f *restartFixture) flipBitInOldTable(t *testing.T) {
	info, err := os.Stat(f.oldTable)
	if err != nil {
		t.Fatal(err)
	}
	flipBit(t, f.oldTable, info.Size()/2, 0)
}

// TestCorruptOldTableNeverAppearsAsAbsence corrupts an old table while the node is stopped. The
// store opens without reading the table, and whatever uses the table first must fail.
func TestCorruptOldTableNeverAppearsAsAbsence(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	// readEach returns the first error of reading each of the old messages.
	readEach := func(f *restartFixture, read func(message.ID) error) error {
		for _, r := range f.oldMessages {
			if err := read(r.ID); err != nil {
				return err
			}
		}
		return nil
	}
	for name, use := range map[string]func(context.Context, *restartFixture) error{
		"lookup": func(ctx context.Context, f *restartFixture) error {
			return readEach(f, func(id message.ID) error {
				_, err := f.Get(ctx, "", id)
				return err
			})
		},
		"lookup by the writer": func(ctx context.Context, f *restartFixture) error {
			return readEach(f, func(id message.ID) error {
				return f.update(ctx, "test", func(w *writer) error {
					_, err := w.readEnvelope(id)
					return err
				})
			})
		},
		"scan": func(ctx context.Context, f *restartFixture) error {
			_, err := f.MissingSequences(ctx, 1, 1, f.seq, int(f.seq))
			return err
		},
		// The dispatcher sends whatever a read returns, even with an error.
		"read of the queue": func(ctx context.Context, f *restartFixture) error {
			q := sink.Subqueue{Queue: localQueue, Priority: f.oldMessages[0].Priority,
				Account: "account", Destination: "webhook"}
			found, _, err := f.ReadSubqueues(ctx, []sink.SubqueueCursor{{Subqueue: q, Limit: 1}}, 1<<20)
			if len(found) > 0 {
				return nil
			}
			return err
		},
		"backup": func(ctx context.Context, f *restartFixture) error {
			return f.Backup(ctx, io.Discard)
		},
		"forced compaction": func(_ context.Context, f *restartFixture) error {
			return f.db.Load().Flatten()
		},
		"background check": func(ctx context.Context, f *restartFixture) error {
			ctx, cancel := context.WithTimeout(ctx, 62*time.Second)
			defer cancel()
			return f.Run(ctx)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				f := newRestartFixture(t, 1)
				f.flipBitInOldTable(t)
				f.open()
				// Give Close a memtable to flush, without reading anything.
				f.updateBadgerDirectly(func(txn *badger.Txn) error {
					return txn.Delete([]byte("A"))
				})
				if health := f.Health(); !health.Up {
					t.Fatalf("the store is down before it has used the table: %s", health.Detail)
				}
				if err := use(t.Context(), f); err == nil || errors.Is(err, sink.ErrNotFound) {
					t.Errorf("got error %v, want a failure", err)
				}
				f.checkFailedWithoutLoss(t)
			})
		})
	}
}

// TestCompactionAtStartKeepsCorruptTable starts the store with enough tables in level 0 for Badger
// to compact them of its own accord.
func TestCompactionAtStartKeepsCorruptTable(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newRestartFixture(t, 5)
		f.flipBitInOldTable(t)
		f.open()
		time.Sleep(2 * time.Second) // the compactors start within a second
		f.checkFailedWithoutLoss(t)
	})
}

// TestStartAfterCrashDoesNotReadOldTables also checks that the log file is recovered, and that the
// old tables are still checked at their first use.
func TestStartAfterCrashDoesNotReadOldTables(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newRestartFixture(t, 1)
		f.open()
		f.insert(f.newRecord(message.Message{}))
		crashImage := f.copyDirSimulatingCrash()
		f.close()
		f.cfg.Dir, f.oldTable = crashImage, filepath.Join(crashImage, filepath.Base(f.oldTable))
		f.flipBitInOldTable(t)
		f.open()
		if _, err := f.MissingSequences(t.Context(), 1, 1, f.seq, int(f.seq)); err == nil {
			t.Error("a scan of the corrupt table succeeded")
		}
		f.checkFailedWithoutLoss(t)
	})
}

// checkFailedWithoutLoss checks that the store has failed because of the old table, and does not
// open again. It then repairs the table, after which no message may be missing.
func (f *restartFixture) checkFailedWithoutLoss(t *testing.T) {
	t.Helper()
	if health := f.Health(); health.Up || !strings.Contains(health.Detail, f.oldTable) {
		t.Errorf("got health %+v, want a failure that names %s", health, f.oldTable)
	}
	f.close()
	f.checkOpenFails(t, f.oldTable)
	f.flipBitInOldTable(t)
	f.open()
	if missing := f.missingSeqs(); len(missing) > 0 {
		t.Errorf("%d messages are missing after the repair", len(missing))
	}
}

func (f *restartFixture) checkOpenFails(t *testing.T, corruptPath string) {
	t.Helper()
	s, err := Open(f.cfg)
	if err == nil {
		err = s.Close()
	}
	if err == nil || !strings.Contains(err.Error(), corruptPath) ||
		!strings.Contains(err.Error(), "forebay restore") {
		t.Errorf("open: got error %v, want recovery advice that names %s", err, corruptPath)
	}
}

// TestCorruptionOfWhatStartReadsPreventsOpen corrupts the parts of a table that a node reads to
// start. In particular, a checkpoint in a corrupt table must not be replaced by an empty one.
func TestCorruptionOfWhatStartReadsPreventsOpen(t *testing.T) {
	t.Parallel()
	for name, bytesFromEnd := range map[string]func(indexSize int64) int64{
		"index":      func(indexSize int64) int64 { return indexSize / 2 },
		"last block": func(indexSize int64) int64 { return indexSize + 100 },
		"checkpoint": func(indexSize int64) int64 { return indexSize + 100<<10 + 100 },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				f := &restartFixture{fixture: newFixture(t, func(cfg *Config) { cfg.Node = 1 })}
				f.insert(f.newRecord(message.Message{}))
				f.updateBadgerDirectly(func(txn *badger.Txn) error {
					// The padding takes the last block, after the one with the checkpoint.
					return txn.Set([]byte{keyPrefixPadding}, make([]byte, 100<<10))
				})
				f.reopen()
				want, indexSize := f.checkpoint, int64(f.db.Load().Tables()[0].IndexSz)
				f.close()
				path := largestFile(t, f.cfg.Dir, "*.sst")
				info, err := os.Stat(path)
				if err != nil {
					t.Fatal(err)
				}
				offset := info.Size() - bytesFromEnd(indexSize)
				flipBit(t, path, offset, 0)
				f.checkOpenFails(t, path)
				flipBit(t, path, offset, 0)
				if f.open(); f.checkpoint != want {
					t.Errorf("got checkpoint %+v after the repair, want %+v", f.checkpoint, want)
				}
			})
		})
	}
}

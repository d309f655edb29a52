package badgerfile

import (
	"errors"
	"fmt"
	"reflect"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
	"unsafe"

	"github.com/dgraph-io/badger/v4"
	"github.com/dgraph-io/badger/v4/options"
	"github.com/dgraph-io/ristretto/v2/z"
)

//go:linkname runCompactor github.com/dgraph-io/badger/v4.(*levelsController).runCompactor
func runCompactor(levelsController unsafe.Pointer, id int, closer *z.Closer)

// stallingLogger holds up the first compaction before it writes a table, as a slow disk would.
type stallingLogger struct {
	badger.Logger
	hasStalled atomic.Bool
	resume     chan struct{}
}

func (l *stallingLogger) Debugf(format string, _ ...any) {
	if strings.Contains(format, "LOG Compact. Added") && !l.hasStalled.Swap(true) {
		<-l.resume
	}
}

// While compactor 1 moves the oldest tables out of level 0, compactor 0 merges the newer ones within
// level 0. The first has a key's value, and the second its tombstone.
func TestKeyStaysDeletedIfLevelZeroIsMergedDuringFirstCompaction(t *testing.T) {
	requirePatch(t)
	synctest.Test(t, func(t *testing.T) {
		// Only old tables are merged, and a table's age comes from its file's real time.
		time.Sleep(200 * 365 * 24 * time.Hour)

		opts := badger.DefaultOptions(t.TempDir()).WithLoggingLevel(badger.ERROR).WithNumCompactors(0).
			WithMemTableSize(1 << 20).WithValueThreshold(64 << 10).WithValueLogFileSize(1 << 20).
			WithCompression(options.None).WithBlockCacheSize(0)
		log := &stallingLogger{Logger: opts.Logger, resume: make(chan struct{})}
		db, err := badger.Open(opts.WithLogger(log))
		must(t, err)
		defer db.Close()

		compactors := z.NewCloser(0)
		defer compactors.SignalAndWait()
		startCompactor := func(id int) {
			compactors.AddRunning(1)
			go runCompactor(reflect.ValueOf(db).Elem().FieldByName("lc").UnsafePointer(), id, compactors)
			time.Sleep(2 * time.Second)
		}
		// Like the embedded store, every commit rewrites a checkpoint, so that all tables overlap.
		commitCount := 0
		fillTables := func(tableCount int) {
			for len(db.Tables()) < tableCount {
				commitCount++
				must(t, db.Update(func(txn *badger.Txn) error {
					return errors.Join(txn.Set([]byte("checkpoint"), nil),
						txn.Set(fmt.Append(nil, "message", commitCount), make([]byte, 50<<10)))
				}))
				synctest.Wait()
			}
		}

		key := []byte("deleted")
		must(t, db.Update(func(txn *badger.Txn) error { return txn.Set(key, []byte("value")) }))
		fillTables(opts.NumLevelZeroTables)
		startCompactor(1)

		must(t, db.Update(func(txn *badger.Txn) error { return txn.Delete(key) }))
		fillTables(opts.NumLevelZeroTables + 4)
		startCompactor(0)
		if got, want := len(db.Tables()), opts.NumLevelZeroTables+1; got != want {
			t.Errorf("got %d tables, want %d: those of the stalled compaction and a merged one", got, want)
		}

		close(log.resume)
		time.Sleep(time.Second)
		err = db.View(func(txn *badger.Txn) error { _, err := txn.Get(key); return err })
		if !errors.Is(err, badger.ErrKeyNotFound) {
			t.Errorf("reading the deleted key: got the error %v, want ErrKeyNotFound", err)
		}
	})
}

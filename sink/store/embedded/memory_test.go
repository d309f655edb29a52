package embedded

import (
	"context"
	"reflect"
	"runtime"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/heaptest"
	"forebay/sink"
	"forebay/sink/store/sinktest"
	"forebay/wal/message"
)

// TestBuildingBadgerTableUsesBoundedMemory checks that building a Badger table allocates only a
// small multiple of the table's size. This must hold even for messages larger than Badger's default
// block size. Badger builds several tables concurrently and keeps their buffers, and all that
// memory counts toward the setting memory.limit.
func TestBuildingBadgerTableUsesBoundedMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const messages, size = 480, 16 << 10 // the messages add up to slightly less than one memtable
		s, err := Open(Config{Dir: t.TempDir(), MemTableSize: 8 << 20})
		if err != nil {
			t.Fatal(err)
		}
		for _, batch := range makeBatches(messages/40, 40, size) {
			if _, err := s.Insert(t.Context(), batch); err != nil {
				t.Fatal(err)
			}
		}
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		if err := s.Close(); err != nil { // Close flushes all messages into one Badger table.
			t.Fatal(err)
		}
		runtime.ReadMemStats(&after)
		allocatedBytes := after.TotalAlloc - before.TotalAlloc
		t.Logf("%d MiB for a table of %d MiB", allocatedBytes>>20, messages*size>>20)
		if allocatedBytes > 5*messages*size {
			t.Errorf("allocated %d MiB for a table of %d MiB, want at most five times the table size",
				allocatedBytes>>20, messages*size>>20)
		}
	})
}

func TestReadsHoldBoundedMemory(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	t.Parallel()
	heaptest.Run(t, func(t *testing.T, meter heaptest.Meter) {
		synctest.Test(t, func(t *testing.T) {
			open := func(hooks sink.StoreHooks) (sinktest.QueueStore, []sinktest.StoreOperation) {
				s, err := Open(Config{Dir: t.TempDir(), Hooks: hooks,
					Format: sinktest.NewestFormat()})
				if err != nil {
					t.Fatal(err)
				}
				return s, append(exportOperations(t, s), maintenanceOperations(s)...)
			}
			sinktest.RunMemorySuite(t, meter, open)
		})
	})
}

// maintenanceOperations read all messages, but delete none, because all are pending.
func maintenanceOperations(s *Store) []sinktest.StoreOperation {
	return []sinktest.StoreOperation{
		{Method: "deleteExpiredMessages", Run: func(ctx context.Context) error {
			defer s.applySettings(s.Settings())
			s.applySettings(sink.Settings{Retention: time.Second})
			return s.deleteExpiredMessages(ctx)
		}},
		{Method: "rebuildIndexes", Run: func(ctx context.Context) error {
			return s.update(ctx, "salvage", func(w *writer) error { return rebuildIndexes(ctx, w) })
		}},
	}
}

// exportOperations runs the methods that an Export adds to those of a Store.
func exportOperations(t *testing.T, s *Store) []sinktest.StoreOperation {
	e := &Export{database: s.database, replayFrom: time.Now().Add(-time.Hour),
		lastInterruption: &interruption{}}
	var ids []message.ID
	readAll := func(read func(context.Context, []byte) (sink.ImportBatch,
		error)) func(context.Context) error {
		return func(ctx context.Context) (err error) {
			for b := (sink.ImportBatch{Next: []byte{}}); b.Next != nil && err == nil; {
				b, err = read(ctx, b.Next)
				for _, m := range b.Messages {
					ids = append(ids, m.ID)
				}
			}
			return err
		}
	}
	operations := []sinktest.StoreOperation{
		{Method: "ReadHistory", Run: readAll(e.ReadHistory)},
		{Method: "ReadMessages", Run: func(ctx context.Context) (err error) {
			for rest := ids; len(rest) > 0 && err == nil; {
				_, rest, err = e.ReadMessages(ctx, rest)
			}
			return err
		}},
		{Method: "ReadLiveData", Run: readAll(e.ReadLiveData)},
	}
	for method := range reflect.TypeFor[sink.ImportSource]().Methods() {
		_, isInStore := reflect.TypeFor[sink.Store]().MethodByName(method.Name)
		readsNothing := slices.Contains([]string{"Summary", "Open", "Remove"}, method.Name)
		isMeasured := slices.ContainsFunc(operations,
			func(op sinktest.StoreOperation) bool { return op.Method == method.Name })
		if !isInStore && !readsNothing && !isMeasured {
			t.Errorf("add %s to exportOperations", method.Name)
		}
	}
	return operations
}

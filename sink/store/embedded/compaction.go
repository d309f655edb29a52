package embedded

import (
	"cmp"
	"context"
	"encoding/binary"
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/sink/retry"
	"forebay/wal/badgerfile"
)

// Badger frees the space of a deleted value only when a compaction merges the value's tombstone
// into the level that holds the value, and it compacts only the levels that have grown too large.
// Tombstones are tiny, so a store that receives few new messages would keep the space forever. This
// file forces the compaction.

// maxTableToDeletedSizeRatio determines when a compaction is worthwhile: when the deleted data is
// at least a quarter of Badger's tables. A compaction may rewrite all tables, so this ratio also
// limits how many bytes are written for each byte that is freed.
const maxTableToDeletedSizeRatio = 4

// reclaimDiskSpace compacts all of Badger's tables if enough of their data has been deleted. Reads
// and writes proceed during the compaction.
//
// The compaction stops early if ctx is done, if Badger has failed, or if the store is busy. A later
// call then continues the work. The store is busy if other operations have raised committedBytes
// more than one memtable above baselineBytes.
func (s *Store) reclaimDiskSpace(ctx context.Context, baselineBytes int64) error {
	db, err := s.acquireDB(ctx)
	if err != nil {
		return err
	}
	defer db.Release()

	memTableSize := db.Opts().MemTableSize
	shouldStop := func() bool {
		isBusy := s.committedBytes.Load()-baselineBytes > memTableSize
		return isBusy || ctx.Err() != nil || s.fatalErrorCtx.Err() != nil
	}

	var deletedBytes, tableBytes int64
	err = s.update(ctx, "reclaim_space", func(w *writer) error {
		deletedBytes = w.store.checkpoint.DeletedBytes
		return nil
	})
	for _, level := range db.Levels() {
		tableBytes += level.Size
	}
	if err != nil || deletedBytes < max(memTableSize, tableBytes/maxTableToDeletedSizeRatio) {
		return err
	}

	// If all tables are in level 0, Badger compacts them only once there are five. In a store that
	// small, the loop therefore repeats until the flushes have added enough tables.
	for isCompacted := false; !isCompacted; isCompacted = db.Levels()[0].NumTables == 0 {
		if shouldStop() {
			return nil
		}
		paddingBytes, err := s.flushMemTable(ctx, db)
		baselineBytes += paddingBytes
		if err != nil {
			return err
		}
		if finished, err := db.FlattenUntil(shouldStop); !finished {
			return err
		}
	}

	return s.update(ctx, "reclaim_space", func(w *writer) error {
		w.store.checkpoint.DeletedBytes -= deletedBytes
		w.setKey(checkpointKey, w.store.checkpoint.encode())
		return nil
	})
}

// flushMemTable moves the latest tombstones into a table, because a compaction sees only tables. It
// fills the memtable with padding, because Badger's own flush function makes concurrent writes
// fail. The padding has already expired, so the next compaction drops it. paddingBytes is how much
// the padding has added to committedBytes.
func (s *Store) flushMemTable(
	ctx context.Context, db *badgerfile.DB,
) (paddingBytes int64, err error) {
	memTableSize := db.Opts().MemTableSize
	padding := make([]byte, min(256<<10, badgerfile.MaxTransactionSize(memTableSize)/2))
	var firstVersion uint64 // the version of the first padding, which follows every tombstone

	// Badger replaces a full memtable at the start of the next write, hence the extra iterations.
	for i := range uint32(memTableSize/int64(len(padding)) + 2) {
		err := s.update(ctx, "reclaim_space", func(w *writer) error {
			firstVersion = cmp.Or(firstVersion, w.txn.ReadTs()+1)
			key := binary.BigEndian.AppendUint32([]byte{keyPrefixPadding}, i)
			w.countEntrySize(len(key) + len(padding))
			paddingBytes += int64(w.byteCount)
			entry := &badger.Entry{Key: key, Value: addChecksum(key, padding), ExpiresAt: 1}
			return w.txn.SetEntry(entry)
		})
		if err != nil {
			return paddingBytes, err
		}
	}

	for !hasFlushedVersion(db, firstVersion) {
		if s.fatalErrorCtx.Err() != nil {
			return paddingBytes, s.unavailableError()
		}
		if err := retry.Sleep(ctx, 50*time.Millisecond); err != nil {
			return paddingBytes, err
		}
	}
	return paddingBytes, nil
}

// hasFlushedVersion reports whether the commit with the given version has left the memtables. A
// compaction cannot hide that commit, because every commit rewrites the checkpoint.
func hasFlushedVersion(db *badgerfile.DB, version uint64) bool {
	for _, table := range db.Tables() {
		if table.MaxVersion >= version {
			return true
		}
	}
	return false
}

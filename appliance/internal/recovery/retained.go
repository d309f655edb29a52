package recovery

import (
	"context"
	"time"

	"forebay/wal"
	"forebay/wal/message"
)

// walBlockRetention is how long the WAL keeps messages that are already in PostgreSQL. If a
// database failover loses the most recent messages, the node can insert them again from the WAL.
const walBlockRetention = time.Minute

// retainedBlockCleaner deletes old WAL blocks (batches of messages). After all messages of a block
// have reached the store, the WAL retains the block for a while, in case a database failover loses
// those messages.
type retainedBlockCleaner struct {
	wal            *wal.Log
	blocksToDelete []message.ID // the blocks to delete next
	blocksListedAt time.Time    // when blocksToDelete was collected
}

// deleteRetainedBlocksIfDue deletes the WAL blocks in b.blocksToDelete, and then refills that list
// with the next blocks to delete. It acts only in these two cases:
//
//   - Disk space is low.
//   - databaseUnchanged is true, and the list was filled more than walBlockRetention ago.
//
// databaseUnchanged means that all of the following are true:
//
//   - A verification found no message that had to be recovered from the WAL.
//   - The database has not failed over since that verification.
//   - The database is up.
func (b *retainedBlockCleaner) deleteRetainedBlocksIfDue(ctx context.Context, databaseUnchanged bool) {
	stats := b.wal.Stats()
	lowOnDisk := stats.DiskFull || stats.CountedBytes > int64(b.wal.Limits().MaxDiskBytes)/2
	if (lowOnDisk || (databaseUnchanged && time.Since(b.blocksListedAt) > walBlockRetention)) &&
		b.wal.DeleteBlocks(ctx, b.blocksToDelete) == nil {
		b.blocksToDelete, b.blocksListedAt = b.wal.TakeCompletedBlockIDs(), time.Now()
	}
}

package recovery

import (
	"context"
	"time"

	"forebay/wal"
	"forebay/wal/message"
)

// blockRetention is how long the WAL keeps messages that are already in PostgreSQL. If a database
// failover loses the most recent messages, they can then be stored again from the WAL.
const blockRetention = time.Minute

// retainedBlocks deletes old WAL blocks (batches of messages). The WAL keeps a block for a while
// after all its messages are stored, in case a database failover loses them.
type retainedBlocks struct {
	wal        *wal.Log
	candidates []message.ID // the blocks to delete next
	listedAt   time.Time    // when candidates was collected
}

// deleteIfSafeOrLowOnDisk deletes the blocks in b.candidates if that is safe or necessary, and then collects the
// next candidates. It is safe once blockRetention has passed and sameDatabase is true, which means
// that the database is up and has not failed over since a verification found nothing to recover
// from the WAL. It is necessary if disk space is low.
func (b *retainedBlocks) deleteIfSafeOrLowOnDisk(ctx context.Context, sameDatabase bool) {
	stats := b.wal.Stats()
	lowOnDisk := stats.Full || stats.DiskBytes > int64(b.wal.Limits().MaxDiskBytes)/2
	if (lowOnDisk || sameDatabase && time.Since(b.listedAt) > blockRetention) && b.wal.DeleteBlocks(ctx, b.candidates) == nil {
		b.candidates, b.listedAt = b.wal.TakeCompletedBlocks(), time.Now()
	}
}

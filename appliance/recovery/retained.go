package recovery

import (
	"context"
	"time"

	"forebay/wal"
	"forebay/wal/message"
)

// blockRetention is how long the WAL retains messages that are already in PostgreSQL. After a
// failover, the promoted standby may lack the most recent messages.
const blockRetention = time.Minute

// retainedBlocks deletes the WAL blocks that were retained after all their messages were stored.
type retainedBlocks struct {
	wal        *wal.Log
	candidates []message.ID // the blocks to delete next
	listedAt   time.Time    // when candidates was collected
}

// release deletes the candidates once blockRetention has passed, provided that the database server
// has not changed. If disk space is low, it deletes them immediately.
func (b *retainedBlocks) release(ctx context.Context, sameDatabase bool) {
	stats := b.wal.Stats()
	lowOnDisk := stats.Full || stats.DiskBytes > int64(b.wal.Limits().MaxDiskBytes)/2
	if (lowOnDisk || sameDatabase && time.Since(b.listedAt) > blockRetention) && b.wal.DeleteBlocks(ctx, b.candidates) == nil {
		b.candidates, b.listedAt = b.wal.TakeCompletedBlocks(), time.Now()
	}
}

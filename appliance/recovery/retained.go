package recovery

import (
	"context"
	"time"

	"forebay/wal"
	"forebay/wal/message"
)

// blockRetention is how long the log keeps messages that the database has taken: a standby that replaces
// it may lack the newest.
const blockRetention = time.Minute

// retainedBlocks frees the blocks that the log has kept although all of their messages are in the
// store.
type retainedBlocks struct {
	wal        *wal.Log
	candidates []message.ID // to be freed
	listedAt   time.Time    // when these were found
}

// release frees what was kept long enough, if the database is still the same one; or at once when
// disk space is short.
func (b *retainedBlocks) release(ctx context.Context, sameDatabase bool) {
	stats := b.wal.Stats()
	lowOnDisk := stats.Full || stats.DiskBytes > int64(b.wal.Limits().MaxDiskBytes)/2
	if (lowOnDisk || sameDatabase && time.Since(b.listedAt) > blockRetention) && b.wal.DeleteBlocks(ctx, b.candidates) == nil {
		b.candidates, b.listedAt = b.wal.TakeCompletedBlocks(), time.Now()
	}
}

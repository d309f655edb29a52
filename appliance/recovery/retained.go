package recovery

import (
	"context"
	"time"

	"forebay/wal"
	"forebay/wal/message"
)

// keepFor is how long the log keeps messages that the database has taken: a standby that replaces
// it may lack the newest.
const keepFor = time.Minute

// keptBlocks frees the blocks that the log has kept although all of their messages are in the
// store.
type keptBlocks struct {
	log   *wal.Log
	next  []message.ID // to be freed
	since time.Time    // when these were found
}

// release frees what was kept long enough, if the database is still the same one; or at once when
// disk space is short.
func (k *keptBlocks) release(ctx context.Context, sameDatabase bool) {
	log := k.log.Stats()
	short := log.Full || log.DiskBytes > int64(k.log.Limits().MaxDiskBytes)/2
	if (short || sameDatabase && time.Since(k.since) > keepFor) && k.log.Drop(ctx, k.next) == nil {
		k.next, k.since = k.log.Done(), time.Now()
	}
}

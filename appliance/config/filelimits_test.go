package config

import (
	"testing"

	"forebay/wal"
	"forebay/wal/message"
)

// TestIdempotencyKeysStayWithinOpenFileLimit checks that the keys which do not count toward
// buffer.max_disk_bytes have file descriptors of their own, unless clients need them.
func TestIdempotencyKeysStayWithinOpenFileLimit(t *testing.T) {
	for _, url := range []message.Secret{"", "postgres://localhost/forebay"} {
		for limit, wantKeyTables := range map[int]bool{20_000: false, 524_288: true} {
			c := mustLoadText(t, "memory: {limit: 8GiB}")
			c.Database.URL = url
			files, err := c.divideFileLimit(limit)
			if err != nil {
				t.Fatal(err)
			}
			tableSize := wal.TableFileSize(int64(c.MemoryBudget().MemTable))
			used := int(int64(c.Buffer.MaxDiskBytes)/tableSize) + files.KeyTables +
				min(files.ClientConnections, c.HTTP.MaxConnections) + files.DeliveryConnections +
				2*files.Downloads
			if c.UsesEmbeddedStore() {
				used += files.BadgerTables
			}
			if (files.KeyTables > 0) != wantKeyTables || files.ClientConnections < 10_000 ||
				used > limit {
				t.Errorf("database %q: got %+v, which uses %d of %d files", url, files, used, limit)
			}
		}
	}
}

package config

import (
	"testing"

	"golang.org/x/sys/unix"

	"forebay/wal"
	"forebay/wal/message"
)

// TestIdempotencyKeysStayWithinOpenFileLimit checks that the keys which do not count toward
// buffer.max_disk_bytes have file descriptors of their own.
func TestIdempotencyKeysStayWithinOpenFileLimit(t *testing.T) {
	var limit unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &limit); err != nil {
		t.Fatal(err)
	}
	for _, url := range []message.Secret{"", "postgres://localhost/forebay"} {
		c := mustLoadText(t, "")
		c.Database.URL = url
		files, err := c.FileDescriptorBudget()
		if err != nil {
			t.Fatal(err)
		}
		buffer := c.WithDerivedFields().Buffer
		tableSize := wal.TableFileSize(int64(c.MemoryBudget().MemTable))
		used := int((int64(buffer.MaxDiskBytes)+buffer.MaxExemptKeyBytes)/tableSize) +
			min(files.ClientConnections, c.HTTP.MaxConnections) + files.DeliveryConnections
		if c.UsesEmbeddedStore() {
			used += files.BadgerTables
		}
		if buffer.MaxExemptKeyBytes < tableSize || uint64(used) > limit.Max {
			t.Errorf("database %q: %d bytes of keys, %d of %d files",
				url, buffer.MaxExemptKeyBytes, used, limit.Max)
		}
	}
}

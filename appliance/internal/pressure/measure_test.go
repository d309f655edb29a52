package pressure

import (
	"strings"
	"testing"

	"forebay/wal"
)

func TestDiskSignalsNameIdempotencyKeys(t *testing.T) {
	stats := wal.Stats{DiskBytes: 900 << 20, CountedBytes: 100 << 20}
	stats.DiskUsage.IdempotencyKeyBytes = 800 << 20
	if counted, all := describeKeys(stats); counted != "" || !strings.Contains(all, "take 800MiB") {
		t.Errorf("all keys are exempt: got %q and %q", counted, all)
	}
	stats.CountedBytes += 50 << 20
	if counted, _ := describeKeys(stats); !strings.Contains(counted, "50MiB of idempotency keys") {
		t.Errorf("some keys count: got %q", counted)
	}
}

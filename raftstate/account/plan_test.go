package account

import (
	"testing"
	"time"

	"forebay/wal/message"
)

// If BytesPerDay is "auto", the daily storage quota is derived from the plan's rate limit. The
// quota is large enough for a whole day of typically sized messages at the maximum rate.
func TestDailyStorageQuota(t *testing.T) {
	for _, c := range []struct {
		plan   Plan
		window time.Duration
		want   int64
	}{
		{Plan{RequestsPerMinute: 100, BytesPerDay: message.AutoSize}, time.Minute, 100 * 60 * 24 * 16 << 10},
		{Plan{RequestsPerMinute: 100, BytesPerDay: message.AutoSize}, time.Second, 100 * 60 * 60 * 24 * 16 << 10},
		{Plan{RequestsPerMinute: 1_000_000_000, BytesPerDay: message.AutoSize}, time.Second, 16 << 40},
		{Plan{RequestsPerMinute: 100, BytesPerDay: 5 << 20}, time.Minute, 5 << 20},
		{Plan{RequestsPerMinute: 100}, time.Minute, 0},
	} {
		if got := c.plan.DailyStorageQuota(c.window); got != c.want {
			t.Errorf("%d messages per %v, BytesPerDay %v: got %d, want %d",
				c.plan.RequestsPerMinute, c.window, c.plan.BytesPerDay, got, c.want)
		}
	}
}

package wal

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"forebay/wal/message"
)

// TestPrefetchGivesBackWhatItTook: after all is complete no bytes are left of it. A
// few for each message would fill the buffer in time, and all would go by disk.
func TestPrefetchGivesBackWhatItTook(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := openTest(t, testConfig(t))
		defer closeTest(t, l)
		for i := range 100 {
			mustAppend(t, l, testMessage(i))
		}
		if err := l.Complete(t.Context(), drain(t, l)); err != nil {
			t.Fatal(err)
		}
		l.prefetch.mu.Lock()
		defer l.prefetch.mu.Unlock()
		if l.prefetch.queuedCount != 0 || l.prefetch.bytes != 0 {
			t.Errorf("%d messages and %d bytes are left in an empty buffer", l.prefetch.queuedCount, l.prefetch.bytes)
		}
	})
}

// TestFewLargeMessagesAreOneBatch: the bytes that a batch may have are for what waits, not
// for what would fit. A few large messages would else leave one by one, and keep those
// behind them waiting.
func TestFewLargeMessagesAreOneBatch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const messages, size = 10, 10 << 10
		cfg := testConfig(t)
		cfg.PrefetchBytes = batchBytesDivisor * messages * size * 2
		l := openTest(t, cfg)
		defer closeTest(t, l)
		for i := range messages {
			m := testMessage(i * message.NumPriorities) // all in one lane
			m.Body = strings.Repeat("x", size)
			mustAppend(t, l, m)
		}
		entries, err := l.NextBatch(t.Context(), 1000, time.Millisecond)
		if err != nil || len(entries) != messages {
			t.Errorf("got %d messages at once, want %d: %v", len(entries), messages, err)
		}
	})
}

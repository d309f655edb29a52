package wal

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"forebay/wal/message"
)

// TestPrefetchCountersReturnToZero checks that the prefetch buffer's counters do not leak. If they
// leaked a few bytes per message, the buffer would eventually appear full, and every message would
// be read back from disk.
func TestPrefetchCountersReturnToZero(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := mustOpen(t, testConfig(t))
		defer mustClose(t, l)
		for i := range 100 {
			mustAppend(t, l, testMessage(i))
		}
		if err := l.Complete(t.Context(), dequeueAll(t, l)); err != nil {
			t.Fatal(err)
		}
		l.prefetch.mu.Lock()
		defer l.prefetch.mu.Unlock()
		if l.prefetch.queuedMessageCount != 0 || l.prefetch.payloadBytes != 0 {
			t.Errorf("%d messages and %d bytes are left in an empty buffer",
				l.prefetch.queuedMessageCount, l.prefetch.payloadBytes)
		}
	})
}

// TestShortQueueOfLargeMessagesDrainsInOneBatch checks that NextBatch returns a few large messages
// in one batch, even if the caller asks for far more messages than are queued. NextBatch divides a
// batch's byte limit among the priorities. That division must depend on the number of messages
// queued, not on the number requested. Otherwise large messages would be drained one at a time and
// delay the messages behind them.
func TestShortQueueOfLargeMessagesDrainsInOneBatch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const messages, size = 10, 10 << 10
		cfg := testConfig(t)
		cfg.PrefetchBytes = prefetchToBatchRatio * messages * size * 2
		l := mustOpen(t, cfg)
		defer mustClose(t, l)
		for i := range messages {
			m := testMessage(i * message.NumPriorities) // this multiplier gives every message the same priority
			m.Body = strings.Repeat("x", size)
			mustAppend(t, l, m)
		}
		entries, err := l.NextBatch(t.Context(), 1000, time.Millisecond)
		if err != nil || len(entries) != messages {
			t.Errorf("got %d messages in the batch, want %d: %v", len(entries), messages, err)
		}
	})
}

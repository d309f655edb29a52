package wal

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"forebay/wal/message"
)

// putState stores a message's state. A WAL only reads, replicates and deletes states.
func (l *Log) putState(ctx context.Context, id message.ID, state []byte) error {
	key := messageStateKey(id)
	value := encodeValue(key, state)
	return l.queue.commitOps(ctx, op{kind: opPutOrDeleteKey, badgerKey: key, payload: value})
}

func TestFullWALAllowsComplete(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		cfg.MaxDiskBytes, cfg.spaceReclaimInterval = 12<<20, time.Hour
		l := mustOpen(t, cfg)
		// Let the WAL measure its disk usage now. The next measurement happens only after virtual
		// time advances.
		synctest.Wait()
		var err error
		for i := 0; err == nil; i++ {
			_, err = l.Append(t.Context(), bigMessage(i, 20_000))
		}
		if !errors.Is(err, message.ErrWALFull) {
			t.Fatal(err)
		}
		if err := l.Complete(t.Context(), dequeueAll(t, l)); err != nil {
			t.Errorf("Complete: %v", err)
		}
		mustClose(t, l)
	})
}

// TestCompletingManyMessagesStaysWithinTransactionSizeLimit covers the worst case for the size of a
// Badger transaction. Each message is alone in its block and has a state.
// Calling Complete for the message therefore deletes two keys: the block and the state.
func TestCompletingManyMessagesStaysWithinTransactionSizeLimit(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := mustOpen(t, testConfig(t))
		for i := range int(l.writer.maxEntries) {
			r := mustAppend(t, l, testMessage(i))
			if err := l.putState(t.Context(), r.ID, []byte("state")); err != nil {
				t.Fatal(err)
			}
		}
		if err := l.Complete(t.Context(), dequeueAll(t, l)); err != nil {
			t.Errorf("Complete: %v", err)
		}
		mustClose(t, l)
	})
}

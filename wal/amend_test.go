package wal

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"forebay/wal/message"
)

// TestAFullLogIsNotAmended: what is kept free is for completions. All that waits, amended
// again and again, would use it up.
func TestAFullLogIsNotAmended(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		cfg.MaxDiskBytes, cfg.reclaimInterval = 12<<20, time.Hour
		l := openTest(t, cfg)
		synctest.Wait() // the disk is not measured again until time passes
		r := mustAppend(t, l, testMessage(0))
		var err error
		for i := 0; err == nil; i++ {
			_, err = l.Append(t.Context(), bigMessage(i, 20_000))
		}
		if !errors.Is(err, message.ErrWALFull) {
			t.Fatal(err)
		}
		if err := l.UpdateState(t.Context(), r.ID, []byte("state")); !errors.Is(err, message.ErrWALFull) {
			t.Errorf("amend a message in a full log: %v, want ErrFull", err)
		}
		if err := l.Complete(t.Context(), drain(t, l)); err != nil {
			t.Errorf("complete what waits: %v", err)
		}
		closeTest(t, l)
	})
}

// TestAmendedMessagesAreCompletedTogether: each alone in its block, and with a state beside it,
// they are two keys each, and still fit into the transactions that complete them.
func TestAmendedMessagesAreCompletedTogether(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := openTest(t, testConfig(t))
		for i := range int(l.writer.maxEntries) {
			r := mustAppend(t, l, testMessage(i))
			if err := l.UpdateState(t.Context(), r.ID, []byte("state")); err != nil {
				t.Fatal(err)
			}
		}
		if err := l.Complete(t.Context(), drain(t, l)); err != nil {
			t.Errorf("complete what waits: %v", err)
		}
		closeTest(t, l)
	})
}

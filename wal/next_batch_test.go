package wal

import (
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/wal/message"
)

// TestProperty07_BatchesAreFullOrTimedOut checks that NextBatch does one of two things under any
// load. Either it returns a full batch immediately, or it waits for the linger time and then
// returns all queued messages. The tests in sink/drain cover how the linger time is derived from
// the store's speed.
func TestProperty07_BatchesAreFullOrTimedOut(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := mustOpen(t, testConfig(t))
		generatedCount := 0
		testenv.CheckProperty(sim.TB(t), func(rt *rapid.T) {
			size, linger := rapid.IntRange(1, 200).Draw(rt, "size"),
				time.Duration(rapid.IntRange(1, 30).Draw(rt, "linger"))*time.Millisecond
			waitingCount := rapid.IntRange(1, 500).Draw(rt, "waiting")
			msgs := make([]*message.Message, waitingCount)
			for i := range msgs {
				generatedCount++
				msgs[i] = testMessage(generatedCount)
			}
			if err := l.AppendBatch(backgroundCtx(), msgs, make([]message.Receipt, waitingCount)); err != nil {
				rt.Fatal(err)
			}
			for waitingCount > 0 {
				start := time.Now()
				batch, err := l.NextBatch(backgroundCtx(), size, linger)
				if err != nil {
					rt.Fatal(err)
				}
				var wait time.Duration
				if waitingCount < size {
					wait = linger
				}
				if elapsed := time.Since(start); len(batch) != min(size, waitingCount) || elapsed != wait {
					rt.Fatalf("got a batch of %d after %v with %d queued; requested %d with linger %v",
						len(batch), elapsed, waitingCount, size, linger)
				}
				waitingCount -= len(batch)
				if err := l.Complete(backgroundCtx(), batch); err != nil {
					rt.Fatal(err)
				}
			}
		})
	})
}

func TestNextExpressBatchLeavesStarvedMessages(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := mustOpen(t, testConfig(t))
		mustAppend(t, l, testMessage(int(message.High)))
		time.Sleep(2 * starvationThreshold)
		code := mustAppend(t, l, testMessage(int(message.Critical)))
		if got, err := l.NextExpressBatch(t.Context(), 10, true); err != nil || len(got) != 1 || got[0].ID != code.ID {
			t.Errorf("got %v, %v, want the critical message", got, err)
		}
		if got, err := l.NextExpressBatch(t.Context(), 10, true); err != nil || len(got) != 0 {
			t.Errorf("got %v, %v, want nothing", got, err)
		}
	})
}

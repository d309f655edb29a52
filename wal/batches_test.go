package wal

import (
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"forebay/appliance/testenv/sim"
	"forebay/wal/message"
)

// TestProperty07_BatchesAreFullOrTimedOut: under any load, what the drain gets is as much as it
// asked for, or all there was when its time was up. How much time it gives a batch depends on the
// store: see TestBatchesFollowTheLoad in sink/drain.
func TestProperty07_BatchesAreFullOrTimedOut(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := openTest(t, testConfig(t))
		made := 0
		rapid.Check(sim.TB(t), func(rt *rapid.T) {
			size, linger := rapid.IntRange(1, 200).Draw(rt, "size"), time.Duration(rapid.IntRange(1, 30).Draw(rt, "linger"))*time.Millisecond
			waiting := rapid.IntRange(1, 500).Draw(rt, "waiting")
			ms := make([]*message.Message, waiting)
			for i := range ms {
				made++
				ms[i] = testMessage(made)
			}
			if err := l.AppendBatch(background(), ms, make([]message.Receipt, waiting)); err != nil {
				rt.Fatal(err)
			}
			for waiting > 0 {
				began := time.Now()
				batch, err := l.NextBatch(background(), size, linger)
				if err != nil {
					rt.Fatal(err)
				}
				var wait time.Duration
				if waiting < size {
					wait = linger
				}
				if took := time.Since(began); len(batch) != min(size, waiting) || took != wait {
					rt.Fatalf("a batch of %d after %v, of %d that waited; asked for were %d within %v", len(batch), took, waiting, size, linger)
				}
				waiting -= len(batch)
				if err := l.Complete(background(), batch); err != nil {
					rt.Fatal(err)
				}
			}
		})
	})
}

package wal

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"forebay/wal/message"
)

func TestBurstHoldsBackDrainForAtMostOneSecond(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		disk := newBlockingDisk(&cfg)
		l := mustOpen(t, cfg)
		check := func(when string, after time.Duration, want bool) {
			t.Helper()
			time.Sleep(after)
			synctest.Wait()
			if got := l.IsAbsorbingBurst(); got != want {
				t.Errorf("%s: IsAbsorbingBurst is %v", when, got)
			}
		}
		startBurst := func() (release func()) {
			_, release = disk.blockCommit(t, l)
			for i := range burstThreshold {
				submitAsync(l, testMessage(i))
			}
			return release
		}

		_, release := disk.blockCommit(t, l)
		batch := slices.Repeat([]*message.Message{testMessage(1)}, 2*burstThreshold)
		go l.AppendBatch(t.Context(), batch, make([]message.Receipt, len(batch)))
		check("one large batch", 0, false)
		release()
		synctest.Wait()
		dequeueAll(t, l)

		release = startBurst()
		check("many callers", maxBurstDelay-time.Millisecond, true)
		check("lasting load", time.Millisecond, false)
		release()
		time.Sleep(burstGap)
		dequeueAll(t, l)

		startBurst()()
		check("between two commits", burstGap-time.Millisecond, true)
		check("after the burst", time.Millisecond, false)

		time.Sleep(maxBurstDelay)
		startBurst()()
		check("the previous burst is not drained yet", 0, false)
	})
}

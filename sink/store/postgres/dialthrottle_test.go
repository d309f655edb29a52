package postgres

import (
	"context"
	"sync"
	"testing"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/sink/retry"
	"forebay/sink/store/sinktest"
)

// TestDialsAreThrottledDuringOutage checks that a node dials about once a second while the database
// is down, regardless of the number of callers, and that the store recovers afterwards.
func TestDialsAreThrottledDuringOutage(t *testing.T) {
	testenv.SkipIfShort(t)
	sim.Run(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		network := &faultyNetwork{Network: fakes.Network(t)}
		f := newUnstartedFixture(t, pg, pg.URL(), func(c *Config) {
			c.MaxPoolSize, c.MinPoolSize, c.Network = 100, 10, network
		})
		sinktest.StartStore(t, f.Store)
		ctx, stop := context.WithCancel(t.Context())
		var callers sync.WaitGroup
		defer callers.Wait()
		defer stop()
		for i := range 50 {
			callers.Go(func() {
				// Start each goroutine at a different time. Their queries then rarely overlap, so
				// the pool needs only a few connections while the database is up.
				for pause := time.Duration(i) * 20_100 * time.Microsecond; retry.Sleep(ctx, pause) == nil; {
					pause = time.Second
					if _, err := f.CountInSequenceRange(ctx, 1, 1, 10); err != nil {
						pause = 10 * time.Millisecond
					}
				}
			})
		}
		for _, outage := range []struct {
			name       string
			begin, end func()
		}{
			{"connection refused", func() { pg.Stop(pgtest.StopImmediate) }, pg.Start},
			{"server hangs", func() { network.shouldHang.Store(true); pg.Stop(pgtest.StopImmediate) }, func() {
				pg.Start()
				network.shouldHang.Store(false)
			}},
		} {
			dialsAtStart := network.dialCount.Load()
			outage.begin()
			eventually(t, "the outage is detected", f.healthProbe(false))
			const seconds = 5
			time.Sleep(time.Second) // let the dials that were already in flight finish
			dialsAtDetection := network.dialCount.Load()
			time.Sleep(seconds * time.Second) // count the dials during this time
			dials := network.dialCount.Load() - dialsAtDetection
			outage.end()
			restartedAt := time.Now()
			eventually(t, "the database is up", f.healthProbe(true))
			t.Logf("%s: %d dials before the outage was detected, then %d in %d s; up after %v",
				outage.name, dialsAtDetection-dialsAtStart, dials, seconds, time.Since(restartedAt))
			if dials > 4*seconds {
				t.Errorf("%s: got %d dials in %d s, want at most 4 per second", outage.name, dials, seconds)
			}
		}
	})
}

package postgres

import (
	"context"
	"sync"
	"testing"
	"time"

	"forebay/appliance/testenv/sim"
	"forebay/sink/retry"
	"forebay/sink/sinktest"
)

// TestFewTryToConnect: while the database is down, a node tries to connect about once a second, however many calls there are.
// When it is back, they all go on.
func TestFewTryToConnect(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		pg := sinktest.StartPostgres(t)
		f := &thief{Network: sinktest.Network(t)}
		w := downWorld(t, pg, pg.URL(), func(c *Config) { c.MaxPoolSize, c.MinPoolSize, c.Network = 100, 10, f })
		sinktest.StartStore(t, w.Store)
		ctx, stop := context.WithCancel(t.Context())
		var callers sync.WaitGroup
		defer callers.Wait()
		defer stop()
		for i := range 50 {
			callers.Go(func() {
				// The callers take turns, so that they need few connections while the database is up.
				for pause := time.Duration(i) * 20_100 * time.Microsecond; retry.Wait(ctx, pause) == nil; {
					pause = time.Second
					if _, err := w.CountInRange(ctx, 1, 1, 10); err != nil {
						pause = 10 * time.Millisecond
					}
				}
			})
		}
		for _, outage := range []struct {
			name       string
			begin, end func()
		}{
			{"refuses", func() { pg.Stop(sinktest.StopImmediate) }, pg.Start},
			{"hangs", func() { f.hangs.Store(true); pg.Stop(sinktest.StopImmediate) }, func() { pg.Start(); f.hangs.Store(false) }},
		} {
			began := f.came.Load()
			outage.begin()
			eventually(t, "the outage is noticed", w.healthIs(false))
			const seconds = 5
			time.Sleep(time.Second) // whoever had begun before has tried by then
			noticed := f.came.Load()
			time.Sleep(seconds * time.Second) // what is measured
			tries := f.came.Load() - noticed
			outage.end()
			back := time.Now()
			eventually(t, "the database is up", w.healthIs(true))
			t.Logf("%s: %d tries to connect before it was noticed, then %d in %d s; up after %v", outage.name, noticed-began, tries, seconds, time.Since(back))
			if tries > 4*seconds {
				t.Errorf("%s: %d tries to connect in %d s", outage.name, tries, seconds)
			}
		}
	})
}

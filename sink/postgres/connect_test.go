package postgres

import (
	"context"
	"sync"
	"testing"
	"time"

	"forebay/sink"
	"forebay/sink/sinktest"
)

// TestFewTryToConnect: while the database is down, a node tries to connect about once a second, however many calls there are.
// When it is back, they all go on.
func TestFewTryToConnect(t *testing.T) {
	pg := sinktest.StartPostgres(t)
	url := pg.NewDatabase()
	f, through := newThief(t, pg, url)
	w := downWorld(t, pg, through, func(c *Config) { c.MaxPoolSize, c.MinPoolSize = 100, 10 })
	w.url = url
	w.watch.every = watchEvery
	sinktest.Start(t, w.Store)
	ctx, stop := context.WithCancel(t.Context())
	var callers sync.WaitGroup
	defer callers.Wait()
	defer stop()
	for range 50 {
		callers.Go(func() {
			for ctx.Err() == nil {
				if _, err := w.Count(ctx, 1, 1, 10); err != nil {
					_ = sink.Wait(ctx, 10*time.Millisecond)
				}
			}
		})
	}
	for _, outage := range []struct {
		name       string
		begin, end func()
	}{
		{"refuses", func() { pg.Stop(sinktest.Immediate) }, pg.Start},
		{"hangs", func() { f.hangs.Store(true); pg.Stop(sinktest.Immediate) }, func() { pg.Start(); f.hangs.Store(false) }},
	} {
		began := f.came.Load()
		outage.begin()
		eventually(t, "the outage is noticed", w.healthIs(false))
		const seconds = 5
		_ = sink.Wait(ctx, time.Second) // whoever had begun before has tried by then
		noticed := f.came.Load()
		_ = sink.Wait(ctx, seconds*time.Second) // what is measured
		tries := f.came.Load() - noticed
		outage.end()
		back := time.Now()
		eventually(t, "the database is up", w.healthIs(true))
		t.Logf("%s: %d tries to connect before it was noticed, then %d in %d s; up after %v", outage.name, noticed-began, tries, seconds, time.Since(back))
		if tries > 4*seconds {
			t.Errorf("%s: %d tries to connect in %d s", outage.name, tries, seconds)
		}
	}
}

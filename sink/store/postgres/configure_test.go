package postgres

import (
	"context"
	"sync"
	"testing"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
)

// TestInsertsSucceedWhileStoreIsReconfigured replaces the pool many times during concurrent
// inserts. No insert may fail, and the last settings must be in effect at the end.
func TestInsertsSucceedWhileStoreIsReconfigured(t *testing.T) {
	testenv.SkipIfShort(t)
	sim.Run(t, func(t *testing.T) {
		f := newFixture(t, nil)
		ctx, stop := context.WithCancel(t.Context())
		var wg sync.WaitGroup
		defer wg.Wait()
		defer stop()
		const writers = 8
		// The channel is unbuffered, so a writer starts its next insert only after the test has
		// received the previous result.
		results := make(chan error)
		for range writers {
			wg.Go(func() {
				for {
					_, err := f.Store.Insert(t.Context(), f.gen.records(20))
					if err != nil {
						t.Errorf("insert while the pool is replaced: %v", err)
					}
					select {
					case results <- err:
					case <-ctx.Done():
						return
					}
				}
			})
		}
		settings := f.Store.Settings()
		for round := range testenv.IterationCount(10, 100) {
			settings.MaxPoolSize, settings.MinPoolSize, settings.SlowQueryThreshold = 2+round%5, round%2,
				time.Duration(round+1)*time.Millisecond
			if err := f.Store.Configure(settings); err != nil {
				t.Fatal(err)
			}
			for range writers {
				if <-results != nil {
					return
				}
			}
		}
		stop()
		wg.Wait()
		if got := f.Store.Settings(); got != settings {
			t.Errorf("Settings() = %+v, want %+v", got, settings)
		}
		if got := f.Store.PoolStats().MaxConns; got != uint64(settings.MaxPoolSize) {
			t.Errorf("PoolStats().Max = %d, want %d", got, settings.MaxPoolSize)
		}
	})
}

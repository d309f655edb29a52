package postgres

import (
	"context"
	"sync"
	"testing"
	"time"

	"forebay/appliance/testenv"
	"forebay/appliance/testenv/sim"
)

// The pool is replaced many times under load: no call fails, and in the end
// there are no more connections than the last pool may have.
func TestConfigureUnderLoad(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		w := newWorld(t, nil)
		ctx, stop := context.WithCancel(t.Context())
		var wg sync.WaitGroup
		defer wg.Wait()
		defer stop()
		const writers = 8
		results := make(chan error) // a writer begins its next insert when its result is received
		for range writers {
			wg.Go(func() {
				for {
					_, err := w.Store.Insert(t.Context(), w.n.records(20))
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
		tuning := w.Store.Settings()
		for round := range testenv.Rounds(10, 100) {
			tuning.MaxPoolSize, tuning.MinPoolSize, tuning.SlowQuery = 2+round%5, round%2, time.Duration(round+1)*time.Millisecond
			if err := w.Store.Configure(tuning); err != nil {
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
		if got := w.Store.Settings(); got != tuning {
			t.Errorf("in force is %+v, want %+v", got, tuning)
		}
		if got := w.Store.PoolStats().Max; got != uint64(tuning.MaxPoolSize) {
			t.Errorf("the pool has room for %d, want %d", got, tuning.MaxPoolSize)
		}
	})
}

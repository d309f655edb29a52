package replication

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"forebay/wal/message"
)

// TestPauseAfterSlowScan: while the store is down, a slow scan delays the next one, but by no more
// than maxRescueInterval, and only until the store is back.
func TestPauseAfterSlowScan(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		stall, want  time.Duration
		storeReturns bool
	}{
		"fast scan":     {stall: 0, want: rescueInterval},
		"slow scan":     {stall: time.Second / 2, want: 10 * time.Second},
		"stalled scan":  {stall: 4 * time.Second, want: maxRescueInterval},
		"store returns": {stall: 4 * time.Second, want: rescueInterval, storeReturns: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := newNetwork(t)
				c := NewReplicator(1)
				c.Config = n.start(1, n.dir(), 1).copier.Config
				stall := sync.OnceFunc(func() { time.Sleep(test.stall) })
				c.IsStoreUp = func() bool { stall(); return n.store.isUp() }
				ctx, cancel := context.WithCancel(t.Context())
				var running sync.WaitGroup
				defer running.Wait()
				defer cancel()
				running.Go(func() { _ = NewFollower(c).Run(ctx) })

				// Every scan replaces the copier's list of orphans, here with an empty one.
				scansWithin := func(d time.Duration) bool {
					c.setOrphans(make([]message.ID, 1))
					time.Sleep(d)
					synctest.Wait()
					return len(c.orphans) == 0
				}
				if !scansWithin(rescueInterval + test.stall) {
					t.Fatal("the first scan has not finished")
				}
				n.store.set(test.storeReturns)
				if scansWithin(test.want - time.Nanosecond) {
					t.Errorf("the next scan came before %v", test.want)
				}
				if !scansWithin(time.Nanosecond) {
					t.Errorf("no scan after %v", test.want)
				}
			})
		})
	}
}

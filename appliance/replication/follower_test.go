package replication

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// While the store is down, a slow scan for orphaned replicas postpones the next scan. The wait is
// at most maxReplicaScanInterval. Once the store is up again, the next scan starts after the normal
// interval.
func TestSlowOrphanScanDelaysNextScan(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		scanStallDuration, want time.Duration
		storeRecovers           bool
	}{
		"fast scan":     {scanStallDuration: 0, want: orphanedReplicaScanInterval},
		"slow scan":     {scanStallDuration: time.Second / 2, want: 10 * time.Second},
		"stalled scan":  {scanStallDuration: 4 * time.Second, want: maxReplicaScanInterval},
		"store returns": {scanStallDuration: 4 * time.Second, want: orphanedReplicaScanInterval, storeRecovers: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := newTestNetwork(t)
				replicator := NewReplicator(1)
				replicator.Config = n.startNode(1, n.newWALDir(), 1).replicator.Config
				stallOnce := sync.OnceFunc(func() { time.Sleep(test.scanStallDuration) })
				replicator.Store = healthFunc(func() sink.Health { stallOnce(); return n.store.Health() })
				ctx, cancel := context.WithCancel(t.Context())
				var running sync.WaitGroup
				defer running.Wait()
				defer cancel()
				running.Go(func() { _ = NewFollower(replicator).Run(ctx) })

				// isScanRunWithin reports whether a scan finishes within d. It plants a dummy entry
				// in the list of orphans, which every scan replaces with an empty list.
				isScanRunWithin := func(d time.Duration) bool {
					replicator.setOrphanedReplicaBlocks(make([]message.ID, 1))
					time.Sleep(d)
					synctest.Wait()
					return len(replicator.orphanedReplicaBlocks) == 0
				}
				if !isScanRunWithin(orphanedReplicaScanInterval + test.scanStallDuration) {
					t.Fatal("the first scan has not finished")
				}
				n.store.setAvailable(test.storeRecovers)
				if isScanRunWithin(test.want - time.Nanosecond) {
					t.Errorf("the next scan came before %v", test.want)
				}
				if !isScanRunWithin(time.Nanosecond) {
					t.Errorf("no scan after %v", test.want)
				}
			})
		})
	}
}

type healthFunc func() sink.Health

func (f healthFunc) Health() sink.Health { return f() }

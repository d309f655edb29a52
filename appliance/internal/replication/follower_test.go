package replication

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"forebay/raftstate/failover"
	"forebay/sink"
	"forebay/wal/message"
)

// While the store is down, a slow scan for orphaned replicas postpones the next scan. The wait is
// at most maxReplicaScanInterval. Once the store is up again, the next check starts a scan.
func TestSlowOrphanScanDelaysNextScan(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		scanStallDuration, want time.Duration
		storeRecovers           bool
	}{
		"fast scan":     {scanStallDuration: 0, want: orphanedReplicaScanInterval},
		"slow scan":     {scanStallDuration: time.Second / 2, want: 10 * time.Second},
		"stalled scan":  {scanStallDuration: 4 * time.Second, want: maxReplicaScanInterval},
		"store returns": {scanStallDuration: 4 * time.Second, want: ownerCheckInterval, storeRecovers: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := newTestNetwork(t)
				replicator := NewReplicator(1)
				replicator.Config = n.startNode(1, n.newWALDir(), 1).replicator.Config
				stallOnce := sync.OnceFunc(func() { time.Sleep(test.scanStallDuration) })
				firstScanAt := time.Now().Add(orphanedReplicaScanInterval)
				replicator.Store = healthFunc(func() sink.Health {
					if !time.Now().Before(firstScanAt) {
						stallOnce()
					}
					return n.store.Health()
				})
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

// The test's nodes never drain their own WALs, so only the follower can store the messages.
func TestFollowerStoresMessagesOnlyOnceOwnerIsLost(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		fail func(owner *testNode)
		want time.Duration
	}{
		"owner is down":                 {(*testNode).shutDown, failover.ReplicaTakeover},
		"owner still responds to pings": {func(owner *testNode) { owner.cancel() }, sourceNodeSilenceTimeout},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := newTestNetwork(t)
				n.store.setAvailable(true)
				owner := n.startNode(1, n.newWALDir(), 2)
				n.startNode(2, n.newWALDir(), 2)
				n.eventually("node 2 follows node 1", func() bool { return owner.replicator.FollowerNode() == 2 })
				ids := owner.appendMessages(20)
				owner.replicator.WaitUntilReplicated(ids[len(ids)-1])
				insertedIDs := func() []message.ID {
					synctest.Wait()
					n.store.mu.Lock()
					defer n.store.mu.Unlock()
					return slices.Clone(n.store.insertedIDs)
				}
				test.fail(owner)

				time.Sleep(test.want)
				if stored := len(insertedIDs()); stored > 0 {
					t.Fatalf("%d messages were stored within %v", stored, test.want)
				}
				maxDelay := ownerCheckInterval
				if test.want == sourceNodeSilenceTimeout {
					maxDelay = orphanedReplicaScanInterval
				}
				time.Sleep(maxDelay)
				slices.SortStableFunc(ids, func(a, b message.ID) int { return cmp.Compare(a.Priority(), b.Priority()) })
				if stored := insertedIDs(); !slices.Equal(stored, ids) {
					t.Errorf("stored %v, want all messages by priority: %v", stored, ids)
				}
			})
		})
	}
}

type healthFunc func() sink.Health

func (f healthFunc) Health() sink.Health { return f() }

// batchSizeRecorder records the size of the largest batch that it is asked to store.
type batchSizeRecorder struct{ maxBytes, entryCount int }

func (r *batchSizeRecorder) StoreEntries(_ context.Context, entries []message.Entry, _ bool) error {
	size := 0
	for _, e := range entries {
		size += len(e.Payload)
	}
	r.maxBytes, r.entryCount = max(r.maxBytes, size), r.entryCount+len(entries)
	return nil
}

func TestOrphanedReplicasAreReadInBoundedBatches(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const count, size = 120, 200_000
		n := newTestNetwork(t)
		owner, holder := n.startNode(1, n.newWALDir(), 2), n.startNode(2, n.newWALDir(), 2)
		n.eventually("node 2 follows node 1", func() bool {
			return owner.replicator.FollowerNode() == 2
		})
		m := &message.Message{Account: "a", Channel: message.ChannelArchive,
			Body: strings.Repeat("a", size)}
		for range count {
			r, err := owner.log.Append(t.Context(), m)
			if err != nil || !owner.replicator.WaitUntilReplicated(r.ID) {
				t.Fatalf("append and replicate: %v", err)
			}
		}
		owner.shutDown()
		holder.cancel()
		holder.goroutines.Wait()

		var recorder batchSizeRecorder
		holder.follower.Drain = &recorder
		isLost := func(uint16) bool { return true }
		remaining, err := holder.follower.storeOrphanedReplicas(t.Context(), true, isLost)
		if err != nil || len(remaining) > 0 || recorder.entryCount != count {
			t.Errorf("stored %d messages, %d blocks remain, error %v", recorder.entryCount,
				len(remaining), err)
		}
		if recorder.maxBytes > sink.MaxBatchBytes+2*size {
			t.Errorf("a batch has %d bytes, want about %d", recorder.maxBytes, sink.MaxBatchBytes)
		}
	})
}

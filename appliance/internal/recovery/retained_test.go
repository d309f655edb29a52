package recovery

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"forebay/raftstate/fence"
	"forebay/sink"
	"forebay/wal"
	"forebay/wal/message"
)

// retainerFixture is node 1 with a Retainer. It is also the node's database and cluster. Node 1 has
// the replicas of node 2.
type retainerFixture struct {
	t           *testing.T
	dir         string
	local, peer *wal.Log
	retainer    *Retainer

	mu            sync.Mutex // guards the fields below
	health        sink.Health
	epoch         uint64
	stored        map[message.ID]bool
	isPeerDown    bool
	insertErr     error
	unsentChanges []byte
}

func newRetainerFixture(t *testing.T) *retainerFixture {
	f := &retainerFixture{
		t: t, dir: t.TempDir(), health: sink.Health{Up: true, ServerID: "a"}, stored: map[message.ID]bool{},
	}
	f.local = f.openWAL(1, nil)
	f.peer = f.openWAL(2, func(changes []byte, _ message.SeqPosition) time.Duration {
		f.update(func() { f.unsentChanges = append(f.unsentChanges, changes...) })
		return 0
	})

	f.startRetainer()
	f.pass(time.Second)
	return f
}

func (f *retainerFixture) startRetainer() {
	dataDir := &DataDir{dataDirInventory: &dataDirInventory{}, wal: f.local}
	dataDir.cfg.NodeID, dataDir.logger = 1, slog.New(slog.DiscardHandler)
	f.retainer = dataDir.NewRetainer(RetainerConfig{Database: f, Drain: f, Fencer: f, IsReachable: f.isReachable})
}

func (f *retainerFixture) restart() {
	requireNoError(f.t, f.local.Close())
	f.local = f.openWAL(1, nil)
	f.startRetainer()
}

func (f *retainerFixture) openWAL(node uint16, replicate func([]byte, message.SeqPosition) time.Duration) *wal.Log {
	cfg := testWALConfig(f.t)
	cfg.Dir = filepath.Join(f.dir, fmt.Sprint(node))
	cfg.Node, cfg.RetainCompleted, cfg.Replicate = node, true, replicate
	log, err := wal.Open(cfg)
	requireNoError(f.t, err)
	f.t.Cleanup(func() { requireNoError(f.t, log.Close()) })
	return log
}

func (f *retainerFixture) update(change func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	change()
}

func (f *retainerFixture) Health() sink.Health { return f.health }

func (f *retainerFixture) State() fence.State {
	return fence.State{Epoch: f.epoch, ConfirmedEpoch: f.epoch}
}

func (f *retainerFixture) isReachable(uint16) bool { return !f.isPeerDown }

func (f *retainerFixture) RetentionCutoff(context.Context) (time.Time, error) {
	return time.Now().Add(-time.Hour), nil
}

func (f *retainerFixture) StoredIDs(_ context.Context, ids []message.ID) ([]message.ID, error) {
	return slices.DeleteFunc(slices.Clone(ids), func(id message.ID) bool { return !f.stored[id] }), nil
}

func (f *retainerFixture) StoreEntries(_ context.Context, entries []message.Entry, reinsert bool) error {
	for _, e := range entries {
		if !reinsert || f.stored[e.ID] {
			f.t.Errorf("inserted %s with reinsert=%v, want only lost messages, as such", e.ID, reinsert)
		}
		f.stored[e.ID] = f.insertErr == nil
	}
	return f.insertErr
}

// pass lets time pass, during which the Retainer runs, and the epochs advance if the database is up.
func (f *retainerFixture) pass(d time.Duration) {
	for range d / retainerInterval {
		time.Sleep(retainerInterval)
		if f.health.Up {
			f.epoch += uint64(retainerInterval.Milliseconds())
		}
		if err := f.retainer.runOnce(f.t.Context()); err != nil && !errors.Is(err, f.insertErr) {
			f.t.Fatal(err)
		}
	}
}

// accept appends a message, which gets a block of its own, and replicates it.
func (f *retainerFixture) accept(log *wal.Log) message.ID {
	r, err := log.Append(f.t.Context(), &message.Message{Account: "a", Channel: message.ChannelArchive, Body: "b"})
	requireNoError(f.t, err)
	f.replicate()
	return r.ID
}

func (f *retainerFixture) replicate() {
	var changes []byte
	f.update(func() { changes, f.unsentChanges = f.unsentChanges, nil })
	requireNoError(f.t, f.local.ApplyReplicaChanges(f.t.Context(), 2, 0, changes))
}

// drain stores the next message of a WAL. The follower does not learn of that yet.
func (f *retainerFixture) drain(log *wal.Log) {
	entries, err := log.NextBatch(f.t.Context(), 1, 0)
	requireNoError(f.t, err)
	f.stored[entries[0].ID] = true
	requireNoError(f.t, log.Complete(f.t.Context(), entries))
}

func (f *retainerFixture) acceptAndStore(log *wal.Log) message.ID {
	id := f.accept(log)
	f.drain(log)
	f.replicate()
	return id
}

func (f *retainerFixture) failOver(lost ...message.ID) {
	f.health = sink.Health{Up: true, ServerID: f.health.ServerID + "'"}
	for _, id := range lost {
		delete(f.stored, id)
	}
}

// checkBecomesTrueAfter checks the exact time at which a condition begins to hold.
func (f *retainerFixture) checkBecomesTrueAfter(d time.Duration, what string, condition func() bool) {
	f.t.Helper()
	if f.pass(d - retainerInterval); condition() {
		f.t.Fatalf("%s before %v", what, d)
	}
	if f.pass(retainerInterval); !condition() {
		f.t.Fatalf("after %v, want that %s", d, what)
	}
}

func (f *retainerFixture) isWALEmpty() bool {
	blocks, err := f.local.ListBlockIDsByNode()
	requireNoError(f.t, err)
	return len(blocks) == 0
}

// forOwnBlockAndReplica runs a test once with each of the two kinds of retained block.
func forOwnBlockAndReplica(t *testing.T, test func(t *testing.T, f *retainerFixture, id message.ID)) {
	for _, kind := range []string{"own", "replica"} {
		t.Run(kind, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newRetainerFixture(t)
				f.isPeerDown = true
				id := f.acceptAndStore(map[string]*wal.Log{"own": f.local, "replica": f.peer}[kind])
				f.pass(retainerInterval)
				test(t, f, id)
			})
		})
	}
}

func TestBlockIsRetainedForAMinute(t *testing.T) {
	forOwnBlockAndReplica(t, func(_ *testing.T, f *retainerFixture, _ message.ID) {
		f.checkBecomesTrueAfter(walBlockRetention, "the block is deleted", f.isWALEmpty)
	})
}

// A standby that was cut off before an outage lags by only the time in which the database was used.
func TestOutageDoesNotCountTowardRetention(t *testing.T) {
	forOwnBlockAndReplica(t, func(_ *testing.T, f *retainerFixture, _ message.ID) {
		f.health.Up = false
		f.pass(10 * time.Minute)
		f.health.Up = true
		f.checkBecomesTrueAfter(walBlockRetention, "the block is deleted", f.isWALEmpty)
	})
}

func TestLostMessageIsStoredAgainAndRetainedAnew(t *testing.T) {
	forOwnBlockAndReplica(t, func(t *testing.T, f *retainerFixture, id message.ID) {
		for range 2 {
			f.pass(walBlockRetention - retainerInterval)
			f.failOver(id)
			f.checkBecomesTrueAfter(retainerInterval, "the message is stored", func() bool { return f.stored[id] })
		}
		if got := f.retainer.LostCommitsSince(); !got.Equal(id.Time()) {
			t.Errorf("got lost commits since %v, want %v", got, id.Time())
		}
		f.checkBecomesTrueAfter(walBlockRetention, "the block is deleted", f.isWALEmpty)
	})
}

func TestLostMessageStaysUntilItIsStored(t *testing.T) {
	forOwnBlockAndReplica(t, func(t *testing.T, f *retainerFixture, id message.ID) {
		f.insertErr = errors.New("rejected")
		f.failOver(id)
		f.pass(10 * time.Minute)
		f.insertErr = nil
		if f.pass(maxRetainerBackoff); !f.stored[id] {
			t.Error("the message was not stored")
		}
	})
}

func TestMessagePastDatabaseRetentionIsNoLoss(t *testing.T) {
	forOwnBlockAndReplica(t, func(t *testing.T, f *retainerFixture, id message.ID) {
		time.Sleep(2 * time.Hour)
		f.failOver(id)
		if f.pass(time.Minute); f.stored[id] || !f.retainer.LostCommitsSince().IsZero() {
			t.Error("the message was taken for a lost one")
		}
	})
}

func TestLowDiskEndsRetentionExceptDuringOutage(t *testing.T) {
	forOwnBlockAndReplica(t, func(t *testing.T, f *retainerFixture, id message.ID) {
		f.health.Up = false
		f.restart()
		f.local.Configure(wal.Limits{MinFreeDiskBytes: 1 << 60})
		f.pass(time.Minute)
		if !f.local.IsFull() {
			t.Fatal("the WAL is not full")
		}

		f.failOver(id)
		f.checkBecomesTrueAfter(retainerInterval, "the block is deleted", f.isWALEmpty)
		if !f.stored[id] {
			t.Error("the message was not stored again first")
		}
	})
}

func TestFollowerWaitsWhileOwnerStoresItsLostMessages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newRetainerFixture(t)
		first, second := f.acceptAndStore(f.peer), f.acceptAndStore(f.peer)
		f.failOver(first, second)
		f.pass(ownerRepairTimeout - retainerInterval)
		if f.stored[first] || f.stored[second] {
			t.Fatal("the follower did not wait for the owner")
		}

		f.stored[first] = true
		f.checkBecomesTrueAfter(retainerInterval+ownerRepairTimeout, "the follower stores the rest",
			func() bool { return f.stored[second] })
	})
}

func TestReplicaIsCheckedIfNewsOfItsInsertFollowsTheFailover(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newRetainerFixture(t)
		id := f.accept(f.peer)
		f.drain(f.peer)
		f.failOver(id)
		f.pass(5 * time.Minute)

		f.replicate()
		f.isPeerDown = true
		f.checkBecomesTrueAfter(retainerInterval, "the message is stored", func() bool { return f.stored[id] })
	})
}

// A message that the store rejects keeps its block from being retained.
func TestLostMessageOfPartlyDrainedBlockIsStoredAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newRetainerFixture(t)
		m := message.Message{Account: "a", Channel: message.ChannelArchive, Body: "b"}
		receipts := make([]message.Receipt, 2)
		requireNoError(t, f.local.AppendBatch(t.Context(), []*message.Message{new(m), new(m)}, receipts))
		drained, rejected := receipts[0].ID, receipts[1].ID
		f.drain(f.local)
		f.failOver(drained)

		f.retainer.checkAgain() // as the verification does that follows a failover
		f.pass(10 * time.Minute)
		if !f.stored[drained] || f.stored[rejected] {
			t.Errorf("the store has %v, want only %s", f.stored, drained)
		}
		if _, err := f.local.LookupMessage(rejected); err != nil {
			t.Errorf("look up the rejected message: %v", err)
		}
	})
}

// awaitRepair calls AwaitRepair while the Retainer runs, and reports whether the database had a
// message when it returned.
func (f *retainerFixture) awaitRepair(id message.ID) (wasStored bool, _ error) {
	result := make(chan error, 1)
	go func() { result <- f.retainer.AwaitRepair(f.t.Context()) }()
	for synctest.Wait(); len(result) == 0; synctest.Wait() {
		time.Sleep(retainerInterval)
		synctest.Wait()
		if len(result) == 0 {
			_ = f.retainer.runOnce(f.t.Context()) // a failure shows in the result
		}
	}
	return f.stored[id], <-result
}

func TestAwaitRepairReturnsOnceLostMessageIsStoredAgain(t *testing.T) {
	forOwnBlockAndReplica(t, func(t *testing.T, f *retainerFixture, id message.ID) {
		start := time.Now()
		if _, err := f.awaitRepair(id); err != nil || time.Since(start) > 0 {
			t.Errorf("without a failover: got %v after %v, want nil at once", err, time.Since(start))
		}

		f.failOver(id)
		if wasStored, err := f.awaitRepair(id); err != nil || !wasStored {
			t.Errorf("got %v with stored=%v, want nil with the message stored", err, wasStored)
		}
	})
}

func TestAwaitRepairCoversPartlyDrainedBlock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newRetainerFixture(t)
		m := message.Message{Account: "a", Channel: message.ChannelArchive, Body: "b"}
		receipts := make([]message.Receipt, 2)
		requireNoError(t, f.local.AppendBatch(t.Context(), []*message.Message{new(m), new(m)}, receipts))
		f.drain(f.local)
		f.failOver(receipts[0].ID)

		if wasStored, err := f.awaitRepair(receipts[0].ID); err != nil || !wasStored {
			t.Errorf("got %v with stored=%v, want nil with the message stored", err, wasStored)
		}
	})
}

func TestAwaitRepairFailsIfLostMessageCannotBeStored(t *testing.T) {
	forOwnBlockAndReplica(t, func(t *testing.T, f *retainerFixture, id message.ID) {
		f.insertErr = errors.New("disk full")
		f.failOver(id)

		start := time.Now()
		_, err := f.awaitRepair(id)
		if !errors.Is(err, message.ErrUnavailable) || time.Since(start) != awaitRepairTimeout {
			t.Errorf("got %v after %v, want ErrUnavailable after %v", err, time.Since(start), awaitRepairTimeout)
		}
	})
}

package wal

import (
	"errors"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/wal/message"
)

// followerClockOffset is how far the WAL follower's monotonic clock is ahead of the owner's clock.
// The owner is the WAL that accepted the messages.
const followerClockOffset = 4 * 24 * time.Hour

// replicatedWALPair is two WALs: owner accepts messages, and follower holds their replicas.
type replicatedWALPair struct {
	t                  testing.TB
	owner, follower    *Log
	mu                 sync.Mutex
	pendingChangeBytes []byte
}

func newReplicatedPair(t testing.TB, retainCompleted bool) *replicatedWALPair {
	c := &replicatedWALPair{t: t}
	cfg := testConfig(t)
	cfg.RetainCompleted = retainCompleted
	cfg.Replicate = func(changes []byte, _ message.SeqPosition) (pause time.Duration) {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.pendingChangeBytes = append(c.pendingChangeBytes, changes...)
		return 0
	}
	c.owner = mustOpen(t, cfg)
	cfg = testConfig(t)
	cfg.Node, cfg.RetainCompleted = 8, retainCompleted
	c.follower = mustOpen(t, cfg)
	return c
}

// replicate applies the changes collected from c.owner since the last call to c.follower.
func (c *replicatedWALPair) replicate() {
	c.t.Helper()
	c.mu.Lock()
	changes := c.pendingChangeBytes
	c.pendingChangeBytes = nil
	c.mu.Unlock()
	if err := c.follower.ApplyReplicaChanges(c.t.Context(), 7, followerClockOffset, changes); err != nil {
		c.t.Fatal(err)
	}
}

// replicas returns the messages that c.follower holds as replicas of c.owner's messages.
func (c *replicatedWALPair) replicas() (all []message.Entry) {
	c.t.Helper()
	blockIDs, err := c.follower.ListBlockIDsByNode()
	if err != nil {
		c.t.Fatal(err)
	}
	for _, blockID := range blockIDs[7] {
		entries, _, err := c.follower.ReadBlock(blockID)
		if err != nil {
			c.t.Fatal(err)
		}
		all = append(all, entries...)
	}
	return all
}

// TestFollowerStoresAndDeletesReplicas checks that one WAL, the follower, stores replicas of
// another WAL's messages and of their delivery states. The follower's NextBatch must never return
// the replicas. The replicas must survive Salvage and a restart. They must be deleted once the
// other WAL marks the messages as written to the store.
func TestFollowerStoresAndDeletesReplicas(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newReplicatedPair(t, false)
		for i := range 40 {
			mustAppend(t, c.owner, testMessage(i))
		}
		ownReceipt := mustAppend(t, c.follower, testMessage(0))
		ownerEntries := dequeueAll(t, c.owner)
		canceledID := ownerEntries[3].ID
		c.replicate()
		key := messageStateKey(canceledID)
		change := appendReplicatedWrite(nil, key, encodeValue(key, []byte("canceled")))
		err := c.follower.ApplyReplicaChanges(t.Context(), canceledID.Node(), 0, change)
		if err != nil {
			t.Fatal(err)
		}
		checkReplicaCount := func(want int) {
			t.Helper()
			replicas := c.replicas()
			if len(replicas) != want || !slices.ContainsFunc(replicas, func(e message.Entry) bool {
				return e.ID == canceledID && string(e.EncodedState) == "canceled"
			}) {
				t.Fatalf("the follower has %d replicas, want %d including one with a state", len(replicas), want)
			}
			if e, err := c.follower.LookupMessage(canceledID); err != nil || string(e.EncodedState) != "canceled" {
				t.Fatalf("look up a replica: %+v %v", e, err)
			}
			if replicas[0].AcceptedAt.Node != ownerEntries[0].AcceptedAt.Node.Add(followerClockOffset) {
				t.Fatalf("accepted at %v, want %v later than %v",
					replicas[0].AcceptedAt, followerClockOffset, ownerEntries[0].AcceptedAt)
			}
		}
		checkReplicaCount(40)
		mustClose(t, c.follower)
		removeAll(t, c.follower.cfg.Dir, highWaterMarkFileName)
		if _, err := Salvage(c.follower.cfg.Dir); err != nil {
			t.Fatal(err)
		}
		c.follower = mustOpen(t, c.follower.cfg)
		checkReplicaCount(40)
		checkDiskUsage(t, c.follower, "waiting replicas")
		if got := dequeueAll(t, c.follower); len(got) != 1 || got[0].ID != ownReceipt.ID {
			t.Errorf("the follower dequeued %d messages, want only its own message", len(got))
		}
		if err := c.owner.Complete(t.Context(), ownerEntries); err != nil {
			t.Fatal(err)
		}
		c.replicate()
		if remainingReplicas := c.replicas(); len(remainingReplicas) > 0 ||
			c.follower.contentSummary.writtenMessageStateCount.Load() > 0 {
			t.Errorf("%d replicas and %d states remain after completion",
				len(remainingReplicas), c.follower.contentSummary.writtenMessageStateCount.Load())
		}
		checkDiskUsage(t, c.follower, "waiting")
	})
}

// A follower retains a replica once the owner or the follower itself has stored it. Such a replica
// is invisible to lookups, and stays retained across a restart.
func TestStoredReplicasAreRetainedUntilDeleted(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newReplicatedPair(t, true)
		var ids []message.ID // each message has a block of its own
		for range 3 {
			ids = append(ids, mustAppend(t, c.owner, testMessage(0)).ID)
		}
		err := c.owner.Complete(t.Context(), dequeueAll(t, c.owner)[:1])
		c.replicate()
		if err := errors.Join(err, c.follower.CompleteReplicas(t.Context(), ids[1:2])); err != nil {
			t.Fatal(err)
		}

		checkRetained := func(want []message.ID, wantUsage string) {
			t.Helper()
			if got := c.follower.TakeCompletedBlockIDs(); !slices.Equal(got, want) {
				t.Errorf("got the retained blocks %v, want %v", got, want)
			}
			found, err := c.follower.FindReplicasByPayload(t.Context(), func([]byte) bool { return true })
			if err != nil || !slices.Equal(found, ids[2:]) {
				t.Errorf("found the replicas %v (%v), want only %v", found, err, ids[2:])
			}
			if _, err := c.follower.LookupMessage(ids[0]); !errors.Is(err, message.ErrNotFound) {
				t.Errorf("look up a stored replica: got %v, want ErrNotFound", err)
			}
			if got := len(c.replicas()); got != len(want)+1 {
				t.Errorf("got %d replicas on disk, want %d", got, len(want)+1)
			}
			checkDiskUsage(t, c.follower, wantUsage)
		}
		restart := func() {
			mustClose(t, c.follower)
			c.follower = mustOpen(t, c.follower.cfg)
		}
		checkRetained(ids[:2], "retained replicas")
		restart()
		checkRetained(ids[:2], "retained replicas")

		// One is deleted by the follower, and one by its owner. A later retention changes nothing.
		c.pendingChangeBytes = AppendBlockRetention(AppendBlockDeletion(nil, ids[1]), ids[1])
		c.replicate()
		if err := c.follower.DeleteBlocks(t.Context(), ids[:1]); err != nil {
			t.Fatal(err)
		}
		checkRetained(nil, "replicas")
		restart()
		checkRetained(nil, "replicas")
	})
}

// checkDiskUsage checks which fields of the WAL's DiskUsage are nonzero, ignoring ReclaimableBytes.
// want lists the JSON names of the expected nonzero fields, separated by spaces. The fields must
// add up to the total size of the WAL's blocks.
func checkDiskUsage(t *testing.T, l *Log, want string) {
	t.Helper()
	totalBlockBytes := l.contentSummary.totalBlockBytes()
	u := l.Stats().DiskUsage
	var got []string
	for _, use := range []struct {
		name      string
		byteCount int64
	}{{"waiting", u.PendingBytes}, {"retained", u.RetainedBytes}, {"replicas", u.ReplicaBytes}} {
		if use.byteCount > 0 {
			got = append(got, use.name)
		}
	}
	if text := strings.Join(got, " "); text != want ||
		u.PendingBytes+u.RetainedBytes+u.ReplicaBytes != totalBlockBytes {
		t.Errorf("got disk usage %+v for %d block bytes, want kinds %q", u, totalBlockBytes, want)
	}
}

// TestRetainedBlocksStayUntilDeleted checks Config.RetainCompleted: a block whose messages have all
// been drained stays on disk, even across a restart, until DeleteBlocks is called. NextBatch must
// not return the messages of such a block.
func TestRetainedBlocksStayUntilDeleted(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		cfg.RetainCompleted = true
		l := mustOpen(t, cfg)
		for i := range 40 {
			mustAppend(t, l, testMessage(i))
		}
		dequeuedEntries := dequeueAll(t, l)
		lastEntry := dequeuedEntries[39]
		if err := l.Complete(t.Context(), dequeuedEntries[:39]); err != nil {
			t.Fatal(err)
		}
		mustClose(t, l)
		l = mustOpen(t, cfg)
		count := func() int {
			blocks, err := l.ListBlockIDsByNode()
			if err != nil {
				t.Fatal(err)
			}
			return len(blocks[7])
		}
		if got := dequeueAll(t, l); len(got) != 1 || got[0].ID != lastEntry.ID || count() != 40 {
			t.Fatalf("after a restart: got %d queued messages and %d blocks, want 1 and 40", len(got), count())
		}
		checkDiskUsage(t, l, "waiting retained")
		if err := l.DeleteBlocks(t.Context(), l.TakeCompletedBlockIDs()); err != nil || count() != 1 ||
			!l.ContainsSequence(lastEntry.Seq) {
			t.Fatalf("DeleteBlocks returned %v and left %d blocks, want only the incomplete block", err, count())
		}
		checkDiskUsage(t, l, "waiting")
		if err := l.Complete(t.Context(), []message.Entry{lastEntry}); err != nil {
			t.Fatal(err)
		}
		checkDiskUsage(t, l, "retained")
		if err := l.DeleteBlocks(t.Context(), l.TakeCompletedBlockIDs()); err != nil || count() != 0 ||
			l.contentSummary.totalBlockBytes() != 0 {
			t.Errorf("DeleteBlocks returned %v and left %d blocks, %d bytes; want none",
				err, count(), l.contentSummary.totalBlockBytes())
		}
	})
}

// TestMessagesArrivingBetweenCommitsShareOneCommit covers the pause between commits that
// Config.Replicate can request. All messages that arrive during that pause must be written in a
// single commit.
func TestMessagesArrivingBetweenCommitsShareOneCommit(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var commits atomic.Int32
		cfg := testConfig(t)
		cfg.Replicate = func([]byte, message.SeqPosition) time.Duration {
			commits.Add(1)
			return time.Second
		}
		l := mustOpen(t, cfg)
		mustAppend(t, l, testMessage(0))
		start := time.Now()
		var wg sync.WaitGroup
		for range 20 {
			wg.Go(func() {
				if _, err := l.Append(t.Context(), testMessage(0)); err != nil {
					t.Error(err)
				}
			})
		}
		wg.Wait()
		if commits.Load() != 2 || time.Since(start) != time.Second {
			t.Errorf("%d commits after %v, want 2 after 1s", commits.Load(), time.Since(start))
		}
	})
}

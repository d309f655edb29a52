package replication

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"forebay/raftstate/failover"
	"forebay/raftstate/peernet"
	"forebay/raftstate/roster"
	"forebay/sink"
	"forebay/sink/retry"
	"forebay/wal"
	"forebay/wal/message"
)

// fakeStore is an in-memory store that all nodes share.
type fakeStore struct {
	mu               sync.Mutex // guards the fields below
	up               bool
	encodedStateByID map[message.ID]string // the encoded state of each stored message
	idsBySeq         map[uint64]message.ID
	insertedIDs      []message.ID // in the order of insertion
}

func (s *fakeStore) Health() sink.Health {
	s.mu.Lock()
	defer s.mu.Unlock()
	return sink.Health{Up: s.up}
}

func (s *fakeStore) setAvailable(up bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.up = up
}

func (s *fakeStore) StoreEntries(_ context.Context, entries []message.Entry, _ bool) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.up {
		return errors.New("down")
	}
	for _, e := range entries {
		if _, known := s.encodedStateByID[e.ID]; !known {
			s.encodedStateByID[e.ID] = string(e.EncodedState)
			s.insertedIDs = append(s.insertedIDs, e.ID)
		}
		if otherID, seqUsed := s.idsBySeq[e.Seq]; seqUsed && otherID != e.ID && e.ID.Node() == otherID.Node() {
			return fmt.Errorf("sequence number %d is used by two messages", e.Seq)
		}
		s.idsBySeq[e.Seq] = e.ID
	}
	return nil
}

// testNetwork is a simulated network of nodes that can be partitioned.
type testNetwork struct {
	t                testing.TB
	mu               sync.Mutex // guards the fields below
	nodes            map[uint16]*testNode
	partitioned      map[uint16]bool
	responseDelay    map[uint16]time.Duration // the response delay of each node
	minFreeDiskBytes map[uint16]int64         // wal.Limits.MinFreeDiskBytes of each node
	store            *fakeStore
}

// testNode is a member of a testNetwork. It implements Net.
type testNode struct {
	*testNetwork
	id         uint16
	dir        string
	log        *wal.Log
	replicator *Replicator
	follower   *Follower
	handler    peernet.Handler
	cancel     context.CancelFunc
	goroutines sync.WaitGroup
}

func newTestNetwork(t testing.TB) *testNetwork {
	// The first call to t.TempDir registers the cleanup that removes all temporary directories.
	// Cleanups run in reverse order. Call t.TempDir before registering the cleanup that stops the
	// nodes, so that the directories are removed last.
	t.TempDir()
	n := &testNetwork{
		t: t, nodes: map[uint16]*testNode{}, partitioned: map[uint16]bool{}, responseDelay: map[uint16]time.Duration{},
		minFreeDiskBytes: map[uint16]int64{},
		store:            &fakeStore{encodedStateByID: map[message.ID]string{}, idsBySeq: map[uint64]message.ID{}},
	}
	t.Cleanup(func() {
		for _, node := range n.nodes {
			node.shutDown()
		}
	})
	return n
}

func (n *testNode) Handle(_ string, h peernet.Handler) { n.handler = h }

func (n *testNode) List() (list []roster.Member) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for i := range uint16(3) {
		list = append(list,
			roster.Member{Node: i + 1, Reachable: n.nodes[i+1] != nil && !n.partitioned[i+1] && !n.partitioned[n.id]})
	}
	return list
}

func (n *testNode) Call(ctx context.Context, to uint16, _ string, body []byte) ([]byte, error) {
	n.mu.Lock()
	other := n.nodes[to]
	stopped := n.nodes[n.id] != n // A stopped node can still make calls until its goroutines have exited.
	unreachable, delay := stopped || other == nil || n.partitioned[to] || n.partitioned[n.id], n.responseDelay[to]
	n.mu.Unlock()
	if unreachable || retry.Sleep(ctx, delay) != nil {
		return nil, peernet.ErrUnreachable
	}
	return other.handler(ctx, n.id, slices.Clone(body))
}

// startNode starts a node with its WAL in dir, which may be the directory of an earlier node.
func (n *testNetwork) startNode(id uint16, dir string, replicas int) *testNode {
	n.t.Helper()
	node := &testNode{testNetwork: n, id: id, dir: dir, replicator: NewReplicator(replicas)}
	var err error
	if node.log, err = wal.Open(wal.Config{
		Dir: dir, Node: id, MemTableSize: 2 << 20,
		Limits: wal.Limits{MinFreeDiskBytes: message.Size(n.minFreeDiskBytes[id])}, RetainCompleted: true,
		Replicate: node.replicator.OnWALCommit,
	}); err != nil {
		n.t.Fatal(err)
	}
	cfg := Config{Node: id, WAL: node.log, Net: node, Members: node, Logger: slog.New(slog.DiscardHandler),
		Store: n.store, Drain: n.store}
	node.replicator.Config = cfg
	node.follower = NewFollower(node.replicator)
	ctx, stop := context.WithCancel(context.Background())
	node.cancel = stop
	n.mu.Lock()
	n.nodes[id] = node
	n.mu.Unlock()
	node.goroutines.Go(func() { _ = node.replicator.Run(ctx) })
	node.goroutines.Go(func() { _ = node.follower.Run(ctx) })
	return node
}

func (n *testNode) shutDown() {
	n.mu.Lock()
	if n.nodes[n.id] == n {
		delete(n.nodes, n.id)
	}
	n.mu.Unlock()
	n.cancel()
	n.goroutines.Wait()
	_ = n.log.Close()
}

func (n *testNode) appendMessages(count int) (ids []message.ID) {
	n.t.Helper()
	for range count {
		r, err := n.log.Append(n.t.Context(), &message.Message{
			Account: "a", Channel: message.ChannelArchive, Priority: message.Priority(len(ids) % 4), Body: "b",
		})
		if err != nil {
			n.t.Fatal(err)
		}
		ids = append(ids, r.ID)
	}
	return ids
}

// retainsAll reports whether the node retains the given messages, each of which must have a block of
// its own.
func (n *testNode) retainsAll(ids []message.ID) bool {
	return !slices.ContainsFunc(ids, func(id message.ID) bool {
		entries, _, err := n.log.ReadBlock(id)
		return err != nil || len(entries) == 0 || !n.log.IsRetained(id)
	})
}

// eventually polls a condition on virtual time, and gives up after a quarter of
// sourceNodeSilenceTimeout.
func (n *testNetwork) eventually(description string, condition func() bool) {
	n.t.Helper()
	const timeout = sourceNodeSilenceTimeout / 4
	for end := time.Now().Add(timeout); !condition(); time.Sleep(replicationCheckInterval / 5) {
		if time.Now().After(end) {
			n.t.Fatalf("timed out after %v waiting until %s", timeout, description)
		}
	}
}

func (n *testNetwork) allMessagesStoredCondition(ids []message.ID) func() bool {
	return func() bool {
		n.store.mu.Lock()
		defer n.store.mu.Unlock()
		return !slices.ContainsFunc(ids, func(id message.ID) bool {
			_, stored := n.store.encodedStateByID[id]
			return !stored
		})
	}
}

func (n *testNetwork) newWALDir() string { return filepath.Join(n.t.TempDir(), "wal") }

// A replicated message exists on two nodes, and survives the loss of either node. If a lost node is
// replaced under the same node ID, the replacement does not reuse the sequence numbers of
// replicated messages. As a control, the test checks that messages are lost if only one node has
// them.
func TestReplicasSurviveLossOfOwner(t *testing.T) {
	t.Parallel()
	for replicas, mode := range map[int]string{1: "control", 2: "two"} {
		t.Run(mode, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				n := newTestNetwork(t)
				owner := n.startNode(1, n.newWALDir(), replicas)
				n.startNode(2, n.newWALDir(), replicas)
				third := n.startNode(3, n.newWALDir(), replicas)
				if replicas == 2 {
					n.eventually("node 2 follows node 1", func() bool {
						return !owner.replicator.IsUnreplicated() && owner.replicator.WaitUntilReplicated(message.ID{})
					})
				}
				ids := owner.appendMessages(50)
				if replicas == 2 && !owner.replicator.WaitUntilReplicated(ids[49]) {
					t.Fatal("the messages were not replicated")
				}
				hasAllReplicas := func(node *testNode) func() bool {
					return func() bool {
						blocks, err := node.log.ListBlockIDsByNode()
						return err == nil && len(blocks[1]) >= 50
					}
				}
				if replicas != 1 {
					n.eventually("node 2 has all replicas", hasAllReplicas(n.nodes[2]))
					n.nodes[2].shutDown() // Stop node 2, the current WAL follower, so that the replicas move to node 3.
					n.eventually("node 3 has all replicas", hasAllReplicas(third))
				}
				lastIssued := owner.log.LastIssuedPosition()
				owner.shutDown()
				third.shutDown()
				third = n.startNode(3, third.dir, replicas)
				owner = n.startNode(1, n.newWALDir(), replicas)
				if foundReplicas := owner.replicator.HasReplicasOfPreviousWAL(
					t.Context()); foundReplicas != (replicas != 1) {
					t.Errorf("replacement node: HasReplicasOfPreviousWAL = %v", foundReplicas)
				}
				if replicas != 1 {
					if err := owner.log.AdvanceSequenceTo(t.Context(), lastIssued); err != nil {
						t.Fatal(err)
					}
				}
				laterIDs := owner.appendMessages(10)
				if replicas != 1 {
					n.eventually("node 3 has the replacement node's messages", func() bool {
						_, err := third.log.LookupMessage(laterIDs[9])
						return err == nil
					})
				}
				owner.shutDown()
				n.store.setAvailable(true)
				if replicas != 1 {
					n.eventually("the store has the messages of both owners",
						n.allMessagesStoredCondition(append(ids, laterIDs...)))
					return
				}
				if blocks, err := third.log.ListBlockIDsByNode(); err != nil || len(blocks) > 0 {
					t.Errorf("control: got blocks %v and error %v on node 3, want no replicas", blocks, err)
				}
			})
		})
	}
}

// A node is lost while the store is down. Its WAL follower holds replicas of its messages, and must
// copy those replicas to a third node. The messages then survive even if the follower is lost too.
// The test covers two cases: the lost node never responds again, or it is replaced by a node with
// an empty WAL.
func TestReplicasOfFailedNodeSurviveFollowerFailure(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		mode             string
		replicas         int
		lostNodeReplaced bool
	}{{"replaced", 2, true}, {"silent", 2, false}} {
		t.Run(tc.mode, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				n := newTestNetwork(t)
				owner, second, third := n.startNode(1, n.newWALDir(), tc.replicas),
					n.startNode(2, n.newWALDir(), tc.replicas), n.startNode(3, n.newWALDir(), tc.replicas)
				hasReplicas := func(node *testNode, count int) func() bool {
					return func() bool {
						blockIDsByNode, err := node.log.ListBlockIDsByNode()
						return err == nil && len(blockIDsByNode[1]) == count
					}
				}
				n.eventually("the other nodes know that node 1 has a new WAL", func() bool {
					return owner.replicator.formerFollowerCleanupCount.Load() > 0
				})
				ids := owner.appendMessages(50)
				n.eventually("only node 2 has replicas", func() bool {
					return hasReplicas(second, 50)() && hasReplicas(third, 0)()
				})
				owner.shutDown()
				if tc.lostNodeReplaced {
					n.startNode(1, n.newWALDir(), tc.replicas)
				} else {
					time.Sleep(failover.ReplicaLease)
					if !hasReplicas(third, 0)() {
						t.Error("node 3 has replicas before the owner is considered lost")
					}
				}
				n.eventually("node 3 has the replicas too", hasReplicas(third, 50))
				second.shutDown()
				if !tc.lostNodeReplaced &&
					!n.startNode(1, n.newWALDir(), tc.replicas).replicator.HasReplicasOfPreviousWAL(t.Context()) {
					t.Error("the replacement node did not learn of the replicas that node 3 received from node 2")
				}
				n.store.setAvailable(true)
				n.eventually("the store has all messages", n.allMessagesStoredCondition(ids))
				n.eventually("node 3 retains the replicas", func() bool { return third.retainsAll(ids) })
			})
		})
	}
}

// arePeersUpToDate waits until the follower has all changes of the node's WAL. It returns false if
// a former follower may still have replicas.
func (n *testNode) arePeersUpToDate() bool {
	r := n.replicator
	r.mu.Lock()
	batch := r.pendingBatch
	r.mu.Unlock()
	r.wakeUp()
	<-batch.done

	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.formerFollowers) == 0
}

// A node is partitioned for so long that its WAL follower passes the node's replicas on to a third
// node. When the node is back, only its follower may keep them.
func TestSurplusReplicasAreDeletedAfterPartition(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := newTestNetwork(t)
		owner, secondNode, thirdNode := n.startNode(1, n.newWALDir(), 2), n.startNode(2, n.newWALDir(), 2),
			n.startNode(3, n.newWALDir(), 2)
		n.eventually("only node 2 follows node 1", func() bool {
			return owner.replicator.formerFollowerCleanupCount.Load() > 0 &&
				owner.arePeersUpToDate()
		})
		id := owner.appendMessages(1)[0]
		setPartitioned := func(partitioned bool) {
			n.mu.Lock()
			defer n.mu.Unlock()
			n.partitioned[1] = partitioned
		}
		hasReplica := func(node *testNode) bool { _, err := node.log.LookupMessage(id); return err == nil }
		n.eventually("node 2 has a replica", func() bool { return hasReplica(secondNode) })
		setPartitioned(true)
		// Keep the partition in place for sourceNodeSilenceTimeout. The shorter timeouts
		// failover.ReplicaLease and failedPeerCooldown expire during that time too.
		time.Sleep(sourceNodeSilenceTimeout)
		n.eventually("node 3 has a replica too", func() bool { return hasReplica(thirdNode) })
		setPartitioned(false)
		n.eventually("one replica is left", func() bool { return hasReplica(secondNode) != hasReplica(thirdNode) })
	})
}

func TestFormerFollowerDeletesReplicasWhenItResponds(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := newTestNetwork(t)
		owner, second, third := n.startNode(1, n.newWALDir(), 2), n.startNode(2, n.newWALDir(), 2),
			n.startNode(3, n.newWALDir(), 2)
		n.eventually("node 2 follows node 1, and node 3 does not", func() bool {
			return owner.replicator.FollowerNode() == 2 && owner.arePeersUpToDate()
		})
		id := owner.appendMessages(1)[0]
		setPartitioned := func(partitioned bool) {
			n.mu.Lock()
			defer n.mu.Unlock()
			n.partitioned[2] = partitioned
		}
		hasReplica := func(node *testNode) bool { _, err := node.log.LookupMessage(id); return err == nil }
		n.eventually("node 2 has a replica", func() bool { return hasReplica(second) })
		setPartitioned(true)
		n.eventually("node 3 has a replica", func() bool { return hasReplica(third) })
		if owner.arePeersUpToDate() {
			t.Error("node 1 has forgotten that node 2 has a replica")
		}
		setPartitioned(false)
		n.eventually("node 2 has deleted its replica", owner.arePeersUpToDate)
		if hasReplica(second) || !hasReplica(third) {
			t.Errorf("node 2 has a replica: %v; node 3: %v; want only node 3", hasReplica(second), hasReplica(third))
		}
	})
}

// A former follower deletes its replicas of the backlog, which the new follower has. It must retain
// those that were stored, even if it was cut off at that time, because it has the only ones.
func TestFormerFollowerRetainsStoredReplicas(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := newTestNetwork(t)
		owner, second, third := n.startNode(1, n.newWALDir(), 2), n.startNode(2, n.newWALDir(), 2),
			n.startNode(3, n.newWALDir(), 2)
		n.eventually("node 2 follows node 1", func() bool { return owner.replicator.FollowerNode() == 2 })
		ids := owner.appendMessages(3)
		storeNext := func() {
			entries, err := owner.log.NextBatch(t.Context(), 1, 0)
			if err = errors.Join(err, owner.log.Complete(t.Context(), entries)); err != nil {
				t.Fatal(err)
			}
			owner.arePeersUpToDate()
		}
		setPartitioned := func(partitioned bool) {
			n.mu.Lock()
			defer n.mu.Unlock()
			n.partitioned[2] = partitioned
		}

		storeNext()
		setPartitioned(true)
		storeNext()
		n.eventually("node 3 follows node 1", func() bool { return owner.replicator.FollowerNode() == 3 })
		setPartitioned(false)
		n.eventually("node 2 is up to date", owner.arePeersUpToDate)

		blocks, err := second.log.ListBlockIDsByNode()
		if err != nil || len(blocks[1]) != 2 || !second.retainsAll(ids[:2]) {
			t.Errorf("node 2 has %v (%v), want it to retain exactly %v", blocks[1], err, ids[:2])
		}
		if blocks, err := third.log.ListBlockIDsByNode(); err != nil || !slices.Equal(blocks[1], ids[2:]) {
			t.Errorf("node 3 has %v (%v), want only the backlog %v", blocks[1], err, ids[2:])
		}
	})
}

// A follower that is slow, hangs or has a full disk is replaced while messages keep arriving.
func TestFaultyFollowerIsReplaced(t *testing.T) {
	t.Parallel()
	for fault, inject := range map[string]func(n *testNetwork){
		"slow": func(n *testNetwork) {
			n.responseDelay[2] = slowFollowerLatency * 3 / 2
		}, "hangs": func(n *testNetwork) { n.responseDelay[2] = time.Hour }, "full": func(n *testNetwork) {
			n.minFreeDiskBytes[2] = 1 << 60
		},
	} {
		t.Run(fault, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				n := newTestNetwork(t)
				inject(n)
				owner, second, third := n.startNode(1, n.newWALDir(), 2), n.startNode(2, n.newWALDir(), 2),
					n.startNode(3, n.newWALDir(), 2)
				n.eventually("node 1 has a follower", func() bool {
					return owner.replicator.WaitUntilReplicated(owner.appendMessages(1)[0])
				})
				hasReplica := func(node *testNode, id message.ID) bool {
					_, err := node.log.LookupMessage(id)
					return err == nil
				}
				n.eventually("node 3 is the follower", func() bool {
					id := owner.appendMessages(1)[0]
					return owner.replicator.WaitUntilReplicated(id) && hasReplica(third, id) && !hasReplica(second, id)
				})
			})
		})
	}
}

// The replicator must keep a slow WAL follower unless another node is much faster. Switching is
// expensive, because the new follower has to receive the whole backlog.
func TestSlowFollowerIsKeptUnlessAnotherNodeIsMuchFaster(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := newTestNetwork(t)
		config := n.startNode(1, n.newWALDir(), 1).replicator.Config
		n.startNode(2, n.newWALDir(), 1)
		n.startNode(3, n.newWALDir(), 1)
		for _, tc := range []struct {
			followerLatency, otherLatency time.Duration
			wantFollowerKept              bool
		}{
			{slowFollowerLatency, 0, true}, {2 * slowFollowerLatency, 0, false},
			{2 * slowFollowerLatency, 3 * slowFollowerLatency / 2, true},
			{4 * slowFollowerLatency, 3 * slowFollowerLatency / 2, false},
		} {
			replicator := NewReplicator(2)
			replicator.Config, replicator.follower.node, replicator.rpcLatencyByNode = config, 2,
				map[uint16]time.Duration{2: tc.followerLatency, 3: tc.otherLatency}
			replicator.reevaluateFollower()
			if (replicator.follower.node == 2) != tc.wantFollowerKept {
				t.Errorf("follower latency %v, other node's latency %v: got kept = %v",
					tc.followerLatency, tc.otherLatency, !tc.wantFollowerKept)
			}
		}
	})
}

// An orphaned block comes from another node's WAL and now exists only on this node. When the list
// of orphaned blocks changes, the new blocks must be replicated, even if the list's length stays
// the same.
func TestNewOrphanedBlocksAreReplicated(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := newTestNetwork(t)
		replicator := NewReplicator(2)
		replicator.Config, replicator.follower.node = n.startNode(1, n.newWALDir(), 1).replicator.Config, 2
		for node := range uint16(3) {
			id := message.RandomID(time.Now(), 3+node, message.Normal)
			replicator.setOrphanedReplicaBlocks([]message.ID{id})
			replicator.reevaluateFollower()
			if !slices.Contains(replicator.follower.unsentBlockIDs, id) {
				t.Errorf("orphan %d was not added to the backlog", node+1)
			}
		}
	})
}

// A WAL follower may have to shut down while it holds replicas of an unreachable node's messages.
// The follower must first drain those replicas to the store. If the store is down,
// DrainReplicasBeforeStop must name the node whose messages were not drained.
func TestFollowerStoresReplicasOfUnreachableNodeBeforeShutdown(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := newTestNetwork(t)
		owner, follower := n.startNode(1, n.newWALDir(), 2), n.startNode(2, n.newWALDir(), 2)
		n.eventually("node 2 follows node 1", func() bool {
			return owner.replicator.WaitUntilReplicated(owner.appendMessages(1)[0])
		})
		ids := owner.appendMessages(20)
		n.eventually("node 2 has all replicas", func() bool {
			return !slices.ContainsFunc(ids, func(id message.ID) bool {
				_, err := follower.log.LookupMessage(id)
				return err != nil
			})
		})
		drain := func() uint16 {
			return follower.follower.DrainReplicasBeforeStop(t.Context(), time.Now().Add(time.Minute))
		}
		if undrainedCount := drain(); undrainedCount != 0 {
			t.Errorf("node %d was treated as unreachable while it is running", undrainedCount)
		}
		owner.shutDown()
		if undrainedCount := drain(); undrainedCount != 1 {
			t.Errorf("with the store down: DrainBeforeStop = %d, want 1", undrainedCount)
		}
		n.store.setAvailable(true)
		if undrainedCount := drain(); undrainedCount != 0 || !n.allMessagesStoredCondition(ids)() {
			t.Errorf("with the store up: DrainBeforeStop = %d, want 0 and all messages stored", undrainedCount)
		}
	})
}

// A node whose clock is days ahead fails permanently, and is replaced by a node with the correct
// time. The IDs of the failed node's messages contain timestamps in the future. The replicas of
// those messages must still be drained to the store immediately.
func TestFailedNodesReplicasAreStoredDespiteFutureTimestamps(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := newTestNetwork(t)
		owner := n.startNode(1, n.newWALDir(), 2)
		n.startNode(2, n.newWALDir(), 2)
		if err := owner.log.AdvanceSequenceTo(t.Context(),
			message.SeqPosition{ID: message.MinIDAt(time.Now().Add(72 * time.Hour))}); err != nil {
			t.Fatal(err)
		}
		n.eventually("node 2 follows node 1", func() bool {
			return owner.replicator.WaitUntilReplicated(owner.appendMessages(1)[0])
		})
		ids := owner.appendMessages(20)
		owner.replicator.WaitUntilReplicated(ids[19])
		owner.shutDown()
		n.startNode(1, n.newWALDir(), 2)
		n.store.setAvailable(true)
		n.eventually("the store has the lost node's messages", n.allMessagesStoredCondition(ids))
	})
}

// By the time Submit calls its callback, either the WAL follower must have the message, or the
// message's receipt must be marked Unreplicated.
func TestSubmitWaitsForFollower(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := newTestNetwork(t)
		owner := n.startNode(1, n.newWALDir(), 2)
		log := NewReplicatedWAL(owner.replicator, nil, nil, false)
		submit := func() message.Receipt {
			receipt := make(chan message.Receipt)
			log.Submit(&message.Message{Account: "a", Body: "b"}, func(r message.Receipt) { receipt <- r })
			return <-receipt
		}
		if r := submit(); r.Err != nil || !r.Unreplicated {
			t.Errorf("without another node: got %+v, want Unreplicated", r)
		}
		receipts := make([]message.Receipt, 1)
		err := log.AppendOrdered(t.Context(), []*message.Message{{Account: "a", Body: "b"}}, receipts)
		if err != nil || !receipts[0].Unreplicated {
			t.Errorf("an ordered batch without another node: got %+v, want Unreplicated", receipts[0])
		}
		n.mu.Lock()
		n.responseDelay[2] = 20 * time.Millisecond
		n.mu.Unlock()
		follower := n.startNode(2, n.newWALDir(), 2)
		n.eventually("node 2 has a message when its receipt arrives", func() bool {
			r := submit()
			_, err := follower.log.LookupMessage(r.ID)
			return r.Err == nil && !r.Unreplicated && err == nil
		})
	})
}

// After a restart, the first replication RPC must cover all messages from before the restart.
// Otherwise a client that resubmits one of those messages would have to wait for an additional RPC.
func TestFirstReplicationRPCCoversMessagesFromBeforeRestart(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := newTestNetwork(t)
		owner := n.startNode(1, n.newWALDir(), 2)
		ids := owner.appendMessages(3)
		owner.shutDown()
		replicator := n.startNode(1, owner.dir, 2).replicator
		replicator.WaitUntilReplicated(ids[0])
		replicator.mu.Lock()
		defer replicator.mu.Unlock()
		if last := ids[len(ids)-1]; replicator.lastFinishedBatch.endPosition.ID.Compare(last) < 0 {
			t.Errorf("the first RPC covers messages up to %s, want %s",
				replicator.lastFinishedBatch.endPosition.ID, last)
		}
	})
}

// WaitUntilReplicated must return immediately for a message that is already replicated, even while
// a later RPC is in flight. Otherwise each message of a batch would wait for an RPC of its own.
func TestWaitUntilReplicatedDoesNotWaitForLaterRPCs(t *testing.T) {
	// If WaitUntilReplicated blocks, synctest.Test detects a deadlock and fails the test.
	synctest.Test(t, func(t *testing.T) {
		newBatch := func(ms uint64) *walChangeBatch {
			to := message.SeqPosition{ID: message.NewID(ms, 0, 1, message.Normal, 0)}
			return &walChangeBatch{endPosition: to, done: make(chan struct{})}
		}
		replicator := NewReplicator(2)
		replicator.lastFinishedBatch, replicator.lastSentBatch, replicator.pendingBatch = newBatch(1),
			newBatch(2), newBatch(3)
		close(replicator.lastFinishedBatch.done)
		if !replicator.WaitUntilReplicated(replicator.lastFinishedBatch.endPosition.ID) {
			t.Error("WaitReplicated = false for a message that the follower has")
		}
	})
}

// A commit during the very first RPC must not cause a data race. During that RPC,
// Replicator.lastSentBatch and Replicator.pendingBatch are still the same walChangeBatch.
// OnWALCommit writes that batch while cleanUpFormerFollowers reads it. The test needs the race
// detector.
func TestCommitDuringFirstRPCIsRaceFree(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := newTestNetwork(t)
		n.responseDelay[2] = rpcTimeout / 2
		n.startNode(2, n.newWALDir(), 1)
		replicator := n.startNode(1, n.newWALDir(), -1).replicator
		// Call OnWALCommit directly. A real commit would synchronize with the replicator through
		// the WAL, which would hide the data race.
		time.Sleep(replicationCheckInterval + rpcTimeout/4)
		replicator.OnWALCommit(nil, message.SeqPosition{ID: message.MinIDAt(time.Now())})
		replicator.mu.Lock()
		defer replicator.mu.Unlock()
		if replicator.lastSentBatch != replicator.pendingBatch {
			t.Error("setup: the commit came after the first batch was sent")
		}
	})
}

// A node must not acknowledge a message without a replica while another node is reachable, even
// immediately after its own start, and immediately after the other node has returned.
func TestMessageIsUnreplicatedOnlyWithoutReachableFollower(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := newTestNetwork(t)
		follower := n.startNode(2, n.newWALDir(), 2)
		owner := n.startNode(1, n.newWALDir(), 2)
		checkReplicated := func(situation string, want bool) {
			t.Helper()
			if got := owner.replicator.WaitUntilReplicated(owner.appendMessages(1)[0]); got != want {
				t.Errorf("%s: replicated = %v, want %v", situation, got, want)
			}
		}
		checkReplicated("after the start", true)
		follower.shutDown()
		checkReplicated("without a follower", false)
		time.Sleep(time.Second)
		n.startNode(2, follower.dir, 2)
		checkReplicated("after the follower has returned", true)
	})
}

func TestStopWhileListingBlocksLogsNoError(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newTestNetwork(t)
		node := n.startNode(1, n.newWALDir(), 2)
		node.shutDown()
		var output strings.Builder
		node.replicator.Logger = slog.New(slog.NewTextHandler(&output, nil))
		stopped, stop := context.WithCancel(t.Context())
		stop()
		if node.replicator.ownBlockIDs(stopped); output.Len() > 0 {
			t.Errorf("during a stop, the replicator logged %s", &output)
		}
		if node.replicator.ownBlockIDs(t.Context()); output.Len() == 0 {
			t.Error("a failure at another time was not logged")
		}
	})
}

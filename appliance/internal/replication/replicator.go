package replication

import (
	"cmp"
	"context"
	"encoding/binary"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"forebay/raftstate/failover"
	"forebay/raftstate/peernet"
	"forebay/raftstate/roster"
	"forebay/sink"
	"forebay/sink/retry"
	"forebay/wal"
	"forebay/wal/message"
)

const (
	replicationCheckInterval = 250 * time.Millisecond
	// storedIDMargin is subtracted from the acceptance time of the WAL's oldest undrained message
	// to compute Replicator.allStoredBelowID. The margin covers commits that are in progress.
	storedIDMargin = 10 * time.Second
	// rpcTimeout limits the wait for a WAL follower's response. It is also the interval between
	// heartbeats to the follower. Without heartbeats, an idle node would not notice that its
	// follower has restarted and lost the replicas.
	rpcTimeout = failover.HeartbeatInterval
	// failedPeerCooldown is how long a peer is avoided after an RPC to it has failed. During that
	// time, this node tries not to choose the peer as its WAL follower.
	failedPeerCooldown = 10 * time.Second
	// The WAL follower is replaced if it is slow. It counts as slow if its average latency exceeds
	// both slowFollowerLatency and twice the latency of some other node.
	slowFollowerLatency = 100 * time.Millisecond
	// initialSyncRPCBytes is the approximate size of each RPC that sends existing WAL blocks to a
	// new follower.
	initialSyncRPCBytes = 256 << 10
	// maxReplicationCommitDelay caps the delay that OnWALCommit imposes between two WAL commits.
	// The cap applies no matter how slow the WAL follower is.
	maxReplicationCommitDelay = 3 * time.Millisecond
)

// Net carries RPCs between nodes. See peernet.Net for the methods.
type Net interface {
	Call(ctx context.Context, node uint16, path string, body []byte) ([]byte, error)
	Handle(path string, h peernet.Handler)
}

// Config is shared by a node's Replicator and Follower.
type Config struct {
	Node    uint16
	WAL     *wal.Log
	Net     Net
	Members roster.Lister
	Logger  *slog.Logger
	Store   interface{ Health() sink.Health }
	Drain   interface { // see drain.Drain
		StoreEntries(ctx context.Context, entries []message.Entry, reinsert bool) error
	}
}

// rpcReplicate is the RPC that sends the changes of one node's WAL to another node. The request is
// a replicateRequestHeader followed by the changes.
//
// The response is normally empty. The exception is the first request from a sender whose WAL is
// new. If the receiver still holds replicas of messages from the sender's previous WAL, it signals
// that with a one-byte response.
const rpcReplicate = "wal/replicate"

// replicateRequestHeader starts every rpcReplicate request. It describes the WAL of the sending
// node (the owner).
type replicateRequestHeader struct {
	// ID of the newest message in the sending node's WAL; zero if that WAL is new.
	LastIssuedID message.ID
	// Every message in the sending node's WAL with an ID below StoredBeforeID is in the store.
	StoredBeforeID message.ID
	Now            message.NodeInstant // the current time according to the sending node's WAL clock
	// IsFirstContact is true if the sending node has not yet had a response from the receiving
	// node. Responses from before the sending node's last restart do not count.
	IsFirstContact bool
}

// Replicator replicates this node's WAL to one other node, the WAL follower.
type Replicator struct {
	Config
	enabled    bool // the setting buffer.replicas is 2
	wakeSignal chan struct{}
	// unreplicated is true while messages that should be replicated exist only on this node.
	unreplicated     atomic.Bool
	syncedFollowerID atomic.Int32 // see FollowerNode
	// isOnlyMember is true while the cluster has no other member, so that no replica is required.
	isOnlyMember atomic.Bool
	// formerFollowerCleanupCount counts the successful calls to cleanUpFormerFollowers. A call is
	// successful if, afterward, no reachable former follower still has replicas.
	formerFollowerCleanupCount atomic.Int64
	// lastIDAtContactLoss is the ID of this node's newest message at the end of the latest period
	// without contact to a follower. During that period, the follower may have considered this node
	// lost and stored its replicas of the messages up to that ID. The pointer is nil if contact was
	// never lost.
	lastIDAtContactLoss atomic.Pointer[message.ID]

	mu                sync.Mutex      // guards the fields below, up to orphanedReplicaBlocks
	followerLatency   time.Duration   // average RPC latency to the WAL follower
	pendingBatch      *walChangeBatch // the changes for the next RPC
	lastSentBatch     *walChangeBatch // the WAL changes in the most recently started RPC
	lastFinishedBatch *walChangeBatch // the WAL changes that the most recently finished RPC carried
	reachablePeers    []uint16        // the candidates for WAL follower, most preferred first
	// formerFollowers holds the nodes, other than the current WAL follower, that may still have
	// replicas of this node's WAL. The map is nil until the cluster's members are known.
	formerFollowers       map[uint16]bool
	peerHasOldWALReplicas bool // another node has replicas from an earlier WAL of this node
	// orphanedReplicaBlocks lists the blocks of other nodes' WALs that now exist only on this node.
	// See setOrphanedReplicaBlocks.
	orphanedReplicaBlocks []message.ID

	// The remaining fields are used only by the goroutine that calls Run.
	follower              followerState
	lastFailureTimeByNode map[uint16]time.Time // when an RPC to each node last failed
	// Time of the last response from each node that holds replicas.
	lastResponseTimeByNode map[uint16]time.Time
	rpcLatencyByNode       map[uint16]time.Duration // average RPC latency to each node
	// Every message with an ID below this one is in the store.
	allStoredBelowID message.ID
}

// followerState is the Replicator's view of its follower. The zero value means that there is no
// follower.
type followerState struct {
	node           uint16
	unsentBlockIDs []message.ID // blocks that the follower does not have yet
	// lastQueuedOrphanBlockIDs is the value of Replicator.orphanedReplicaBlocks that was last added
	// to unsentBlockIDs.
	lastQueuedOrphanBlockIDs []message.ID
	lastResponseAt           time.Time
}

// walChangeBatch holds the WAL changes that are sent in one RPC.
type walChangeBatch struct {
	encodedChanges []byte
	endPosition    message.SeqPosition
	// done is closed when the WAL follower has received the changes, or as soon as this node is
	// known to have no WAL follower.
	done          chan struct{}
	hadNoFollower bool // no follower was available for this batch; set before done is closed
}

// NewReplicator returns a Replicator. replicaCount is 2, or 1 to turn replication off. The
// OnWALCommit method can be used as wal.Config.Replicate immediately. The caller must set the
// Replicator's Config before calling any other method.
func NewReplicator(replicaCount int) *Replicator {
	initialBatch := &walChangeBatch{done: make(chan struct{})}
	return &Replicator{
		enabled:                replicaCount > 1,
		wakeSignal:             make(chan struct{}, 1),
		pendingBatch:           initialBatch,
		lastSentBatch:          initialBatch,
		lastFinishedBatch:      initialBatch,
		lastFailureTimeByNode:  map[uint16]time.Time{},
		lastResponseTimeByNode: map[uint16]time.Time{},
		rpcLatencyByNode:       map[uint16]time.Duration{},
	}
}

// OnWALCommit is called with the changes that this node's WAL is about to commit, and queues them
// for replication. It returns how long the WAL must wait before its next commit; see
// wal.Config.Replicate.
//
// The returned delay is the WAL follower's average latency, capped at maxReplicationCommitDelay.
// Responses wait for replication, so more frequent commits would not speed up the responses, and
// would cost both nodes CPU time.
func (r *Replicator) OnWALCommit(data []byte, endPosition message.SeqPosition) (delay time.Duration) {
	if !r.enabled {
		return 0
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.pendingBatch.endPosition = endPosition
	r.pendingBatch.encodedChanges = append(r.pendingBatch.encodedChanges, data...)
	r.wakeUp()
	return min(r.followerLatency, maxReplicationCommitDelay)
}

func (r *Replicator) wakeUp() {
	select {
	case r.wakeSignal <- struct{}{}:
	default:
	}
}

// WaitUntilReplicated blocks until the WAL follower has all messages up to and including id. It
// returns false if no other member of the cluster can act as the follower. The result is true if no
// replica is required, because replication is off or the cluster has no other member.
func (r *Replicator) WaitUntilReplicated(id message.ID) bool {
	if !r.enabled {
		return true
	}
	r.mu.Lock()
	batch := r.pendingBatch
	// Wait for the earliest batch that includes the message. Waiting for a later batch would add
	// the duration of another RPC.
	switch {
	case id.Compare(r.lastFinishedBatch.endPosition.ID) <= 0:
		batch = r.lastFinishedBatch
	case id.Compare(r.lastSentBatch.endPosition.ID) <= 0:
		batch = r.lastSentBatch
	}
	r.mu.Unlock()
	<-batch.done
	return !batch.hadNoFollower
}

// MayBeStoredByPeer reports whether another node may have drained a message to the store. That is
// possible for the messages of other nodes, and for this node's messages from before it last lost
// contact with a follower.
func (r *Replicator) MayBeStoredByPeer(id message.ID) bool {
	lastID := r.lastIDAtContactLoss.Load()
	return id.Node() != r.Node || (lastID != nil && id.Compare(*lastID) <= 0)
}

// IsUnreplicated reports whether some messages exist only on this node although they should have a
// replica.
func (r *Replicator) IsUnreplicated() bool { return r.unreplicated.Load() }

// FollowerNode returns the ID of the node that has a complete replica of this node's WAL. It
// returns 0 if there is no such node.
func (r *Replicator) FollowerNode() uint16 { return uint16(r.syncedFollowerID.Load()) }

// HasReplicasOfPreviousWAL reports whether other nodes hold replicas from an earlier WAL of this
// node. It waits up to five seconds for the other nodes to respond.
func (r *Replicator) HasReplicasOfPreviousWAL(ctx context.Context) bool {
	targetCleanupRound := r.formerFollowerCleanupCount.Load() + 2
	for attempts := 0; attempts < 20 && r.enabled &&
		r.formerFollowerCleanupCount.Load() < targetCleanupRound; attempts++ {
		_ = retry.Sleep(ctx, replicationCheckInterval)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.peerHasOldWALReplicas
}

// setOrphanedReplicaBlocks sets the list of orphans. An orphan is another node's WAL block whose
// only remaining copy is on this node. Orphans are replicated along with this node's own WAL. Each
// call replaces the previous list.
func (r *Replicator) setOrphanedReplicaBlocks(blocks []message.ID) {
	r.mu.Lock()
	defer r.mu.Unlock()
	slices.SortFunc(blocks, message.ID.Compare)
	r.orphanedReplicaBlocks = blocks
}

// Run replicates the WAL until ctx is canceled. One RPC is in flight at a time; changes that are
// committed in the meantime are sent with the next RPC.
func (r *Replicator) Run(ctx context.Context) error {
	if !r.enabled {
		return nil
	}

	// Make the first replication RPC cover all messages from before the restart. A client may
	// resubmit one of those messages with the same idempotency key, and the response then waits
	// until the original message is known to be replicated. Without this step, each such
	// resubmission would have to wait for an RPC of its own, until the WAL wrote a new message.
	lastIssued := r.WAL.LastIssuedPosition()
	r.mu.Lock()
	if r.pendingBatch.endPosition.ID.IsZero() {
		r.pendingBatch.endPosition = lastIssued
	}
	r.mu.Unlock()

	ticker := time.NewTicker(replicationCheckInterval)
	defer ticker.Stop()
	for ctx.Err() == nil {
		select {
		case <-r.wakeSignal:
			// Look for a follower without waiting for the next tick. Otherwise the first messages
			// after a start would be acknowledged without a replica.
			if r.follower.node == 0 {
				r.reevaluateFollower()
			}
		case <-ticker.C:
			r.reevaluateFollower()
			r.cleanUpFormerFollowers(ctx)
		case <-ctx.Done():
		}

		r.mu.Lock()
		batch := r.pendingBatch
		r.lastSentBatch, r.pendingBatch = batch,
			&walChangeBatch{endPosition: batch.endPosition, done: make(chan struct{})}
		r.mu.Unlock()

		batch.hadNoFollower = !r.replicateBatch(ctx, batch)
		r.mu.Lock()
		r.lastFinishedBatch = batch
		r.mu.Unlock()
		close(batch.done)

		if len(r.follower.unsentBlockIDs) > 0 {
			// An error needs no handling here. unsentBlockIDs then stays unchanged, so the same
			// blocks are sent again later, unless another node becomes the follower first.
			if remainingBacklog, err := r.sendOrDeleteBlocks(
				ctx, r.follower.node, r.follower.unsentBlockIDs,
			); err == nil {
				r.follower.unsentBlockIDs = remainingBacklog
			}
			r.wakeUp()
		}

		syncedNode := r.follower.node
		if len(r.follower.unsentBlockIDs) > 0 {
			syncedNode = 0
		}
		r.syncedFollowerID.Store(int32(syncedNode))
		r.unreplicated.Store(syncedNode == 0 && !r.isOnlyMember.Load())
	}

	r.pendingBatch.hadNoFollower = true
	close(r.pendingBatch.done)
	return nil
}

// replicateBatch sends a batch to the WAL follower, and fails over to another node if the RPC
// fails. It returns false if the batch needs a replica but no node is available as a follower.
func (r *Replicator) replicateBatch(ctx context.Context, batch *walChangeBatch) bool {
	for {
		if candidates := r.followerCandidates(); r.follower.node == 0 && len(candidates) > 0 {
			r.follower = followerState{node: candidates[0], unsentBlockIDs: r.ownBlockIDs(ctx)}
			// A node that has not been the follower before holds no replicas of this WAL yet.
			if !r.formerFollowers[candidates[0]] {
				r.lastResponseTimeByNode[candidates[0]] = time.Now()
			}
			r.Logger.Info("replicating the WAL to a new follower",
				"node", candidates[0], "blocks", len(r.follower.unsentBlockIDs))
		}
		if r.follower.node == 0 {
			return r.isOnlyMember.Load()
		}
		if (len(batch.encodedChanges) == 0 && time.Since(r.follower.lastResponseAt) < rpcTimeout) ||
			r.sendChanges(ctx, r.follower.node, batch.encodedChanges) == nil {
			return true
		}
	}
}

// followerCandidates returns the nodes that could replace the current follower, in order of
// preference.
func (r *Replicator) followerCandidates() []uint16 {
	return slices.DeleteFunc(slices.Clone(r.reachablePeers), func(n uint16) bool {
		return n == r.follower.node || time.Since(r.lastFailureTimeByNode[n]) < failedPeerCooldown
	})
}

// ownBlockIDs returns the IDs of all blocks in the WAL that hold this node's own messages. The list
// includes blocks that have already been passed to OnWALCommit.
func (r *Replicator) ownBlockIDs(ctx context.Context) []message.ID {
	// Call CheckWriterAlive first, because it waits for any WAL commit in progress. The list of
	// block IDs then includes the blocks of that commit.
	err := r.WAL.CheckWriterAlive(ctx)
	blockIDs, listErr := r.WAL.ListBlockIDsByNode()
	if err = cmp.Or(err, listErr); err != nil && ctx.Err() == nil {
		r.Logger.Error("failed to list WAL blocks for replication", "err", err)
	}
	return blockIDs[r.Node]
}

func (r *Replicator) dropFollower() {
	r.mu.Lock()
	defer r.mu.Unlock()
	if n := r.follower.node; n != 0 {
		r.formerFollowers[n], r.lastFailureTimeByNode[n] = true, time.Now()
	}
	r.follower, r.followerLatency = followerState{}, 0
}

// sendChanges sends WAL changes to a node. If that node is the current WAL follower and the RPC
// fails, the node stops being the follower.
func (r *Replicator) sendChanges(ctx context.Context, node uint16, data []byte) error {
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()

	start := time.Now()
	r.mu.Lock()
	// Hold the lock while reading lastSentBatch. Until the first RPC, lastSentBatch and
	// pendingBatch point to the same walChangeBatch, which commits still modify.
	lastSent := r.lastSentBatch.endPosition.ID
	r.mu.Unlock()
	highestID := slices.MaxFunc(
		[]message.ID{lastSent, r.WAL.LastIssuedPosition().ID}, message.ID.Compare,
	)

	body, err := binary.Append(nil, binary.BigEndian, replicateRequestHeader{
		highestID, r.allStoredBelowID, r.WAL.Now().Node, r.lastResponseTimeByNode[node].IsZero(),
	})
	if err == nil {
		body, err = r.Net.Call(ctx, node, rpcReplicate, append(body, data...))
	}
	if err != nil {
		r.Logger.Info("WAL replication to a node failed", "node", node, "err", err)
		if node == r.follower.node {
			r.dropFollower()
		} else if ctx.Err() != nil {
			// The RPC timed out, so record the failure. The record makes this node avoid the peer
			// when it next chooses a WAL follower. A rejected RPC is not recorded, because the peer
			// may simply not know yet that this node is a cluster member.
			r.lastFailureTimeByNode[node] = time.Now()
		}
		return err
	}

	if len(data) > 0 {
		r.rpcLatencyByNode[node] += (time.Since(start) - r.rpcLatencyByNode[node]) / 8
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	// After a long time without contact, the peer may have concluded that this node is lost. The
	// peer may then have passed its replicas of this node's WAL to any other member. Mark every
	// member as a former follower, because former followers are told to delete their replicas.
	if time.Since(r.lastResponseTimeByNode[node]) > failover.ReplicaLease {
		for _, m := range r.Members.List() {
			r.formerFollowers[m.Node] = true
		}
		delete(r.formerFollowers, r.Node)
	}

	// A node drains its replicas of this node's WAL if this node is silent, or if it cannot reach
	// this node while shutting down. In the second case, this node's RPCs to that node have failed
	// too.
	lastResponseAt := r.lastResponseTimeByNode[node]
	contactWasLost := time.Since(lastResponseAt) > failover.ReplicaLease ||
		r.lastFailureTimeByNode[node].After(lastResponseAt)
	if contactWasLost && !lastResponseAt.IsZero() {
		r.lastIDAtContactLoss.Store(&highestID)
	}

	r.lastResponseTimeByNode[node] = time.Now()
	r.peerHasOldWALReplicas = r.peerHasOldWALReplicas || len(body) > 0
	if node == r.follower.node {
		delete(r.formerFollowers, node)
		r.follower.lastResponseAt, r.followerLatency = time.Now(), r.rpcLatencyByNode[node]
	}
	return nil
}

// sendOrDeleteBlocks sends one RPC to the given node, and returns the blocks that the RPC did not
// cover. The RPC covers blocks from the start of the list, up to a size of initialSyncRPCBytes. If
// the node is the current WAL follower, the RPC carries the blocks themselves. Any other node is
// told to delete its replicas of the blocks.
//
// A retained block is neither sent nor deleted. The node that had its replica when it was stored
// retains that replica, so a change of follower copies only the backlog.
func (r *Replicator) sendOrDeleteBlocks(
	ctx context.Context, node uint16, blocks []message.ID,
) (remainingBlocks []message.ID, err error) {
	var pageData []byte
	for ; len(blocks) > 0 && len(pageData) < initialSyncRPCBytes; blocks = blocks[1:] {
		switch id := blocks[0]; {
		case id.Node() == node:
			// A node rejects a block from its own WAL, even if it has lost that WAL.
		case r.WAL.IsRetained(id):
			pageData = wal.AppendBlockRetention(pageData, id)
		case node != r.follower.node:
			pageData = wal.AppendBlockDeletion(pageData, id)
		default:
			_, blockData, err := r.WAL.ReadBlock(id)
			if err != nil {
				return blocks, err
			}
			pageData = append(pageData, blockData...)
		}
	}
	return blocks, r.sendChanges(ctx, node, pageData)
}

// cleanUpFormerFollowers tells this node's former WAL followers to delete their replicas. It does
// nothing until all of this node's messages have reached either the current WAL follower or the
// store.
func (r *Replicator) cleanUpFormerFollowers(ctx context.Context) {
	candidates := r.followerCandidates()
	if (r.follower.node == 0 && len(candidates) > 0) || len(r.follower.unsentBlockIDs) > 0 {
		return
	}
	for _, n := range candidates {
		if !r.formerFollowers[n] {
			continue
		}
		remainingBlocks, err := r.sendOrDeleteBlocks(ctx, n, r.ownBlockIDs(ctx))
		for err == nil && len(remainingBlocks) > 0 {
			remainingBlocks, err = r.sendOrDeleteBlocks(ctx, n, remainingBlocks)
		}
		if err == nil {
			r.mu.Lock()
			delete(r.formerFollowers, n)
			r.mu.Unlock()
		}
	}
	if !slices.ContainsFunc(r.followerCandidates(), func(n uint16) bool { return r.formerFollowers[n] }) {
		r.formerFollowerCleanupCount.Add(1)
	}
}

// reevaluateFollower updates the list of nodes that could be this node's WAL follower. It stops
// using the current follower if that follower is too slow.
func (r *Replicator) reevaluateFollower() {
	members, otherNodes := r.Members.List(), map[uint16]bool{}
	var higherNodes, lowerNodes []uint16
	for _, m := range members {
		otherNodes[m.Node] = true
		if m.Reachable && m.Node > r.Node {
			higherNodes = append(higherNodes, m.Node)
		} else if m.Reachable && m.Node < r.Node {
			lowerNodes = append(lowerNodes, m.Node)
		} else if !m.Reachable {
			// A node that returns, for example after a restart, is a candidate immediately. The
			// cooldown is meant for nodes that respond to pings but fail to store replicas.
			delete(r.lastFailureTimeByNode, m.Node)
		}
	}
	delete(otherNodes, r.Node)
	r.isOnlyMember.Store(len(members) > 0 && len(otherNodes) == 0)

	oldestAge := r.WAL.Stats().OldestBacklogAge
	r.allStoredBelowID = message.MinIDAt(time.Now().Add(-oldestAge - storedIDMargin))

	r.mu.Lock()
	if r.follower.node != 0 && !slices.Equal(r.follower.lastQueuedOrphanBlockIDs, r.orphanedReplicaBlocks) {
		r.follower.unsentBlockIDs = append(r.follower.unsentBlockIDs, r.orphanedReplicaBlocks...)
		r.follower.lastQueuedOrphanBlockIDs = r.orphanedReplicaBlocks
	}
	r.reachablePeers = append(higherNodes, lowerNodes...)
	if r.formerFollowers == nil && len(members) > 0 {
		// Any other node may still hold replicas from before this node restarted.
		r.formerFollowers = otherNodes
	} else if len(members) > 0 {
		maps.DeleteFunc(r.formerFollowers, func(n uint16, _ bool) bool { return !otherNodes[n] })
	}
	r.mu.Unlock()

	latency := r.rpcLatencyByNode[r.follower.node]
	isFaster := func(n uint16) bool { return r.rpcLatencyByNode[n] < latency/2 }
	if latency > slowFollowerLatency && slices.ContainsFunc(r.followerCandidates(), isFaster) {
		r.dropFollower()
	}
}

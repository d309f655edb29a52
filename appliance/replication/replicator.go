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

	"forebay/raftstate/peernet"
	"forebay/raftstate/roster"
	"forebay/sink/retry"
	"forebay/wal"
	"forebay/wal/message"
)

const (
	checkInterval          = 250 * time.Millisecond
	autoStartLag           = time.Second            // with auto, copying begins when a message has waited so long for the store,
	autoStopDelay          = 10 * time.Second       // and ends when none has for so long
	rpcTimeout             = time.Second            // for an answer of the holder, and between two calls: it may have restarted without data
	failedPeerCooldown     = 10 * time.Second       // a node that has failed
	followerSilenceTimeout = 20 * time.Second       // well below ownerTimeout: see call
	slowFollowerLatency    = 100 * time.Millisecond // on average: another node becomes the holder if it takes less than half the time
	backlogPageBytes       = 256 << 10              // bytes of older blocks that are sent at once
	maxCommitDelay         = 3 * time.Millisecond   // between two commits, however slow the holder is
)

// Net is for calls between the nodes: see peernet.Net.
type Net interface {
	Call(ctx context.Context, node uint16, path string, body []byte) ([]byte, error)
	Handle(path string, h peernet.Handler)
}

// Config is what both sides work with.
type Config struct {
	Node         uint16
	Log          *wal.Log
	Net          Net
	Members      func() []roster.Member // of the group
	Logger       *slog.Logger
	IsStoreUp    func() bool                                  // reports whether the store answers
	StoreEntries func(context.Context, []message.Entry) error // gives messages to the store. An error means that it has not taken all
}

// rpcReplicate is the call with which an owner sends a head and the changes of its log. The answer is
// empty, unless this is the first call, the log is new, and the other node has copies of an earlier
// one. To find out, that node reads through its log.
const rpcReplicate = "wal/follow"

// header says how far the owner's log has come.
type header struct {
	LastIssued   message.ID      // the last ID of the log; zero if it is new
	StoredBefore message.ID      // the store has all messages before this one
	Now          message.Instant // on the timeline of the owner's log
	FirstContact bool            // the other node has not answered this process yet
}

// Replicator has another node, the holder, follow this node's log.
type Replicator struct {
	Config
	replicas       int // as in buffer.copies; less than 1 means auto
	wake           chan struct{}
	unreplicated   atomic.Bool  // see Alone
	syncedFollower atomic.Int32 // see Holder
	cleanupRounds  atomic.Int64 // how often all nodes that answer had no copies left to delete

	mu               sync.Mutex      // guards the following
	followerLatency  time.Duration   // how long the holder takes on average
	active           bool            // the log is to be copied now
	pending          *changeBatch    // go with the next call
	lastSent         *changeBatch    // went with the last one
	lastFinished     *changeBatch    // went with the last one that has ended
	reachablePeers   []uint16        // that can be reached, in the order in which they are asked to be the holder
	formerFollowers  map[uint16]bool // nodes that may still have copies, though they are not the holder; nil until the members are known
	previousWALFound bool            // other nodes have copies of an earlier log of this node
	orphans          []message.ID    // see adopt

	// Only Run's goroutine uses the following.
	follower     followerState
	lastFailure  map[uint16]time.Time     // when a node last failed
	lastResponse map[uint16]time.Time     // when a node with copies last answered
	latencies    map[uint16]time.Duration // how long a node takes on average
	storedBefore message.ID               // see head
	lastLagging  time.Time                // when a message last had to wait for the store
}

// followerState is what Run knows of the holder. The zero value means that there is none.
type followerState struct {
	node         uint16
	backlog      []message.ID // blocks that it doesn't have yet
	orphans      []message.ID // these of Copier.orphans were added to that
	lastResponse time.Time    // when it last answered
}

// changeBatch are sent with one call.
type changeBatch struct {
	data         []byte
	upTo         message.SeqPosition
	done         chan struct{} // closed when the holder has them, or no node takes copies
	unreplicated bool          // set before that: no node does
}

// NewReplicator returns a Copier that may be given to a log as its wal.Config.Copy. Everything else
// needs its Config, too.
func NewReplicator(replicas int) *Replicator {
	first := &changeBatch{done: make(chan struct{})}
	return &Replicator{replicas: replicas, wake: make(chan struct{}, 1), pending: first, lastSent: first, lastFinished: first,
		lastFailure: map[uint16]time.Time{}, lastResponse: map[uint16]time.Time{}, latencies: map[uint16]time.Duration{}}
}

// OnCommit is told what this node's log is about to commit: see wal.Config.Copy. If answers wait
// for the holder, commits begin no faster than it usually answers. More would not be answered
// sooner, but cost both nodes time.
func (r *Replicator) OnCommit(data []byte, upTo message.SeqPosition) (delay time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.pending.upTo = upTo
	if r.active || r.replicas == 2 {
		r.pending.data = append(r.pending.data, data...)
	}
	if r.replicas != 2 {
		return 0
	}
	r.wakeUp()
	return min(r.followerLatency, maxCommitDelay)
}

func (r *Replicator) wakeUp() {
	select {
	case r.wake <- struct{}{}:
	default:
	}
}

// WaitReplicated returns once two machines have the log up to a message, if answers are to wait for that. It
// returns false if no other node takes copies.
func (r *Replicator) WaitReplicated(id message.ID) bool {
	if r.replicas != 2 {
		return true
	}
	r.mu.Lock()
	batch := r.pending
	switch { // a later call than the first that had the message may still be under way
	case id.Compare(r.lastFinished.upTo.ID) <= 0:
		batch = r.lastFinished
	case id.Compare(r.lastSent.upTo.ID) <= 0:
		batch = r.lastSent
	}
	r.mu.Unlock()
	<-batch.done
	return !batch.unreplicated
}

// ConfirmChanges returns once the holder knows all changes so far. It returns false if another node may
// have copies as well, which does not know them.
func (r *Replicator) ConfirmChanges() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if batch := r.pending; r.active {
		r.mu.Unlock()
		r.wakeUp()
		<-batch.done
		r.mu.Lock()
	}
	return len(r.formerFollowers) == 0
}

// IsUnreplicated reports whether messages that another machine should have, too, are only on this one.
func (r *Replicator) IsUnreplicated() bool { return r.unreplicated.Load() }

// FollowerNode returns the node that has copies of the whole log. 0 means that none has, or that none is
// needed.
func (r *Replicator) FollowerNode() uint16 { return uint16(r.syncedFollower.Load()) }

// HasReplicasOfPreviousWAL reports whether other nodes have copies of an earlier log of this node. It gives them five
// seconds to answer.
func (r *Replicator) HasReplicasOfPreviousWAL(ctx context.Context) bool {
	for attempts, targetRound := 0, r.cleanupRounds.Load()+2; attempts < 20 && r.replicas != 1 && r.cleanupRounds.Load() < targetRound; attempts++ {
		_ = retry.Wait(ctx, checkInterval)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.previousWALFound
}

// setOrphans has blocks of other nodes copied together with this log, as no other node has them. It
// replaces those of the last call.
func (r *Replicator) setOrphans(blocks []message.ID) {
	r.mu.Lock()
	defer r.mu.Unlock()
	slices.SortFunc(blocks, message.ID.Compare)
	r.orphans = blocks
}

// Run copies the log until ctx ends. One call is under way at a time: what is written meanwhile
// goes with the next.
func (r *Replicator) Run(ctx context.Context) error {
	// A repeated request may be about a message from before the start. The first call counts for
	// all of these, or each would wait for a call of its own until something new is written.
	last := r.Log.LastIssued()
	r.mu.Lock()
	if r.pending.upTo.ID.IsZero() {
		r.pending.upTo = last
	}
	r.mu.Unlock()

	ticker := time.NewTicker(checkInterval)
	defer ticker.Stop()
	for ctx.Err() == nil {
		select {
		case <-r.wake:
		case <-ticker.C:
			r.updateFollowerChoice()
			r.cleanUpFormerFollowers(ctx)
		case <-ctx.Done():
		}
		r.mu.Lock()
		batch := r.pending
		r.lastSent, r.pending = batch, &changeBatch{upTo: batch.upTo, done: make(chan struct{})}
		r.mu.Unlock()
		batch.unreplicated = !r.replicateBatch(ctx, batch)
		r.mu.Lock()
		r.lastFinished = batch
		r.mu.Unlock()
		close(batch.done)
		if len(r.follower.backlog) > 0 {
			if remaining, err := r.sendPage(ctx, r.follower.node, r.follower.backlog); err == nil { // otherwise it is replaced soon
				r.follower.backlog = remaining
			}
			r.wakeUp()
		}
		synced := r.follower.node
		if len(r.follower.backlog) > 0 {
			synced = 0
		}
		r.syncedFollower.Store(int32(synced))
		r.unreplicated.Store(r.active && synced == 0)
	}
	r.pending.unreplicated = true
	close(r.pending.done)
	return nil
}

// replicateBatch sends changes to the holder. If that fails, another node becomes the holder. It returns
// false if there is none.
func (r *Replicator) replicateBatch(ctx context.Context, batch *changeBatch) bool {
	for r.active {
		if candidates := r.candidates(); r.follower.node == 0 && len(candidates) > 0 {
			r.follower = followerState{node: candidates[0], backlog: r.ownBlocks(ctx)}
			if !r.formerFollowers[candidates[0]] { // it has no copies yet
				r.lastResponse[candidates[0]] = time.Now()
			}
			r.Logger.Info("another node copies the log", "node", candidates[0], "blocks", len(r.follower.backlog))
		}
		if r.follower.node == 0 {
			return false
		}
		if len(batch.data) == 0 && time.Since(r.follower.lastResponse) < rpcTimeout || r.sendChanges(ctx, r.follower.node, batch.data) == nil {
			return true
		}
	}
	return r.replicas != 2 // with 2, copying begins with the first check
}

// candidates are the nodes that could become the holder in place of the present one.
func (r *Replicator) candidates() []uint16 {
	return slices.DeleteFunc(slices.Clone(r.reachablePeers), func(n uint16) bool {
		return n == r.follower.node || time.Since(r.lastFailure[n]) < failedPeerCooldown
	})
}

// ownBlocks are all blocks of this log, including those that Committing was told of.
func (r *Replicator) ownBlocks(ctx context.Context) []message.ID {
	err := r.Log.SelfCheck(ctx) // waits for the commit that is under way
	blocks, listErr := r.Log.ListBlocks()
	if err = cmp.Or(err, listErr); err != nil {
		r.Logger.Error("the log can't be copied", "err", err)
	}
	return blocks[r.Node]
}

func (r *Replicator) dropFollower() {
	r.mu.Lock()
	defer r.mu.Unlock()
	if n := r.follower.node; n != 0 {
		r.formerFollowers[n], r.lastFailure[n] = true, time.Now()
	}
	r.follower, r.followerLatency = followerState{}, 0
}

// sendChanges sends changes to a node. If the holder fails, it is dismissed.
func (r *Replicator) sendChanges(ctx context.Context, node uint16, data []byte) error {
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	start := time.Now()
	r.mu.Lock()
	lastSent := r.lastSent.upTo.ID // Committing changes it until the first changes are sent: see NewReplicator
	r.mu.Unlock()
	last := slices.MaxFunc([]message.ID{lastSent, r.Log.LastIssued().ID}, message.ID.Compare)
	body, err := binary.Append(nil, binary.BigEndian, header{last, r.storedBefore, r.Log.Now().Node, r.lastResponse[node].IsZero()})
	if err == nil {
		body, err = r.Net.Call(ctx, node, rpcReplicate, append(body, data...))
	}
	if err != nil {
		r.Logger.Info("a node does not copy the log", "node", node, "err", err)
		if node == r.follower.node {
			r.dropFollower()
		} else if ctx.Err() != nil { // a node that refuses may just not know this one yet
			r.lastFailure[node] = time.Now()
		}
		return err
	}
	if len(data) > 0 {
		r.latencies[node] += (time.Since(start) - r.latencies[node]) / 8
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if time.Since(r.lastResponse[node]) > followerSilenceTimeout { // it may have taken this node for lost, and had others copy what it has
		for _, m := range r.Members() {
			r.formerFollowers[m.Node] = true
		}
		delete(r.formerFollowers, r.Node)
	}
	r.lastResponse[node] = time.Now()
	r.previousWALFound = r.previousWALFound || len(body) > 0
	if node == r.follower.node {
		delete(r.formerFollowers, node)
		r.follower.lastResponse, r.followerLatency = time.Now(), r.latencies[node]
	}
	return nil
}

// sendPage sends the first blocks of a list to the holder, or has another node delete its copies of
// them. It returns the rest.
func (r *Replicator) sendPage(
	ctx context.Context, node uint16, blocks []message.ID,
) (remaining []message.ID, err error) {
	var page []byte
	for ; len(blocks) > 0 && len(page) < backlogPageBytes; blocks = blocks[1:] {
		if node != r.follower.node {
			page = wal.AppendBlockDeletion(page, blocks[0])
			continue
		}
		entries, block, err := r.Log.ReadBlock(blocks[0])
		if err != nil {
			return blocks, err
		}
		needed := blocks[0].Node() != node // a node takes no copies of a log that it has lost
		if blocks[0].Node() == r.Node {
			needed = slices.ContainsFunc(entries, func(e message.Entry) bool { return r.Log.ContainsSequence(e.Seq) })
		}
		if needed {
			page = append(page, block...)
		}
	}
	return blocks, r.sendChanges(ctx, node, page)
}

// cleanUpFormerFollowers has former holders delete their copies, once the present one or the store has
// everything.
func (r *Replicator) cleanUpFormerFollowers(ctx context.Context) {
	candidates := r.candidates()
	if r.active && (r.follower.node == 0 && len(candidates) > 0 || len(r.follower.backlog) > 0) {
		return
	}
	for _, n := range candidates {
		if !r.formerFollowers[n] {
			continue
		}
		blocks, err := r.sendPage(ctx, n, r.ownBlocks(ctx))
		for err == nil && len(blocks) > 0 {
			blocks, err = r.sendPage(ctx, n, blocks)
		}
		if err == nil {
			r.mu.Lock()
			delete(r.formerFollowers, n)
			r.mu.Unlock()
		}
	}
	if !slices.ContainsFunc(r.candidates(), func(n uint16) bool { return r.formerFollowers[n] }) {
		r.cleanupRounds.Add(1)
	}
}

// updateFollowerChoice finds out which nodes could be the holder, and whether there is to be one.
func (r *Replicator) updateFollowerChoice() {
	if r.replicas == 1 {
		return
	}
	members, others := r.Members(), map[uint16]bool{}
	var higher, lower []uint16
	for _, m := range members {
		others[m.Node] = true
		if m.Reachable && m.Node > r.Node {
			higher = append(higher, m.Node)
		} else if m.Reachable && m.Node < r.Node {
			lower = append(lower, m.Node)
		}
	}
	delete(others, r.Node)
	oldest := r.Log.Stats().OldestAge
	r.storedBefore = message.MinIDAt(time.Now().Add(-oldest - autoStopDelay))
	r.mu.Lock()
	if oldest > autoStartLag || len(r.orphans) > 0 {
		r.lastLagging = time.Now()
	}
	if r.follower.node != 0 && !slices.Equal(r.follower.orphans, r.orphans) {
		r.follower.backlog, r.follower.orphans = append(r.follower.backlog, r.orphans...), r.orphans
	}
	r.reachablePeers = append(higher, lower...)
	if r.formerFollowers == nil && len(members) > 0 {
		r.formerFollowers = others // each may have copies that an earlier process sent
	} else if len(members) > 0 {
		maps.DeleteFunc(r.formerFollowers, func(n uint16, _ bool) bool { return !others[n] })
	}
	r.active = r.replicas == 2 || len(others) > 0 && time.Since(r.lastLagging) < autoStopDelay
	r.mu.Unlock()
	latency := r.latencies[r.follower.node]
	isFaster := func(n uint16) bool { return r.latencies[n] < latency/2 }
	if !r.active || latency > slowFollowerLatency && slices.ContainsFunc(r.candidates(), isFaster) {
		r.dropFollower()
	}
}

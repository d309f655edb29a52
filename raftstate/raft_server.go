package raftstate

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"forebay/raftstate/limiter"
	"forebay/raftstate/storage"
)

const (
	snapshotCheckInterval = 30 * time.Second // how often Raft checks whether a snapshot is due
	// maxAppendEntries is how many Raft log entries are sent to a lagging follower at once.
	maxAppendEntries = 256
	// electionTimeoutDuringCatchUp is Raft's election timeout and heartbeat timeout while this node
	// catches up with the Raft log.
	electionTimeoutDuringCatchUp = time.Minute
)

// errRaftTimeout means that a Raft operation did not complete in time. It may still complete later.
var errRaftTimeout = errors.New("raft operation timed out")

// raftServer is the local Raft instance and its storage. Raft is not started until the node has
// bootstrapped or joined a cluster.
type raftServer struct {
	cfg         Config
	raftStorage *storage.Storage
	watchdog    *storage.WatchdogLogStore // wraps all of Raft's disk writes

	raft       *raft.Raft
	started    atomic.Bool   // true once the raft field is set and Raft is running
	catchingUp atomic.Bool   // the node joined without Raft state and has not caught up yet
	clock      limiter.Clock // timestamps commands while this node is the leader

	purgeMu sync.Mutex // serializes calls of purgeHistory

	pendingFutures sync.WaitGroup // goroutines that are waiting for a Raft future
	mu             sync.RWMutex   // guards closed; read-locked while adding to pendingFutures
	closed         bool
}

// start starts Raft. The Raft directory must already belong to a cluster.
func (r *raftServer) start(machine raft.FSM, t raft.Transport) error {
	conf := raftConfig(r.cfg)
	if r.catchingUp.Load() {
		// Use a long election timeout while this node catches up with the Raft log. The first
		// entries of the Raft log may list this node as the only voter. If the node elected itself
		// based on those entries, it would roll back everything that the cluster committed after
		// them.
		conf.HeartbeatTimeout, conf.ElectionTimeout = electionTimeoutDuringCatchUp, electionTimeoutDuringCatchUp
	}

	err := storage.CatchCorruptionPanic(r.raftStorage.LogPath(), func() (err error) {
		r.raft, err = raft.NewRaft(conf, machine, r.watchdog, r.watchdog, r.raftStorage.Snapshots, t)
		return err
	})
	switch storageErr := r.watchdog.LastError(); {
	case err == nil:
		r.watchdog.RaftStarted.Store(true)
	case storageErr != nil: // NewRaft failed to write the current term, which is its only write
		return fmt.Errorf("write %s: %w; check the disk, then restart the node",
			r.raftStorage.LogPath(), storageErr)
	// NewRaft writes nothing but the term, and the previous case handles a failure of that write.
	// Any other error comes from a read, and therefore means corruption.
	case !errors.As(err, new(*storage.CorruptError)):
		return &storage.CorruptError{Path: r.raftStorage.LogPath(), Err: err}
	default:
		return err
	}

	r.started.Store(true)
	if n := len(r.servers()); r.cfg.Cluster.isStandalone() && n > 1 {
		return errors.Join(fmt.Errorf("%s holds the state of a %d-node cluster, but "+
			"cluster.listen is empty: set it, or make this node standalone with `forebay cluster "+
			"recover`", r.raftStorage.Dir, n), r.raft.Shutdown().Error())
	}
	return nil
}

func raftConfig(cfg Config) *raft.Config {
	conf := raft.DefaultConfig()
	conf.LocalID = serverID(cfg.NodeID)
	conf.HeartbeatTimeout, conf.ElectionTimeout, conf.LeaderLeaseTimeout = heartbeatTimeout, heartbeatTimeout,
		heartbeatTimeout/2
	// Disable pre-vote on a standalone node, which has no peers to ask. With pre-vote enabled, the
	// election could time out while the node is still writing its own vote to a slow disk.
	conf.PreVoteDisabled = cfg.Cluster.isStandalone()
	// A node that is removed from the cluster keeps running. It reports that it is not a member
	// until an operator stops the node or adds it to the cluster again.
	conf.ShutdownOnRemove = false
	// A node that joins without state receives the latest snapshot, and then all later Raft log
	// entries in batches. Each batch can take a large fraction of a second on a busy machine. To
	// keep the number of batches small, take snapshots often and allow large batches.
	conf.SnapshotThreshold, conf.TrailingLogs = cfg.SnapshotThreshold, cfg.SnapshotThreshold/2
	conf.SnapshotInterval, conf.MaxAppendEntries = snapshotCheckInterval, maxAppendEntries
	// BatchApplyCh would make Raft's apply channel buffered. Commands that were still in that
	// buffer at shutdown would never get a result.
	conf.BatchApplyCh = false
	conf.NoLegacyTelemetry = true
	// Turn off hclog's own output. Raft's log lines reach slog through raftLogSink.
	log := hclog.NewInterceptLogger(&hclog.LoggerOptions{Level: hclog.Off})
	log.RegisterSink(raftLogSink{cfg.Logger})
	conf.Logger = log
	return conf
}

// markCaughtUp restores the normal election timeouts once the node has caught up with the Raft log.
// raftServer.start sets longer timeouts for a node that joins without Raft state.
func (r *raftServer) markCaughtUp() {
	if r.catchingUp.Swap(false) {
		defaultConfig, reloadableConfig := raftConfig(r.cfg), r.raft.ReloadableConfig()
		reloadableConfig.HeartbeatTimeout = defaultConfig.HeartbeatTimeout
		reloadableConfig.ElectionTimeout = defaultConfig.ElectionTimeout
		_ = r.raft.ReloadConfig(reloadableConfig) // fails only for invalid values
	}
}

func serverID(node uint16) raft.ServerID { return raft.ServerID(strconv.Itoa(int(node))) }

func parseNodeID(id raft.ServerID) uint16 {
	n, _ := strconv.ParseUint(string(id), 10, 16)
	return uint16(n)
}

// servers returns the servers in this node's copy of the Raft configuration, keyed by node ID. The
// map is empty if the node has no Raft state. It is also empty if the node has just joined a
// cluster and has not received the configuration yet.
func (r *raftServer) servers() map[uint16]raft.Server {
	list := r.raftStorage.Members
	if r.started.Load() {
		// GetConfiguration returns an already resolved future, so this call never blocks.
		list = r.raft.GetConfiguration().Configuration().Servers
	}
	serversByNode := map[uint16]raft.Server{}
	for _, s := range list {
		serversByNode[parseNodeID(s.ID)] = s
	}
	return serversByNode
}

func (r *raftServer) members() []uint16 { return slices.Collect(maps.Keys(r.servers())) }

func (r *raftServer) voters() (nodes []uint16) {
	for node, s := range r.servers() {
		if s.Suffrage == raft.Voter {
			nodes = append(nodes, node)
		}
	}
	return nodes
}

// MemberCount returns the number of cluster members known to this node. It is at least 1.
func (r *raftServer) MemberCount() int { return max(1, len(r.servers())) }

// Leader returns the ID of the current leader, or 0 if this node knows of none.
func (r *raftServer) Leader() uint16 {
	if !r.started.Load() {
		return 0
	}
	_, id := r.raft.LeaderWithID()
	return knownLeaderID(r.raft.State(), id)
}

// knownLeaderID returns the leader that Raft reports, or 0 if this node is a candidate. A
// candidate's report is ignored because it can be stale. During a leadership transfer, the old
// leader's last heartbeat may arrive after the old leader's TimeoutNow request. Raft then keeps
// reporting the old leader for as long as this node is a candidate, which may be forever.
func knownLeaderID(state raft.RaftState, id raft.ServerID) uint16 {
	if state == raft.Candidate {
		return 0
	}
	return parseNodeID(id)
}

func (r *raftServer) isLeader() bool { return r.started.Load() && r.raft.State() == raft.Leader }

// isActiveLeader reports whether this node is the leader and Node.prepareAsLeader has started the
// cluster clock for the current term.
func (r *raftServer) isActiveLeader() bool {
	if !r.isLeader() {
		return false
	}
	_, ok := r.clock.ClusterTimeMillis(r.raft.CurrentTerm())
	return ok
}

// awaitFuture runs wait, which blocks on a Raft future, and returns its error. Futures have no
// deadline and Raft may never resolve them, so awaitFuture returns errRaftTimeout if ctx is done
// first.
func (r *raftServer) awaitFuture(ctx context.Context, wait func() error) error {
	r.mu.RLock()
	if r.closed {
		r.mu.RUnlock()
		return ErrClosed
	}
	result := make(chan error, 1)
	r.pendingFutures.Go(func() { result <- wait() })
	r.mu.RUnlock()
	select {
	case err := <-result:
		return err
	case <-ctx.Done():
		return errRaftTimeout
	}
}

func (r *raftServer) isClosed() bool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.closed
}

// markClosed makes all later calls to awaitFuture fail with ErrClosed. It reports whether this is
// the first call.
func (r *raftServer) markClosed() (wasOpen bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	wasOpen = !r.closed
	r.closed = true
	return wasOpen
}

// raftLogSink forwards the Raft library's log output to slog. The library logs some warnings even
// on a healthy standalone node. Its warnings are therefore logged at the info level, and its info
// messages at the debug level.
type raftLogSink struct{ logger *slog.Logger }

// noisyRaftMessages are errors that Raft logs many times per second while a peer is unreachable or
// is receiving a snapshot. They are logged at debug level, because peerSet.recordReachability
// already logs the outage once.
var noisyRaftMessages = []string{"failed to get log", "failed to appendEntries to", "failed to heartbeat to",
	"failed to contact",
	"failed to make requestVote RPC"}

func (s raftLogSink) Accept(_ string, level hclog.Level, msg string, args ...any) {
	slogLevel := slog.LevelInfo + slog.Level(4*(level-hclog.Warn))
	if level == hclog.Error {
		slogLevel = slog.LevelError
	}
	if slices.Contains(noisyRaftMessages, msg) {
		slogLevel = slog.LevelDebug
	}
	// An hclog.Format value is a format string with arguments, which slog would print as a raw
	// slice.
	formatted := make([]any, len(args))
	for i, a := range args {
		if f, ok := a.(hclog.Format); ok && len(f) > 0 {
			a = fmt.Sprintf(fmt.Sprint(f[0]), f[1:]...)
		}
		formatted[i] = a
	}
	s.logger.Log(context.Background(), slogLevel, "raft: "+msg, formatted...)
}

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
	snapshotCheckInterval  = 30 * time.Second // how often raft looks whether it is time for a snapshot
	maxAppendEntries       = 256              // how many entries a node that is behind gets at a time
	catchUpElectionTimeout = time.Minute      // how long a node that has not caught up waits for a leader before it wants to lead
)

// errRaftTimeout means that raft has not answered in time. It may still do what it was asked.
var errRaftTimeout = errors.New("no answer in time")

// raftServer is raft on this node, with its disk. Raft does not run while the node is empty.
type raftServer struct {
	cfg      Config
	disk     *storage.Storage
	watchdog *storage.Watchdog // raft writes to the disk through it

	raft       *raft.Raft
	started    atomic.Bool   // raft is set and runs
	catchingUp atomic.Bool   // the node joined as an empty one and has not caught up yet
	clock      limiter.Clock // stamps commands while this node leads

	pendingFutures sync.WaitGroup // goroutines that wait for an answer of raft
	mu             sync.RWMutex   // guards closed; held for reading where waits grows
	closed         bool
}

// start starts raft on the disk, which must belong to a group.
func (r *raftServer) start(machine raft.FSM, t raft.Transport) error {
	conf := raftConfig(r.cfg)
	if r.catchingUp.Load() {
		// The first entries of the log may name this node as the only voter. If it elected itself
		// because of them, it would undo everything that the group has done since.
		conf.HeartbeatTimeout, conf.ElectionTimeout = catchUpElectionTimeout, catchUpElectionTimeout
	}
	err := storage.RecoverCorruption(r.disk.LogPath(), func() (err error) {
		r.raft, err = raft.NewRaft(conf, machine, r.watchdog, r.watchdog, r.disk.Snapshots, t)
		return err
	})
	switch failure := r.watchdog.LastError(); {
	case err == nil:
		r.watchdog.Running.Store(true)
	case failure != nil: // raft writes its term
		return fmt.Errorf("write %s: %w; see to its disk, then start again", r.disk.LogPath(), failure)
	case !errors.As(err, new(*storage.CorruptError)): // apart from that write, raft only reads before it runs
		return &storage.CorruptError{Path: r.disk.LogPath(), Err: err}
	default:
		return err
	}
	r.started.Store(true)
	if n := len(r.servers()); r.cfg.Cluster.isStandalone() && n > 1 {
		return errors.Join(fmt.Errorf("%s holds the state of a group of %d nodes, and cluster.listen is empty: set it, "+
			"or make this node a group of its own with `forebay cluster recover`", r.disk.Dir, n), r.raft.Shutdown().Error())
	}
	return nil
}

func raftConfig(cfg Config) *raft.Config {
	conf := raft.DefaultConfig()
	conf.LocalID = serverID(cfg.NodeID)
	conf.HeartbeatTimeout, conf.ElectionTimeout, conf.LeaderLeaseTimeout = heartbeatTimeout, heartbeatTimeout, heartbeatTimeout/2
	// A group of one asks nobody before an election. Raft's time for it would run while the node
	// writes its own vote to a slow disk.
	conf.PreVoteDisabled = cfg.Cluster.isStandalone()
	// A node that was removed keeps running, and says that it was, until it is stopped or added
	// again.
	conf.ShutdownOnRemove = false
	// A node that was replaced gets the last snapshot and then all later entries, batch by batch.
	// On a busy machine a batch takes a good part of a second.
	conf.SnapshotThreshold, conf.TrailingLogs = cfg.SnapshotThreshold, cfg.SnapshotThreshold/2
	conf.SnapshotInterval, conf.MaxAppendEntries = snapshotCheckInterval, maxAppendEntries
	// With a buffered channel, commands that are in it at shutdown would never be answered.
	conf.BatchApplyCh = false
	conf.NoLegacyTelemetry = true
	log := hclog.NewInterceptLogger(&hclog.LoggerOptions{Level: hclog.Off}) // writes nothing itself
	log.RegisterSink(raftLogSink{cfg.Logger})
	conf.Logger = log
	return conf
}

// markCaughtUp has a node that joined as an empty one take part in elections like any other.
func (r *raftServer) markCaughtUp() {
	if r.catchingUp.Swap(false) {
		defaults, reloadable := raftConfig(r.cfg), r.raft.ReloadableConfig()
		reloadable.HeartbeatTimeout, reloadable.ElectionTimeout = defaults.HeartbeatTimeout, defaults.ElectionTimeout
		_ = r.raft.ReloadConfig(reloadable) // it only refuses invalid values
	}
}

func serverID(node uint16) raft.ServerID { return raft.ServerID(strconv.Itoa(int(node))) }

func parseNodeID(id raft.ServerID) uint16 {
	n, _ := strconv.ParseUint(string(id), 10, 16)
	return uint16(n)
}

// servers returns the members by node, as this node knows them. A node that is empty or has just
// joined knows none.
func (r *raftServer) servers() map[uint16]raft.Server {
	list := r.disk.Members
	if r.started.Load() {
		list = r.raft.GetConfiguration().Configuration().Servers // this future is complete when raft returns it
	}
	byNode := map[uint16]raft.Server{}
	for _, s := range list {
		byNode[parseNodeID(s.ID)] = s
	}
	return byNode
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

// Size returns how many members the group has, as far as this node knows. It is at least 1.
func (r *raftServer) Size() int { return max(1, len(r.servers())) }

// Leader returns the node that leads the group, as far as this one knows. 0 means that it knows of
// none.
func (r *raftServer) Leader() uint16 {
	if !r.started.Load() {
		return 0
	}
	_, id := r.raft.LeaderWithID()
	return effectiveLeader(r.raft.State(), id)
}

// effectiveLeader returns the leader that raft names, unless this node is a candidate. When the leadership
// is transferred to a node, the old leader's last heartbeat may arrive after the call to stand for
// election. Raft then names the old leader for as long as the node is a candidate, which may be for
// ever.
func effectiveLeader(state raft.RaftState, id raft.ServerID) uint16 {
	if state == raft.Candidate {
		return 0
	}
	return parseNodeID(id)
}

func (r *raftServer) isLeader() bool { return r.started.Load() && r.raft.State() == raft.Leader }

// isActiveLeader reports whether this node leads and Group.lead has made it fit for that.
func (r *raftServer) isActiveLeader() bool {
	if !r.isLeader() {
		return false
	}
	_, ok := r.clock.Stamp(r.raft.CurrentTerm())
	return ok
}

// awaitFuture runs wait, which waits for a future of raft, and returns its error. Futures know no
// deadline, and raft may never answer them, so await returns errRaftTimeout when ctx ends first.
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

// markClosed has await refuse from now on. It reports whether it is the first call.
func (r *raftServer) markClosed() (first bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	first = !r.closed
	r.closed = true
	return first
}

// raftLogSink hands raft's log lines to slog. Warnings become infos, as a group of one always causes
// some.
type raftLogSink struct{ logger *slog.Logger }

// noisyRaftMessages are errors that raft logs many times a second while another node is away or gets a
// snapshot. The log already has one line that says so (peers.record).
var noisyRaftMessages = []string{"failed to get log", "failed to appendEntries to", "failed to heartbeat to", "failed to contact",
	"failed to make requestVote RPC"}

func (s raftLogSink) Accept(_ string, level hclog.Level, msg string, args ...any) {
	slogLevel := slog.LevelInfo + slog.Level(4*(level-hclog.Warn))
	if level == hclog.Error {
		slogLevel = slog.LevelError
	}
	if slices.Contains(noisyRaftMessages, msg) {
		slogLevel = slog.LevelDebug
	}
	// hclog's values may be formats with arguments, which slog would print as a structure.
	formatted := make([]any, len(args))
	for i, a := range args {
		if f, ok := a.(hclog.Format); ok && len(f) > 0 {
			a = fmt.Sprintf(fmt.Sprint(f[0]), f[1:]...)
		}
		formatted[i] = a
	}
	s.logger.Log(context.Background(), slogLevel, "raft: "+msg, formatted...)
}

package raftstate

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/hashicorp/raft"

	"forebay/raftstate/breaker"
	"forebay/raftstate/peernet"
	"forebay/raftstate/rejection"
)

const (
	leaderInitRetryInterval = time.Second // the pause after a new leader has failed to become fit for that
	shutdownDrainTimeout    = time.Second // how long raft gets to answer what it was asked before it stops
)

// Node is this node's part of the replicated state. It is safe for concurrent use. Open makes one,
// Run keeps it going and Close ends it. Changes need Run.
type Node struct {
	*replicatedState
	Access    *Access
	Endpoints *Endpoints
	Plans     *Plans
	Limits    *Limits
	Database  *Database
	Members   *Members
	Breakers  *breaker.Registry // this node's; they follow what the group knows of them
	Net       *peernet.Net      // calls between the nodes

	cfg          Config
	readiness    *readiness
	bootstrapper bootstrapper
}

// Open opens the state in cfg.Dir. If there is none yet, Run founds a group or joins one, as
// cfg.Cluster says. The error is a *storage.CorruptError if a file cannot be read, and wraps
// storage.ErrInUse while another process has the directory.
func Open(cfg Config) (*Node, error) {
	cfg = cfg.withDefaults()
	disk, diskState, err := openStorage(&cfg)
	if err != nil {
		return nil, err
	}
	halted, halt := context.WithCancelCause(context.Background())
	context.AfterFunc(halted, func() { cfg.Fatal(context.Cause(halted)) }) // once, with the first reason
	r := &raftServer{cfg: cfg, disk: disk, watchdog: disk.NewWatchdog(halt)}
	p := newPeers(cfg, r)
	if err := p.openNet(peernet.BackupInfo{Index: diskState.Index, ClusterID: diskState.ClusterID}); err != nil {
		return nil, errors.Join(fmt.Errorf("open raft state: %w", err), disk.Close())
	}
	n := newNode(p, halted, halt)
	if disk.HasState {
		n.readiness.useDiskState(diskState)
		err = n.startRaft()
	} else {
		n.bootstrapper.backup = diskState
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("open raft state: %w", err), n.Net.Close(), disk.Close())
	}
	n.Net.Serve()
	return n, nil
}

// newNode makes the parts of a group. Each needs only those before it.
func newNode(p *peerSet, halted context.Context, halt context.CancelCauseFunc) *Node {
	cfg, r := p.cfg, p.server
	breakers := breaker.New(breaker.Config{Node: cfg.NodeID, Members: r.members,
		Settings: cfg.Settings.CircuitBreaker, Logger: cfg.Logger, Registerer: cfg.Registerer})
	s := &replicatedState{fsm: newFSM(halt, newMetrics(cfg.Registerer)), firstReady: make(chan struct{}), server: r, peers: p, halted: halted}
	s.fsm.logger = cfg.Logger
	s.visible.Store(s.fsm)
	return &Node{
		replicatedState: s,
		Access:          &Access{s},
		Endpoints:       &Endpoints{s},
		Plans:           &Plans{s},
		Limits:          &Limits{s, p},
		Database:        &Database{s, p},
		Members:         &Members{raftServer: r, peers: p, state: s},
		Breakers:        breakers,
		Net:             p.net,
		cfg:             cfg,
		readiness:       &readiness{state: s, server: r, peers: p, breakers: breakers},
		bootstrapper:    bootstrapper{cfg: cfg, disk: r.disk, peers: p},
	}
}

// startRaft starts raft on a disk that belongs to a group. From then on, this node answers the others.
func (n *Node) startRaft() error {
	n.Net.SetIncarnationID(n.server.disk.IncarnationID)
	t := &transport{peers: n.peers, incoming: make(chan raft.RPC, 1)}
	if err := n.server.start(n.fsm, t); err != nil {
		return err
	}
	if n.cfg.Cluster.isStandalone() { // the node would first wait for the heartbeat of a leader, and nobody else can lead
		startElection := &raft.TimeoutNowRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}}
		t.incoming <- raft.RPC{Command: startElection, RespChan: make(chan raft.RPCResponse, 1)}
	}
	registerRaftRPC[raft.AppendEntriesRequest](t)
	registerRaftRPC[raft.RequestVoteRequest](t)
	registerRaftRPC[raft.RequestPreVoteRequest](t)
	registerRaftRPC[raft.InstallSnapshotRequest](t)
	registerRaftRPC[raft.TimeoutNowRequest](t)
	n.Net.Handle(rpcPropose, n.handlePropose)
	n.Net.Handle(rpcLease, n.Limits.handleLease)
	n.Net.Handle(rpcCheckClaim, n.Database.handleCheckClaim)
	n.Net.Handle(rpcPing, n.handlePing)
	n.Net.Handle(rpcJoin, n.Members.handleJoin)
	n.Net.Handle(rpcMembershipChange, n.Members.handleChange)
	n.Net.Handle(rpcMissingAccounts, n.Access.handleMissingAccounts)
	return n.bootstrapper.discardBackup()
}

// Run keeps the group going until ctx ends. An empty node first enters a group.
func (n *Node) Run(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	wg.Go(func() { n.Breakers.Run(ctx, n.proposeBreakerReport) })
	if !n.server.started.Load() {
		joined, err := n.bootstrapper.bootstrapOrJoin(ctx)
		if joined && err == nil {
			err = n.startRaft()
		}
		if !joined || err != nil {
			return err
		}
	}
	if !n.cfg.Cluster.isStandalone() {
		wg.Go(func() { n.runPingLoop(ctx) })
	}
	wg.Go(func() { n.Access.reportKeyUsage(ctx) })

	var retry <-chan time.Time
	for {
		select {
		case <-ctx.Done():
			n.Members.transferOnShutdown()
			return nil
		case isLeader := <-n.server.raft.LeaderCh():
			retry = nil
			n.fsm.metrics.isLeader.Set(0)
			if !isLeader {
				n.cfg.Logger.Warn("raft: this node does not lead any more")
				continue
			}
		case <-retry:
		}
		err := n.initLeader(ctx)
		select {
		case <-n.halted.Done(): // another try would fail for the same reason
			<-ctx.Done()
			return nil
		default:
		}
		if err != nil && ctx.Err() == nil {
			n.cfg.Logger.Error("raft: taking the lead failed, trying again", "error", err, "retry_in", leaderInitRetryInterval)
			retry = time.After(leaderInitRetryInterval)
		}
	}
}

// initLeader makes a new leader fit to serve: it applies the whole log, sets the clock by it, and
// proposes the first settings.
func (n *Node) initLeader(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	r := n.server
	// The term is read first. If it ends meanwhile, the barrier may hold for a later term, and the
	// clock is then set for one that is over, in which nobody uses it.
	term := r.raft.CurrentTerm()
	err := r.awaitFuture(ctx, func() error { return r.raft.Barrier(commandTimeout).Error() })
	if errors.Is(err, raft.ErrLeadershipTransferInProgress) && n.Members.transfersInFlight.Load() == 0 {
		n.fsm.fatal(errors.New("raft has not noticed the end of a transfer of the leadership, and would refuse all changes: " +
			"a new start mends it"))
	}
	if err != nil {
		return fmt.Errorf("apply the log: %w", err)
	}
	n.fsm.mu.RLock()
	stamp, err := n.fsm.Stamp, n.fsm.corruptErr
	n.fsm.mu.RUnlock()
	if err != nil {
		return err
	}
	r.clock.Reset(stamp, term)
	// The settings belong to the group. What this node was started with must not undo what has been
	// agreed since, only because the node comes to lead. So a group of several takes them from its
	// first leader alone, and a group of one from each start.
	standaloneStart := n.cfg.Cluster.isStandalone() && !n.ready.Load()
	if !n.fsm.publishedSettings.Load().IsSet() || standaloneStart && !n.cfg.KeepSettings {
		changedBy := fmt.Sprintf("node %d", n.cfg.NodeID)
		if err := n.Plans.Configure(ctx, n.cfg.Settings, changedBy); err != nil {
			return err
		}
	}
	n.fsm.metrics.isLeader.Set(1)
	n.cfg.Logger.Info("raft: this node leads", "term", term)
	n.readiness.becomeReady()
	return nil
}

// runPingLoop pings the other nodes once a heartbeat, and does what follows from their answers.
func (n *Node) runPingLoop(ctx context.Context) {
	throttle := logThrottle{lastLogged: time.Now()} // a usual start is over before the first reminder
	for {
		n.peers.pingAll(ctx, n.peers.otherNodes(), pingTimeout)
		n.readiness.evaluate()
		if r := n.server.raft; !n.ready.Load() && throttle.shouldLog("") {
			n.cfg.Logger.Warn("raft: this node is not ready: "+n.readiness.notReadyReason(),
				"applied_index", r.AppliedIndex(), "last_index", r.LastIndex())
		}
		interval := heartbeatTimeout
		if !n.ready.Load() || n.server.isLeader() && n.Members.reconcile(ctx) {
			interval = min(interval, fastPingInterval)
		}
		if !n.peers.waitForNextPing(ctx, interval) {
			return
		}
	}
}

func (n *Node) handlePing(_ context.Context, from uint16, body []byte) ([]byte, error) {
	var req ping
	if err := json.Unmarshal(body, &req); err != nil {
		return nil, fmt.Errorf("read ping: %w", err)
	}
	n.peers.update(from, func(info *peerInfo) { info.address = req.Address })
	if n.peers.isUnreachable(from) {
		n.peers.pingNow()
	}
	r, members := n.server, n.server.members()
	resp := pong{Node: n.cfg.NodeID, Leader: r.Leader(), Term: r.raft.CurrentTerm(), LastIndex: r.raft.LastIndex(),
		AppliedIndex: r.raft.AppliedIndex(), CommandIndex: n.fsm.publishedIndex.Load(), MaxCommandVersion: maxCommandVersion,
		Members: members, SenderIsMember: slices.Contains(members, from), IncarnationID: r.disk.IncarnationID, ClusterID: n.ClusterID(),
		IsActiveLeader: r.isActiveLeader(), PingSentAt: req.SentAt, Clock: time.Now()}
	if resp.SenderIsMember && n.cfg.Summary != nil {
		resp.Summary = n.cfg.Summary()
	}
	return json.Marshal(resp)
}

// proposeBreakerReport tells the group which gates have closed or opened on this node.
func (n *Node) proposeBreakerReport(ctx context.Context, r breaker.Report) error {
	if !n.ready.Load() {
		return ErrNotReady
	}
	_, err := n.propose(ctx, "breaker_report", r)
	return err
}

// ForceBreaker has the breaker of a service open or closed on all nodes, also after restarts, until
// an operator sets it to auto.
func (n *Node) ForceBreaker(
	ctx context.Context, service string, mode breaker.Mode, operator string,
) error {
	if !n.Breakers.Has(service) {
		return rejection.New(rejection.NotFound, "there is no breaker "+service+"; `forebay breaker list` shows those there are")
	}
	return n.execute(ctx, "breaker_force", breaker.Override{Service: service, Mode: mode, Operator: operator, At: wallClock()})
}

// LastIndexAtOpen returns the index of the last entry that the directory had when it was opened. If that is
// below what Status.Applied has ever been, the directory is an older copy.
func (n *Node) LastIndexAtOpen() uint64 { return n.server.disk.LastIndex }

// Close stops raft and closes the log, after Run has returned. It waits for a disk that hangs.
func (n *Node) Close() error {
	r := n.server
	if !r.markClosed() {
		return nil
	}
	drained := make(chan struct{})
	go func() { r.pendingFutures.Wait(); close(drained) }() // joined below
	select {                                                // while raft shuts down, it never answers for an entry that is committed
	case <-drained:
	case <-time.After(shutdownDrainTimeout):
	}
	var err error
	if r.started.Load() {
		err = r.raft.Shutdown().Error()
	}
	err = errors.Join(err, n.Net.Close())
	<-drained
	if err = errors.Join(err, r.disk.Close()); err != nil {
		return fmt.Errorf("close raft state: %w", err)
	}
	return nil
}

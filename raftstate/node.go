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
	leadRetry   = time.Second // the pause after a new leader has failed to become fit for that
	answerLimit = time.Second // how long raft gets to answer what it was asked before it stops
)

// Group is this node's part of the replicated state. It is safe for concurrent use. Open makes one,
// Run keeps it going and Close ends it. Changes need Run.
type Group struct {
	*shared
	Access    *Access
	Endpoints *Endpoints
	Plans     *Plans
	Limits    *Limits
	Database  *Database
	Members   *Members
	Gates     *breaker.Registry // this node's; they follow what the group knows of them
	Net       *peernet.Net      // calls between the nodes

	cfg       Config
	readiness *readiness
	founding  founding
}

// Open opens the state in cfg.Dir. If there is none yet, Run founds a group or joins one, as
// cfg.Cluster says. The error is a *storage.CorruptError if a file cannot be read, and wraps
// storage.ErrInUse while another process has the directory.
func Open(cfg Config) (*Group, error) {
	cfg = cfg.withDefaults()
	disk, past, err := openDisk(&cfg)
	if err != nil {
		return nil, err
	}
	halted, halt := context.WithCancelCause(context.Background())
	context.AfterFunc(halted, func() { cfg.Fatal(context.Cause(halted)) }) // once, with the first reason
	r := &replica{cfg: cfg, disk: disk, watch: disk.NewWatchdog(halt)}
	p := newPeers(cfg, r)
	if err := p.open(peernet.BackupInfo{Index: past.Index, OriginID: past.Origin}); err != nil {
		return nil, errors.Join(fmt.Errorf("open raft state: %w", err), disk.Close())
	}
	g := assemble(p, halted, halt)
	if disk.HasState {
		g.readiness.recall(past)
		err = g.start()
	} else {
		g.founding.past = past
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("open raft state: %w", err), g.Net.Close(), disk.Close())
	}
	g.Net.Serve()
	return g, nil
}

// assemble makes the parts of a group. Each needs only those before it.
func assemble(p *peers, halted context.Context, halt context.CancelCauseFunc) *Group {
	cfg, r := p.cfg, p.replica
	gates := breaker.New(breaker.Config{Node: cfg.NodeID, Members: r.members,
		Settings: cfg.Settings.CircuitBreaker, Logger: cfg.Logger, Registerer: cfg.Registerer})
	s := &shared{fsm: newFSM(halt, newMetrics(cfg.Registerer)), first: make(chan struct{}), replica: r, peers: p, halted: halted}
	s.fsm.log = cfg.Logger
	s.seen.Store(s.fsm)
	return &Group{
		shared:    s,
		Access:    &Access{s},
		Endpoints: &Endpoints{s},
		Plans:     &Plans{s},
		Limits:    &Limits{s, p},
		Database:  &Database{s, p},
		Members:   &Members{replica: r, peers: p, state: s},
		Gates:     gates,
		Net:       p.net,
		cfg:       cfg,
		readiness: &readiness{state: s, replica: r, peers: p, gates: gates},
		founding:  founding{cfg: cfg, disk: r.disk, peers: p},
	}
}

// start starts raft on a disk that belongs to a group. From then on, this node answers the others.
func (g *Group) start() error {
	g.Net.SetClusterID(g.replica.disk.ClusterID)
	t := &transport{peers: g.peers, calls: make(chan raft.RPC, 1)}
	if err := g.replica.start(g.fsm, t); err != nil {
		return err
	}
	if g.cfg.Cluster.alone() { // the node would first wait for the heartbeat of a leader, and nobody else can lead
		stand := &raft.TimeoutNowRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}}
		t.calls <- raft.RPC{Command: stand, RespChan: make(chan raft.RPCResponse, 1)}
	}
	answerRaft[raft.AppendEntriesRequest](t)
	answerRaft[raft.RequestVoteRequest](t)
	answerRaft[raft.RequestPreVoteRequest](t)
	answerRaft[raft.InstallSnapshotRequest](t)
	answerRaft[raft.TimeoutNowRequest](t)
	g.Net.Handle(callPropose, g.answerPropose)
	g.Net.Handle(callLease, g.Limits.answerLease)
	g.Net.Handle(callJudge, g.Database.answerJudge)
	g.Net.Handle(callPing, g.answerPing)
	g.Net.Handle(callJoin, g.Members.answerJoin)
	g.Net.Handle(callMembers, g.Members.answer)
	g.Net.Handle(callLacks, g.Access.answerLacks)
	return g.founding.forget()
}

// Run keeps the group going until ctx ends. An empty node first enters a group.
func (g *Group) Run(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	var watching sync.WaitGroup
	defer watching.Wait()
	defer cancel()
	watching.Go(func() { g.Gates.Run(ctx, g.reportGates) })
	if !g.replica.started.Load() {
		in, err := g.founding.enter(ctx)
		if in && err == nil {
			err = g.start()
		}
		if !in || err != nil {
			return err
		}
	}
	if !g.cfg.Cluster.alone() {
		watching.Go(func() { g.keepInTouch(ctx) })
	}
	watching.Go(func() { g.Access.tellOfKeys(ctx) })

	var again <-chan time.Time
	for {
		select {
		case <-ctx.Done():
			g.Members.handOver()
			return nil
		case leads := <-g.replica.raft.LeaderCh():
			again = nil
			g.fsm.metrics.leader.Set(0)
			if !leads {
				g.cfg.Logger.Warn("raft: this node does not lead any more")
				continue
			}
		case <-again:
		}
		err := g.lead(ctx)
		select {
		case <-g.halted.Done(): // another try would fail for the same reason
			<-ctx.Done()
			return nil
		default:
		}
		if err != nil && ctx.Err() == nil {
			g.cfg.Logger.Error("raft: taking the lead failed, trying again", "error", err, "retry_in", leadRetry)
			again = time.After(leadRetry)
		}
	}
}

// lead makes a new leader fit to serve: it applies the whole log, sets the clock by it, and
// proposes the first settings.
func (g *Group) lead(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	r := g.replica
	// The term is read first. If it ends meanwhile, the barrier may hold for a later term, and the
	// clock is then set for one that is over, in which nobody uses it.
	term := r.raft.CurrentTerm()
	err := r.await(ctx, func() error { return r.raft.Barrier(commandTimeout).Error() })
	if errors.Is(err, raft.ErrLeadershipTransferInProgress) && g.Members.transfers.Load() == 0 {
		g.fsm.fatal(errors.New("raft has not noticed the end of a transfer of the leadership, and would refuse all changes: " +
			"a new start mends it"))
	}
	if err != nil {
		return fmt.Errorf("apply the log: %w", err)
	}
	g.fsm.mu.RLock()
	stamp, err := g.fsm.Stamp, g.fsm.broken
	g.fsm.mu.RUnlock()
	if err != nil {
		return err
	}
	r.clock.Reset(stamp, term)
	// The settings belong to the group. What this node was started with must not undo what has been
	// agreed since, only because the node comes to lead. So a group of several takes them from its
	// first leader alone, and a group of one from each start.
	startsAlone := g.cfg.Cluster.alone() && !g.ready.Load()
	if !g.fsm.known.Load().Given() || startsAlone && !g.cfg.KeepSettings {
		by := fmt.Sprintf("node %d", g.cfg.NodeID)
		if err := g.Plans.Configure(ctx, g.cfg.Settings, by); err != nil {
			return err
		}
	}
	g.fsm.metrics.leader.Set(1)
	g.cfg.Logger.Info("raft: this node leads", "term", term)
	g.readiness.becomeReady()
	return nil
}

// keepInTouch pings the other nodes once a heartbeat, and does what follows from their answers.
func (g *Group) keepInTouch(ctx context.Context) {
	said := reminder{at: time.Now()} // a usual start is over before the first reminder
	for {
		g.peers.pingAll(ctx, g.peers.others(), pingTimeout)
		g.readiness.judge()
		if r := g.replica.raft; !g.ready.Load() && said.due("") {
			g.cfg.Logger.Warn("raft: this node is not ready: "+g.readiness.unready(),
				"applied_index", r.AppliedIndex(), "last_index", r.LastIndex())
		}
		pause := heartbeat
		if !g.ready.Load() || g.replica.leads() && g.Members.tend(ctx) {
			pause = min(pause, shortly)
		}
		if !g.peers.pause(ctx, pause) {
			return
		}
	}
}

func (g *Group) answerPing(_ context.Context, from uint16, body []byte) ([]byte, error) {
	var p ping
	if err := json.Unmarshal(body, &p); err != nil {
		return nil, fmt.Errorf("read ping: %w", err)
	}
	g.peers.note(from, func(seen *peer) { seen.address = p.Address })
	if g.peers.isAway(from) {
		g.peers.pingNow()
	}
	r, members := g.replica, g.replica.members()
	answer := pong{Node: g.cfg.NodeID, Leader: r.Leader(), Term: r.raft.CurrentTerm(), Last: r.raft.LastIndex(),
		Applied: r.raft.AppliedIndex(), Command: g.fsm.index.Load(), Commands: commandVersion,
		Members: members, Member: slices.Contains(members, from), Group: r.disk.ClusterID, Origin: g.Origin(),
		Led: r.inOffice(), Asked: p.Asked, Clock: time.Now()}
	if answer.Member && g.cfg.Note != nil {
		answer.Note = g.cfg.Note()
	}
	return json.Marshal(answer)
}

// reportGates tells the group which gates have closed or opened on this node.
func (g *Group) reportGates(ctx context.Context, r breaker.Report) error {
	if !g.ready.Load() {
		return ErrNotReady
	}
	_, err := g.propose(ctx, "breaker_report", r)
	return err
}

// ForceBreaker has the breaker of a service open or closed on all nodes, also after restarts, until
// an operator sets it to auto.
func (g *Group) ForceBreaker(
	ctx context.Context, service string, to breaker.Mode, who string,
) error {
	if !g.Gates.Has(service) {
		return rejection.New(rejection.NotFound, "there is no breaker "+service+"; `forebay breaker list` shows those there are")
	}
	return g.change(ctx, "breaker_force", breaker.Override{Service: service, Mode: to, Operator: who, At: wallClock()})
}

// Opened returns the index of the last entry that the directory had when it was opened. If that is
// below what Status.Applied has ever been, the directory is an older copy.
func (g *Group) Opened() uint64 { return g.replica.disk.LastIndex }

// Close stops raft and closes the log, after Run has returned. It waits for a disk that hangs.
func (g *Group) Close() error {
	r := g.replica
	if !r.close() {
		return nil
	}
	answered := make(chan struct{})
	go func() { r.waits.Wait(); close(answered) }() // joined below
	select {                                        // while raft shuts down, it never answers for an entry that is committed
	case <-answered:
	case <-time.After(answerLimit):
	}
	var err error
	if r.started.Load() {
		err = r.raft.Shutdown().Error()
	}
	err = errors.Join(err, g.Net.Close())
	<-answered
	if err = errors.Join(err, r.disk.Close()); err != nil {
		return fmt.Errorf("close raft state: %w", err)
	}
	return nil
}

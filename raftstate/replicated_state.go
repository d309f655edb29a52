package raftstate

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/hashicorp/raft"

	"forebay/raftstate/peernet"
)

const (
	commandTimeout = 10 * time.Second      // bounds a change whose context has no earlier deadline
	attemptTimeout = 3 * time.Second       // bounds one try of a command; the next one may find another leader
	retryInterval  = 50 * time.Millisecond // between two tries

	rpcPropose     = "raft/propose"
	codeNotApplied = "not_applied"
	codeRejected   = "rejected" // every node would refuse the command
)

// replicatedState is the state that all nodes share, as this node reads and changes it.
type replicatedState struct {
	fsm        *fsm                // the state as raft has it
	visible    atomic.Pointer[fsm] // the state that this node goes by: fsm, or what its disk had until it has caught up
	ready      atomic.Bool         // this node is a member and has caught up; every request asks
	quorumLost atomic.Bool         // see WithoutQuorum
	readyOnce  sync.Once           // closes first
	firstReady chan struct{}       // closed when ready is first true

	server *raftServer
	peers  *peerSet
	halted context.Context // ends, with the reason, just before Config.Fatal is called
}

// lockForRead returns the state that this node goes by. It is locked for reading until done is called.
func (s *replicatedState) lockForRead() (m *fsm, unlock func()) {
	m = s.visible.Load()
	m.mu.RLock()
	return m, m.mu.RUnlock
}

// readState returns what f finds in the state that this node goes by.
func readState[T any](s *replicatedState, f func(*fsm) T) T {
	m, unlock := s.lockForRead()
	defer unlock()
	return f(m)
}

// markReady has this node answer requests from now on.
func (s *replicatedState) markReady() {
	s.ready.Store(true)
	s.readyOnce.Do(func() { close(s.firstReady) })
}

// WaitReady returns once the group has a leader and this node has caught up with it. From then on,
// keys are known and accounts can be changed. It also returns, with the reason, when Config.Fatal
// has been called.
func (s *replicatedState) WaitReady(ctx context.Context) error {
	select {
	case <-s.halted.Done():
		return context.Cause(s.halted)
	case <-s.firstReady:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("wait for a leader: %w", context.Cause(ctx))
	}
}

// WithoutQuorum reports whether this node has had no leader that answers it for ten seconds. It
// then serves by what it knows: accounts and keys are as its snapshot and its log have them.
func (s *replicatedState) WithoutQuorum() bool { return s.quorumLost.Load() }

// ClusterID names the accounts that this node has. They keep that name after a restore or a recovery.
// Empty means none yet.
func (s *replicatedState) ClusterID() string { return *s.visible.Load().publishedClusterID.Load() }

// SigningSecret is a secret that only the nodes of this group have. It stays the same for as long as Origin
// does. Unlike the names of groups, it is never shown or logged.
func (s *replicatedState) SigningSecret() string {
	return readState(s, func(m *fsm) string { return m.SigningSecret })
}

// propose has the group carry out a command, and returns what it came to in this node's own state.
// It tries until the command is applied here, ctx ends or commandTimeout has passed. All tries have
// the same request id, and only the first that is applied counts.
func (s *replicatedState) propose(ctx context.Context, kind string, cmd any) (result any, err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("%s: %w", kind, err)
		}
	}()
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	body, err := json.Marshal(cmd)
	if err != nil {
		return nil, fmt.Errorf("encode: %w", err)
	}
	c := newCommand(kind, body)
	applied, stopWaiting := s.fsm.watchResult(c.id)
	defer stopWaiting()

	start := time.Now()
	failure := ErrNotReady
	for {
		err := s.sendToLeader(ctx, c)
		if rejection, ok := errors.AsType[*peernet.Error](err); ok && rejection.Code == codeRejected {
			return nil, rejection
		}
		retry := time.After(retryInterval)
		if err == nil { // the group has agreed, and this node will apply the command
			retry, err = nil, errRaftTimeout
		}
		if !errors.Is(err, errNotApplied) {
			failure = ErrUnknownOutcome
		}
		select {
		case result := <-applied:
			s.fsm.metrics.applyDuration.Observe(time.Since(start).Seconds())
			return result, nil
		case <-retry:
		case <-s.halted.Done():
			return nil, fmt.Errorf("%w: %w", ErrUnknownOutcome, context.Cause(s.halted))
		case <-ctx.Done():
			return nil, fmt.Errorf("%w: %w", failure, err)
		}
		if s.server.isClosed() {
			return nil, fmt.Errorf("%w: %w", failure, ErrClosed)
		}
	}
}

// execute has the group carry out a command, once this node is ready. If a command makes no sense,
// the error is its own. If the group refuses it, the error is a *rejection.Error.
func (s *replicatedState) execute(ctx context.Context, kind string, cmd any) error {
	_, err := executeWithResult[any](ctx, s, kind, cmd)
	return err
}

// executeWithResult does the same, and returns what the command came to.
func executeWithResult[R any](ctx context.Context, s *replicatedState, kind string, cmd any) (result R, err error) {
	if err := s.checkHasLeader(); err != nil {
		return result, err
	}
	if err := s.WaitReady(ctx); err != nil {
		return result, fmt.Errorf("%w: %w", ErrNotReady, err)
	}
	if err := validateCommand(cmd); err != nil {
		return result, err
	}
	applied, err := s.propose(ctx, kind, cmd)
	if err != nil {
		return result, err
	}
	if rejection, ok := applied.(error); ok {
		return result, rejection
	}
	if applied != nil {
		result = applied.(R)
	}
	s.waitForPropagation(ctx)
	return result, nil
}

// checkHasLeader returns an error, for operators, if nothing can be changed because the group has lost
// its quorum. It is ErrNotReady and a *peernet.Error.
func (s *replicatedState) checkHasLeader() error {
	if !s.quorumLost.Load() || s.server.Leader() != 0 {
		return nil
	}
	return fmt.Errorf("%w: %w", ErrNotReady, peernet.NewError(CodeUnavailable, "the cluster has no leader, so nothing can be changed: "+
		s.peers.describeMissing(s.peers.otherNodes())+". Start the nodes that had a state. If those are lost for good, stop this one, "+
		"run `forebay cluster recover`, and start it"))
}

// sendToLeader hands the command to the leader once.
func (s *replicatedState) sendToLeader(ctx context.Context, c command) error {
	ctx, cancel := context.WithTimeout(ctx, attemptTimeout)
	defer cancel()
	_, err := s.peers.callLeader(ctx, rpcPropose, c.encode())
	if code := peernet.CodeOf(err); code == codeNotApplied || code == peernet.CodeUnknownRPC {
		err = fmt.Errorf("%w: %w", errNotApplied, err)
	}
	return err
}

// handlePropose is the leader's side of try. It never passes a command on to another node.
func (s *replicatedState) handlePropose(ctx context.Context, from uint16, body []byte) ([]byte, error) {
	c, err := decodeCommand(body)
	if err == nil && c.kind == "lease" && from != s.server.cfg.NodeID {
		err = errors.New("leases have a call of their own") // it checks that a node asks only for itself
	}
	if err == nil {
		err = c.validate()
	}
	if err == nil {
		err = s.checkVersionSupported(commandKinds[c.kind].minVersion)
	}
	if err != nil {
		return nil, peernet.NewError(codeRejected, err.Error())
	}
	if err = s.applyAsLeader(ctx, c); errors.Is(err, errNotApplied) {
		err = peernet.NewError(codeNotApplied, err.Error())
	}
	return nil, err
}

// checkVersionSupported refuses a command of a version that a member does not know: that node would skip it,
// and the others would not. A node that has not answered yet is taken to know the first version.
func (s *replicatedState) checkVersionSupported(version byte) error {
	for _, node := range s.peers.otherNodes() {
		if version > minCommandVersion && s.peers.get(node).MaxCommandVersion < version {
			return fmt.Errorf("node %d runs an older version of forebay, which does not know this change: "+
				"upgrade that node first", node)
		}
	}
	return nil
}

// applyAsLeader stamps a command, as only the leader may, and gives it to raft.
func (s *replicatedState) applyAsLeader(ctx context.Context, c command) error {
	r := s.server
	term := r.raft.CurrentTerm()
	var ok bool
	if c.stamp, ok = r.clock.Stamp(term); !ok || r.raft.CurrentTerm() != term {
		return fmt.Errorf("%w: this node does not lead, or not yet", errNotApplied)
	}
	err := r.awaitFuture(ctx, func() error {
		return r.raft.Apply(c.encode(), attemptTimeout/2).Error() // so raft can still say that it has not taken the command
	})
	for _, notApplied := range []error{raft.ErrNotLeader, raft.ErrLeadershipTransferInProgress, raft.ErrEnqueueTimeout,
		raft.ErrRaftShutdown, ErrClosed} {
		if errors.Is(err, notApplied) {
			return fmt.Errorf("%w: %w", errNotApplied, err)
		}
	}
	return err
}

const (
	propagationTimeout      = 500 * time.Millisecond // how long spread waits, apart from a last round of pings
	propagationPollInterval = 5 * time.Millisecond   // the pause before it asks again
)

// waitForPropagation waits until all other nodes that answer have applied what this one has. So whoever is told
// of a new key can use it on any node at once. If that takes longer than propagationTimeout, the change
// has been made all the same.
func (s *replicatedState) waitForPropagation(ctx context.Context) {
	index := s.fsm.publishedIndex.Load()
	ctx, cancel := context.WithTimeout(ctx, propagationTimeout)
	defer cancel()
	for {
		behind := slices.DeleteFunc(s.peers.otherNodes(), func(node uint16) bool {
			info := s.peers.get(node)
			return info.CommandIndex >= index || info.pingFailed()
		})
		if len(behind) == 0 || ctx.Err() != nil {
			return
		}
		s.peers.pingAll(context.WithoutCancel(ctx), behind, pingTimeout)
		time.Sleep(propagationPollInterval)
	}
}

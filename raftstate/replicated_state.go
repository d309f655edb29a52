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
	tryLimit       = 3 * time.Second       // bounds one try of a command; the next one may find another leader
	retryPause     = 50 * time.Millisecond // between two tries

	callPropose  = "raft/propose"
	codeNotTaken = "not_applied"
	codeRefused  = "rejected" // every node would refuse the command
)

// shared is the state that all nodes share, as this node reads and changes it.
type shared struct {
	fsm   *fsm                // the state as raft has it
	seen  atomic.Pointer[fsm] // the state that this node goes by: fsm, or what its disk had until it has caught up
	ready atomic.Bool         // this node is a member and has caught up; every request asks
	lost  atomic.Bool         // see WithoutQuorum
	once  sync.Once           // closes first
	first chan struct{}       // closed when ready is first true

	replica *replica
	peers   *peers
	halted  context.Context // ends, with the reason, just before Config.Fatal is called
}

// read returns the state that this node goes by. It is locked for reading until done is called.
func (s *shared) read() (m *fsm, done func()) {
	m = s.seen.Load()
	m.mu.RLock()
	return m, m.mu.RUnlock
}

// read returns what f finds in the state that this node goes by.
func read[T any](s *shared, f func(*fsm) T) T {
	m, done := s.read()
	defer done()
	return f(m)
}

// serve has this node answer requests from now on.
func (s *shared) serve() {
	s.ready.Store(true)
	s.once.Do(func() { close(s.first) })
}

// WaitLeader returns once the group has a leader and this node has caught up with it. From then on,
// keys are known and accounts can be changed. It also returns, with the reason, when Config.Fatal
// has been called.
func (s *shared) WaitLeader(ctx context.Context) error {
	select {
	case <-s.halted.Done():
		return context.Cause(s.halted)
	case <-s.first:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("wait for a leader: %w", context.Cause(ctx))
	}
}

// WithoutQuorum reports whether this node has had no leader that answers it for ten seconds. It
// then serves by what it knows: accounts and keys are as its snapshot and its log have them.
func (s *shared) WithoutQuorum() bool { return s.lost.Load() }

// Origin names the accounts that this node has. They keep that name after a restore or a recovery.
// Empty means none yet.
func (s *shared) Origin() string { return *s.seen.Load().origin.Load() }

// Seal is a secret that only the nodes of this group have. It stays the same for as long as Origin
// does. Unlike the names of groups, it is never shown or logged.
func (s *shared) Seal() string { return read(s, func(m *fsm) string { return m.Seal }) }

// propose has the group carry out a command, and returns what it came to in this node's own state.
// It tries until the command is applied here, ctx ends or commandTimeout has passed. All tries have
// the same request id, and only the first that is applied counts.
func (s *shared) propose(ctx context.Context, kind string, cmd any) (answer any, err error) {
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
	applied, done := s.fsm.expect(c.request)
	defer done()

	start := time.Now()
	failed := ErrNotReady
	for {
		err := s.try(ctx, c)
		if refusal, ok := errors.AsType[*peernet.Error](err); ok && refusal.Code == codeRefused {
			return nil, refusal
		}
		pause := time.After(retryPause)
		if err == nil { // the group has agreed, and this node will apply the command
			pause, err = nil, errDeadline
		}
		if !errors.Is(err, errNotTaken) {
			failed = ErrUnknownOutcome
		}
		select {
		case answer := <-applied:
			s.fsm.metrics.apply.Observe(time.Since(start).Seconds())
			return answer, nil
		case <-pause:
		case <-s.halted.Done():
			return nil, fmt.Errorf("%w: %w", ErrUnknownOutcome, context.Cause(s.halted))
		case <-ctx.Done():
			return nil, fmt.Errorf("%w: %w", failed, err)
		}
		if s.replica.isClosed() {
			return nil, fmt.Errorf("%w: %w", failed, ErrClosed)
		}
	}
}

// change has the group carry out a command, once this node is ready. If a command makes no sense,
// the error is its own. If the group refuses it, the error is a *rejection.Error.
func (s *shared) change(ctx context.Context, kind string, cmd any) error {
	_, err := changed[any](ctx, s, kind, cmd)
	return err
}

// changed does the same, and returns what the command came to.
func changed[R any](ctx context.Context, s *shared, kind string, cmd any) (result R, err error) {
	if err := s.leaderless(); err != nil {
		return result, err
	}
	if err := s.WaitLeader(ctx); err != nil {
		return result, fmt.Errorf("%w: %w", ErrNotReady, err)
	}
	if err := validate(cmd); err != nil {
		return result, err
	}
	answer, err := s.propose(ctx, kind, cmd)
	if err != nil {
		return result, err
	}
	if refusal, ok := answer.(error); ok {
		return result, refusal
	}
	if answer != nil {
		result = answer.(R)
	}
	s.spread(ctx)
	return result, nil
}

// leaderless returns an error, for operators, if nothing can be changed because the group has lost
// its quorum. It is ErrNotReady and a *peernet.Error.
func (s *shared) leaderless() error {
	if !s.lost.Load() || s.replica.Leader() != 0 {
		return nil
	}
	return fmt.Errorf("%w: %w", ErrNotReady, peernet.NewError(CodeUnavailable, "the cluster has no leader, so nothing can be changed: "+
		s.peers.missing(s.peers.others())+". Start the nodes that had a state. If those are lost for good, stop this one, "+
		"run `forebay cluster recover`, and start it"))
}

// try hands the command to the leader once.
func (s *shared) try(ctx context.Context, c command) error {
	ctx, cancel := context.WithTimeout(ctx, tryLimit)
	defer cancel()
	_, err := s.peers.askLeader(ctx, callPropose, c.encode())
	if code := peernet.CodeOf(err); code == codeNotTaken || code == peernet.CodeUnknownRPC {
		err = fmt.Errorf("%w: %w", errNotTaken, err)
	}
	return err
}

// answerPropose is the leader's side of try. It never passes a command on to another node.
func (s *shared) answerPropose(ctx context.Context, from uint16, text []byte) ([]byte, error) {
	c, err := decodeCommand(text)
	if err == nil && c.kind == "lease" && from != s.replica.cfg.NodeID {
		err = errors.New("leases have a call of their own") // it checks that a node asks only for itself
	}
	if err == nil {
		err = c.check()
	}
	if err == nil {
		err = s.knownToAll(commandKinds[c.kind].since)
	}
	if err != nil {
		return nil, peernet.NewError(codeRefused, err.Error())
	}
	if err = s.apply(ctx, c); errors.Is(err, errNotTaken) {
		err = peernet.NewError(codeNotTaken, err.Error())
	}
	return nil, err
}

// knownToAll refuses a command of a version that a member does not know: that node would skip it,
// and the others would not. A node that has not answered yet is taken to know the first version.
func (s *shared) knownToAll(version byte) error {
	for _, node := range s.peers.others() {
		if version > firstVersion && s.peers.get(node).Commands < version {
			return fmt.Errorf("node %d runs an older version of forebay, which does not know this change: "+
				"upgrade that node first", node)
		}
	}
	return nil
}

// apply stamps a command, as only the leader may, and gives it to raft.
func (s *shared) apply(ctx context.Context, c command) error {
	r := s.replica
	term := r.raft.CurrentTerm()
	var ok bool
	if c.stamp, ok = r.clock.Stamp(term); !ok || r.raft.CurrentTerm() != term {
		return fmt.Errorf("%w: this node does not lead, or not yet", errNotTaken)
	}
	err := r.await(ctx, func() error {
		return r.raft.Apply(c.encode(), tryLimit/2).Error() // so raft can still say that it has not taken the command
	})
	for _, before := range []error{raft.ErrNotLeader, raft.ErrLeadershipTransferInProgress, raft.ErrEnqueueTimeout,
		raft.ErrRaftShutdown, ErrClosed} {
		if errors.Is(err, before) {
			return fmt.Errorf("%w: %w", errNotTaken, err)
		}
	}
	return err
}

const (
	spreadLimit = 500 * time.Millisecond // how long spread waits, apart from a last round of pings
	spreadLook  = 5 * time.Millisecond   // the pause before it asks again
)

// spread waits until all other nodes that answer have applied what this one has. So whoever is told
// of a new key can use it on any node at once. If that takes longer than spreadLimit, the change
// has been made all the same.
func (s *shared) spread(ctx context.Context) {
	index := s.fsm.index.Load()
	ctx, cancel := context.WithTimeout(ctx, spreadLimit)
	defer cancel()
	for {
		behind := slices.DeleteFunc(s.peers.others(), func(node uint16) bool {
			seen := s.peers.get(node)
			return seen.Command >= index || seen.away()
		})
		if len(behind) == 0 || ctx.Err() != nil {
			return
		}
		s.peers.pingAll(context.WithoutCancel(ctx), behind, pingTimeout)
		time.Sleep(spreadLook)
	}
}

package raftstate

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/raftstate/account"
	"forebay/raftstate/limiter"
)

// Limits hold accounts to their plans, on all nodes together.
type Limits struct {
	state *shared
	peers *peers
}

const callLease = "raft/lease"

// Exchange has the leader carry out a node's request for tokens and slots. After an error it may
// have been carried out all the same, so the same request must be repeated.
func (l *Limits) Exchange(ctx context.Context, q *limiter.Request) (*limiter.Response, error) {
	body, err := json.Marshal(q)
	if err == nil {
		body, err = l.peers.askLeader(ctx, callLease, body)
	}
	if err != nil {
		return nil, fmt.Errorf("ask the leader: %w", err)
	}
	answer := &limiter.Response{}
	return answer, decode(body, answer)
}

// answerLease is the leader's side of Exchange. A node repeats a request until it has an answer in
// time. If the request has been carried out already, the state has the answer: on a slow disk,
// another command for it would be late again.
func (l *Limits) answerLease(ctx context.Context, from uint16, body []byte) ([]byte, error) {
	var cmd limiter.Request
	if err := decode(body, &cmd); err != nil {
		return nil, err
	}
	if cmd.Node != from {
		return nil, fmt.Errorf("node %d asks in the name of node %d", from, cmd.Node)
	}
	m := l.state.fsm
	m.mu.RLock()
	answered, done := m.Limiter.CachedResponse(&cmd)
	m.mu.RUnlock()
	if done {
		return json.Marshal(answered)
	}
	cmd.ReachableNodes = slices.DeleteFunc(l.peers.replica.members(), l.peers.isAway)
	answer, err := l.state.propose(ctx, "lease", cmd)
	if err != nil {
		return nil, err
	}
	return json.Marshal(answer)
}

// Follow has this node's limiter told when other nodes need what it holds, and when plans change.
func (l *Limits) Follow(c *limiter.Client) { l.state.fsm.limits.Store(c) }

// Alone reports whether each node holds accounts to their plans by itself, whatever the others
// accept.
func (l *Limits) Alone() bool { return !l.state.seen.Load().known.Load().RateLimiting.Distributed }

// Window returns the length of the window in which messages are counted.
func (l *Limits) Window() time.Duration { return l.state.seen.Load().window() }

func (m *fsm) window() time.Duration { return time.Duration(m.known.Load().RateLimiting.Window) }

// Use returns what counts against an account in the whole group. On a follower, the last command
// may be missing.
func (l *Limits) Use(id string, limits limiter.Limits) limiter.Usage {
	return read(l.state, func(m *fsm) limiter.Usage { return m.Limiter.Usage(id, limits) })
}

// Busiest lists the n accounts with the most messages in the window.
func (l *Limits) Busiest(n int) []limiter.AccountRate {
	return read(l.state, func(m *fsm) []limiter.AccountRate { return m.Limiter.TopAccounts(n) })
}

// Lapsed lists the accounts of which a node has let a lease run out after a cluster time. now is
// the cluster time up to which that is known.
func (l *Limits) Lapsed(node uint16, after int64) (accounts []string, now int64) {
	m, done := l.state.read()
	defer done()
	return m.Limiter.ExpiredLeases(node, after), m.Limiter.Now
}

// Of returns the limits of an account's plan. ok is false if there is no such account.
func (l *Limits) Of(id string) (limits limiter.Limits, ok bool) {
	return l.state.seen.Load().limitsOf(id)
}

func (m *fsm) limitsOf(id string) (limiter.Limits, bool) {
	owner, plan := m.planOf(id)
	if plan == nil {
		return limiter.Limits{}, false
	}
	return LimitsOf(plan, owner.TimeZone, m.window()), true
}

// LimitsOf returns the limits of a plan, for an account in a time zone. window is that of the
// group.
func LimitsOf(p *account.Plan, zone string, window time.Duration) limiter.Limits {
	stored := (p.DailyStorageQuota(window) + limiter.StorageUnitBytes - 1) / limiter.StorageUnitBytes
	return limiter.Limits{Rate: int64(p.RequestsPerMinute), Burst: int64(p.Burst), Concurrent: int64(p.Concurrent),
		Shadow: p.Mode == account.ModeShadow, Quotas: [3]int64{int64(p.MessagesPerMonth), int64(p.MessagesPerDay), stored}, TimeZone: zone}
}

func (m *fsm) lease(c limiter.Request) any {
	answer, short := m.Limiter.Apply(int64(m.Stamp), &c, m.limitsOf)
	if s := m.limits.Load(); s != nil && len(short) > 0 {
		s.Reclaim(short)
	}
	return &answer
}

// plansChanged tells this node's limiter that accounts may have other limits now.
func (m *fsm) plansChanged() {
	if s := m.limits.Load(); s != nil {
		s.UpdatePlans(m.limitsOf)
	}
}

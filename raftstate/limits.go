package raftstate

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/raftstate/account"
	"forebay/raftstate/limiter"
	"forebay/wal/message"
)

// Limits enforces the accounts' plan limits across all nodes.
type Limits struct {
	state *replicatedState
	peers *peerSet
}

const rpcRequestLease = "raft/lease"

// Exchange asks the leader to lease rate limit tokens and concurrency slots to this node. After an
// error the request may still have been applied, so the caller must retry with the same request.
func (l *Limits) Exchange(ctx context.Context, req *limiter.Request) (*limiter.Response, error) {
	body, err := json.Marshal(req)
	if err == nil {
		body, err = l.peers.callLeader(ctx, rpcRequestLease, body)
	}
	if err != nil {
		return nil, fmt.Errorf("send lease request to the leader: %w", err)
	}
	resp := &limiter.Response{}
	return resp, json.Unmarshal(body, resp)
}

// handleLeaseRequest is the leader's side of Exchange. A node repeats a lease request after a
// timeout, so the request may already have been applied. In that case handleLeaseRequest returns
// the cached response instead of proposing the request to Raft again. If a slow disk caused the
// timeout, a second proposal could time out too.
func (l *Limits) handleLeaseRequest(ctx context.Context, from uint16, body []byte) ([]byte, error) {
	var cmd limiter.Request
	if err := json.Unmarshal(body, &cmd); err != nil {
		return nil, err
	}
	if cmd.Node != from {
		return nil, fmt.Errorf("node %d sent a lease request on behalf of node %d", from, cmd.Node)
	}
	cmd.ReachableNodes = slices.DeleteFunc(l.peers.server.members(), l.peers.isUnreachable)
	m := l.state.fsm
	m.mu.RLock()
	cached, found := m.Limiter.CachedResponse(&cmd)
	m.mu.RUnlock()
	if found {
		return json.Marshal(cached)
	}
	result, err := l.state.propose(ctx, "lease", cmd)
	if err != nil {
		return nil, err
	}
	return json.Marshal(result)
}

// AttachClient registers this node's limiter client. The client is then notified when plans change,
// and when other nodes need capacity that it has leased.
func (l *Limits) AttachClient(c *limiter.Client) { l.state.fsm.limiterClient.Store(c) }

// IsEnforcedPerNode reports whether each node enforces plan limits on its own, without counting the
// messages that other nodes accept.
func (l *Limits) IsEnforcedPerNode() bool {
	return !l.state.fsmForReads.Load().lockFreeSettings.Load().RateLimiting.EnforceClusterWide
}

// RateLimitWindow returns the length of the rate limit's sliding window.
func (l *Limits) RateLimitWindow() time.Duration { return l.state.fsmForReads.Load().rateLimitWindow() }

func (m *fsm) rateLimitWindow() time.Duration {
	return time.Duration(m.lockFreeSettings.Load().RateLimiting.Window)
}

// Usage returns an account's usage across the whole cluster. On a Raft follower, the result may not
// yet reflect the most recently committed Raft command.
func (l *Limits) Usage(id string, limits limiter.Limits) limiter.AccountUsageSummary {
	return readState(l.state, func(m *fsm) limiter.AccountUsageSummary { return m.Limiter.Usage(id, limits) })
}

// AccountsWithExpiredLeases lists the accounts whose rate limit lease on the given node has expired
// since expiredAfterMillis. It also returns the current time. Both expiredAfterMillis and now are
// in cluster time, in milliseconds.
func (l *Limits) AccountsWithExpiredLeases(node uint16, expiredAfterMillis int64) (accounts []string, now int64) {
	s := l.state.cloneForScan().Limiter
	return s.AccountsWithExpiredLeases(node, expiredAfterMillis), s.Now
}

// ForAccount returns an account's effective limits. ok is false if there is no such account.
func (l *Limits) ForAccount(id string) (limits limiter.Limits, ok bool) {
	return l.state.fsmForReads.Load().accountLimits(id)
}

func (m *fsm) accountLimits(id string) (limiter.Limits, bool) {
	acct, plan := m.accountAndPlan(id)
	if plan == nil {
		return limiter.Limits{}, false
	}
	return PlanLimits(plan, acct.TimeZone, m.rateLimitWindow()), true
}

// PlanLimits converts a plan to limiter limits for an account in the given time zone. window is the
// cluster's rate limit window.
func PlanLimits(p *account.Plan, zone string, window time.Duration) limiter.Limits {
	storageUnits := (p.DailyStorageQuota(window) + limiter.StorageUnitBytes - 1) / limiter.StorageUnitBytes
	return limiter.Limits{
		Rate: int64(p.RequestsPerMinute), Burst: int64(p.Burst),
		MaxConcurrent: int64(p.MaxConcurrent),
		ShadowMode:    p.Mode == account.PlanModeShadow,
		QuotaLimits:   [3]int64{int64(p.MessagesPerMonth), int64(p.MessagesPerDay), storageUnits},
		TimeZone:      zone,
	}
}

func (m *fsm) applyLeaseRequest(req limiter.Request) any {
	resp, accountsToReclaim := m.Limiter.Apply(int64(m.ClusterTimeMillis), &req, m.accountLimits)
	if client := m.limiterClient.Load(); client != nil && len(accountsToReclaim) > 0 {
		client.ReturnUnusedLeases(accountsToReclaim)
	}
	return &resp
}

// notifyPlanChange notifies this node's limiter that the accounts' limits may have changed.
func (m *fsm) notifyPlanChange() {
	if client := m.limiterClient.Load(); client != nil {
		client.UpdatePlans(m.accountLimits)
	}
}

// notifyAccountPlanChange notifies this node's limiter that one account's limits may have changed.
func (m *fsm) notifyAccountPlanChange(id message.AccountID) {
	if client := m.limiterClient.Load(); client != nil {
		client.UpdateAccountPlan(string(id), m.accountLimits)
	}
}

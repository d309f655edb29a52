// Package limits enforces the rate limits and quotas of accounts on this node. It connects package
// limiter to the Raft node and the API. Normally the cluster leases a part of each account's
// allowance to the node. If the cluster has no quorum, the node enforces the limits on its own
// instead. The node can also be configured to always do that. See Limiter.leaseSource.
package limits

import (
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"forebay/appliance/config"
	"forebay/httpapi"
	"forebay/raftstate"
	"forebay/raftstate/account"
	"forebay/raftstate/fairshare"
	"forebay/raftstate/limiter"
	"forebay/sink/anomaly"
	"forebay/sink/retry"
	"forebay/wal/message"
)

// leaseReleaseTimeout is how long shutdown waits for the cluster to take back the node's leases.
const leaseReleaseTimeout = time.Second

// Limiter implements httpapi.Limiter.
type Limiter struct {
	node                uint16
	raft                *raftstate.Node
	localLeaseServer    *limiter.LocalServer
	client              *limiter.Client
	leaseMonitor        *leaseMonitor
	traffic             *trafficCounter
	replyUsage          replyUsage
	replyCredits        replyCredits
	replies             fairshare.RateLimiter
	hookRequests        fairshare.RateLimiter
	Enabled             atomic.Bool
	RejectWithoutQuorum atomic.Bool // set if rate_limiting.without_quorum is "reject"
}

// New returns a node's Limiter. The Limiter calls onQuotaThreshold when an account's usage reaches
// 80 or 100 percent of a quota.
//
// While the node has no quorum, the Limiter enforces only this node's share of each plan. It does
// not know the cluster-wide usage then, so it does not call onQuotaThreshold.
func New(node uint16, raft *raftstate.Node, cfg config.RateLimiting,
	onQuotaThreshold func(quota string, percent int64), logger *slog.Logger, reg prometheus.Registerer,
) *Limiter {
	lim := &Limiter{node: node, raft: raft, traffic: newTrafficCounter()}
	lim.localLeaseServer = limiter.NewLocalServer(limiter.LocalConfig{
		Plans: raft.Limits, NodeCount: lim.nodeCount})
	lim.Configure(cfg)
	lim.client = limiter.NewClient(limiter.Config{Node: node, LeaseServer: raft.Limits,
		LeaseSource: lim.leaseSource, LocalServer: lim.localLeaseServer,
		OnQuotaThreshold: func(quota string, percent int64) {
			if lim.client.LeaseSource() != limiter.LeaseSourceLocal || lim.nodeCount() == 1 {
				onQuotaThreshold(quota, percent)
			}
		}}, rand.Uint64())
	lim.client.RegisterMetrics(reg)
	raft.Limits.AttachClient(lim.client)
	lim.leaseMonitor = &leaseMonitor{
		anomalies: anomaly.New(anomaly.LeaseExpiryCheck, logger, reg),
		expiredLeases: func(expiredAfterMillis int64) ([]string, int64) {
			return raft.Limits.AccountsWithExpiredLeases(node, expiredAfterMillis)
		},
		leaseRequestStatus: func() (bool, uint64) {
			_, failedRequests := lim.client.RequestCounts()
			return lim.client.LeaseSource() == limiter.LeaseSourceCluster, failedRequests
		},
	}
	return lim
}

// Run maintains the node's rate limit leases until ctx is canceled, and then gives the leases back
// to the cluster.
func (lim *Limiter) Run(ctx context.Context) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { _ = retry.RunPeriodically(ctx, 0, leaseCheckInterval, lim.leaseMonitor.checkExpiredLeases) })
	return lim.client.Run(ctx, leaseReleaseTimeout)
}

// leaseSource returns who currently enforces the limits: either the cluster, or this node on its
// own. It returns LeaseSourceNone if there is no quorum and the node is configured to reject
// messages in that case.
func (lim *Limiter) leaseSource() limiter.LeaseSource {
	switch {
	case lim.raft.Limits.IsEnforcedPerNode():
		return limiter.LeaseSourceLocal
	case !lim.raft.HasLostQuorum():
		return limiter.LeaseSourceCluster
	case lim.RejectWithoutQuorum.Load():
		return limiter.LeaseSourceNone
	}
	return limiter.LeaseSourceLocal
}

// nodeCount returns the number of nodes among which a plan's limits are divided when each node
// enforces its share locally.
func (lim *Limiter) nodeCount() int64 {
	if lim.raft.Limits.IsEnforcedPerNode() {
		return 1
	}
	return int64(lim.raft.Members.MemberCount())
}

// Configure applies the rate_limiting settings that are local to this node, as opposed to
// replicated across the cluster.
func (lim *Limiter) Configure(cfg config.RateLimiting) {
	lim.RejectWithoutQuorum.Store(cfg.QuorumLossPolicy == "reject")
	lim.Enabled.Store(cfg.Enabled)
}

// IsRejectingForMissingLeases reports whether this node is rejecting submissions for lack of rate
// limit leases.
func (lim *Limiter) IsRejectingForMissingLeases() bool {
	return lim.Enabled.Load() && lim.client.CannotObtainLeases()
}

// Admit implements httpapi.Limiter. The Permit is nil if rate limiting is disabled.
func (lim *Limiter) Admit(
	ctx context.Context, principal *account.Principal,
) (httpapi.Permit, limiter.Decision) {
	if !lim.Enabled.Load() {
		return nil, limiter.Decision{}
	}
	p, decision := lim.client.Admit(ctx, principal.Account,
		raftstate.PlanLimits(&principal.Plan, principal.TimeZone,
			lim.raft.Limits.RateLimitWindow()))
	return &limiterPermitAdapter{Permit: p, limiter: lim, account: principal.Account}, decision
}

// limiterPermitAdapter adapts limiter.Permit to httpapi.Permit.
type limiterPermitAdapter struct {
	limiter.Permit
	limiter *Limiter
	account string
}

func (p *limiterPermitAdapter) ChargeOrRefundTokens(acceptedCount int64) {
	p.Permit.ChargeOrRefundTokens(acceptedCount)
	if acceptedCount > 0 {
		p.limiter.traffic.add(p.account, acceptedCount)
	}
}

func (p *limiterPermitAdapter) Quota() limiter.Quota {
	return p.Permit.Quota(p.limiter.raft.Limits.RateLimitWindow())
}

// Quota implements httpapi.Limiter. The result includes the usage that other nodes have reported to
// the cluster.
func (lim *Limiter) Quota(principal *account.Principal) (limiter.Quota, bool) {
	if !lim.Enabled.Load() {
		return limiter.Quota{}, false
	}
	rateWindow, account := lim.raft.Limits.RateLimitWindow(), principal.Account
	planLimits := raftstate.PlanLimits(&principal.Plan, principal.TimeZone, rateWindow)
	q := lim.client.Quota(account, planLimits, rateWindow)
	q.WindowRemaining = lim.remainingMessageQuota(q, account)
	if planLimits, usage := lim.accountUsage(account, planLimits); usage.SpentTokens+usage.LeasedTokens == 0 {
		q.BurstRemaining = min(planLimits.Burst, max(q.BurstRemaining, usage.BucketLevel))
	}
	q.PeriodQuotas = lim.quotaPeriods(account, planLimits)
	return q, true
}

// remainingMessageQuota returns how many more messages this node may accept under a rate limit or
// quota, based on the usage reported to the cluster.
func (lim *Limiter) remainingMessageQuota(q limiter.Quota, name string) int64 {
	planLimits, usage := lim.accountUsage(name, q.Limits)
	return max(0, min(planLimits.Rate, planLimits.Rate-usage.SpentTokens-usage.LeasedTokens+q.LocallyLeasedTokens))
}

func (lim *Limiter) quotaPeriods(account string, planLimits limiter.Limits) []limiter.QuotaPeriod {
	periods := slices.Clone(lim.client.CurrentQuotaPeriods(account, planLimits))
	for i := range periods {
		p := &periods[i]
		p.Remaining = p.UnitsPerToken * lim.remainingMessageQuota(lim.client.Quota(p.QuotaKey, p.Limits, p.Length),
			p.QuotaKey)
	}
	return periods
}

// QuotaUsed returns how much of a quota has been spent. Unlike p.Limit minus p.Remaining, the
// result excludes what other nodes have only leased. isPartial means that they may have spent some
// of that, or that this node does not know of their usage at all.
func (lim *Limiter) QuotaUsed(p limiter.QuotaPeriod) (used int64, isPartial bool) {
	_, usage := lim.accountUsage(p.QuotaKey, p.Limits)
	isPartial = slices.ContainsFunc(usage.Leases,
		func(l limiter.Lease) bool { return l.Node != lim.node && l.Tokens > 0 })
	isAlone := lim.client.LeaseSource() == limiter.LeaseSourceLocal &&
		lim.raft.Members.MemberCount() > 1
	return p.UnitsPerToken * usage.SpentTokens, isPartial || isAlone
}

// accountUsage returns an account's limits and the account's current usage. If this node is
// enforcing limits locally instead of through the cluster, the returned limits are only this node's
// share of planLimits.
func (lim *Limiter) accountUsage(id string, planLimits limiter.Limits) (limiter.Limits, limiter.AccountUsageSummary) {
	usageOf := lim.raft.Limits.Usage
	if lim.client.LeaseSource() == limiter.LeaseSourceLocal {
		planLimits, usageOf = planLimits.DividedBy(lim.nodeCount()), lim.localLeaseServer.Usage
	}
	usage := usageOf(id, planLimits)
	lim.client.AddUnreportedTokens(id, &usage)
	return planLimits, usage
}

// enforcementMode returns the value of limiter.Status.Mode, which shows operators how limits are
// enforced.
func (lim *Limiter) enforcementMode() string {
	switch source := lim.client.LeaseSource(); {
	case !lim.Enabled.Load():
		return limiter.ModeOff
	case source == limiter.LeaseSourceCluster:
		return limiter.ModeDistributed
	case source == limiter.LeaseSourceNone:
		return limiter.ModeReject
	case lim.raft.Limits.IsEnforcedPerNode():
		return limiter.ModeLocal
	}
	return limiter.ModeLocalShare
}

// CountTraffic returns the messages that this node has accepted in the rate limit window, by
// account ID. The result is nil while rate limiting is disabled. It must be called regularly, to
// free memory.
func (lim *Limiter) CountTraffic() map[string]int64 {
	counts := lim.traffic.countWithin(lim.raft.Limits.RateLimitWindow())
	if !lim.Enabled.Load() {
		return nil
	}
	return counts
}

// ClusterRateLimit returns how many messages all nodes together accept from an account in the rate
// limit window.
func (lim *Limiter) ClusterRateLimit(accountID string) int64 {
	limits, _ := lim.raft.Limits.ForAccount(accountID)
	if lim.raft.Limits.IsEnforcedPerNode() {
		return limits.Rate * int64(max(1, lim.raft.Members.MemberCount()))
	}
	return limits.Rate
}

// Status returns the limiter's status for operators. topAccounts has the IDs and counts of the
// busiest accounts. perSecondRate is given the name and current value of a counter, and returns the
// counter's increase per second.
func (lim *Limiter) Status(
	topAccounts []limiter.AccountTraffic, perSecondRate func(name string, count uint64) float64,
) *limiter.Status {
	status := new(lim.client.Status())
	succeededLeaseRequests, _ := lim.client.RequestCounts()
	status.Mode, status.CommandsPerSecond = lim.enforcementMode(), perSecondRate("leases", succeededLeaseRequests)
	status.WindowSeconds = lim.raft.Limits.RateLimitWindow().Seconds()
	for _, topAccount := range topAccounts {
		// If the account was deleted, acct is the zero value. The account is listed anyway, because
		// its messages are still in the window.
		acct, _ := lim.raft.Access.AccountAndPlan(topAccount.Account)
		topAccount.Plan, topAccount.Limit = acct.Plan, lim.ClusterRateLimit(topAccount.Account)
		topAccount.Account = message.AccountID(topAccount.Account).Name().String()
		status.TopAccounts = append(status.TopAccounts, topAccount)
	}
	return status
}

// AccountUsage returns an account's limits, its usage, and the share of the limits that each node
// holds (its lease). It leaves PlanUsageView.RejectionStats and PlanUsageView.UnreachableNodes
// empty, because filling them in requires requests to the other nodes.
func (lim *Limiter) AccountUsage(_ context.Context, accountID message.AccountID) (PlanUsageView, error) {
	id := string(accountID)
	acct, err := lim.raft.Access.Account(accountID)
	if err != nil {
		return PlanUsageView{}, err
	}
	planLimits, ok := lim.raft.Limits.ForAccount(id)
	if !ok {
		return PlanUsageView{}, errors.New("the account's plan does not exist")
	}
	quotas := lim.quotaPeriods(id, planLimits)
	planLimits, usage := lim.accountUsage(id, planLimits)
	view := PlanUsageView{Quotas: quotas, Account: acct.ID, Plan: acct.Plan,
		Overrides:         acct.Overrides,
		RequestsPerMinute: planLimits.Rate, Burst: planLimits.Burst,
		MaxConcurrent: planLimits.MaxConcurrent, InShadowMode: planLimits.ShadowMode,
		WindowSeconds: lim.raft.Limits.RateLimitWindow().Seconds(),
		SpentTokens:   usage.SpentTokens, LeasedTokens: usage.LeasedTokens,
		Remaining:      max(0, planLimits.Rate-usage.SpentTokens-usage.LeasedTokens),
		BurstRemaining: usage.BucketLevel, LeasedSlots: usage.LeasedSlots, Leases: []LeaseView{}}
	for _, lease := range usage.Leases {
		view.Leases = append(view.Leases, LeaseView{
			Node: lease.Node, LeasedTokens: lease.Tokens, LeasedSlots: lease.ConcurrencySlots,
			ExpiresInSeconds: float64(max(0, lease.ExpiresAt-usage.Now)) / 1000})
	}
	return view, nil
}

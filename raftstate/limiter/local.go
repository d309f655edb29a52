package limiter

import (
	"context"
	"sync"
	"time"
)

// LocalServer is a LeaseServer with an unreplicated State. It has two jobs:
//
//   - It counts the messages that this node accepts.
//   - It grants leases in place of the cluster. That happens when the cluster has no quorum, or
//     when the node is configured to enforce limits on its own.
type LocalServer struct {
	cfg LocalConfig

	mu    sync.Mutex // guards the fields below
	state *State
	// lastCleanupMillis is the State.Now at which idle accounts were last deleted.
	lastCleanupMillis int64
}

// LocalConfig configures a LocalServer. All fields except Now are required.
type LocalConfig struct {
	Plans Plans
	// NodeCount returns the number of equal shares into which each plan's limits are divided.
	NodeCount func() int64
	Now       func() time.Duration // the time since the process started
}

// Plans provides the limits in effect.
type Plans interface {
	RateLimitWindow() time.Duration
	ForAccount(account string) (Limits, bool) // see LimitsFunc
}

// NewLocalServer returns a LocalServer with an empty State.
func NewLocalServer(cfg LocalConfig) *LocalServer {
	cfg.Now = clockOrDefault(cfg.Now)
	return &LocalServer{cfg: cfg, state: NewState()}
}

// Exchange applies req to the local State. It never returns an error.
func (l *LocalServer) Exchange(_ context.Context, req *Request) (*Response, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	limitsOf := l.initAccountLimitsLocked(req.Reports)
	localRequest := *req
	localRequest.ReachableNodes = []uint16{req.Node}
	resp, _ := l.state.Apply(l.cfg.Now().Milliseconds(), &localRequest, limitsOf)
	l.deleteIdleAccountsLocked()
	return &resp, nil
}

// recordSpentTokens adds each report's SpentTokens to the LocalServer's usage counts. Tokens that
// the cluster granted are counted too, so that the LocalServer already knows this node's true usage
// if quorum is lost later.
func (l *LocalServer) recordSpentTokens(reports []AccountLeaseReport) {
	l.mu.Lock()
	defer l.mu.Unlock()
	limitsOf := l.initAccountLimitsLocked(reports)
	for i := range reports {
		if limits, ok := limitsOf(reports[i].Account); ok && reports[i].SpentTokens > 0 {
			l.state.recordSpentTokens(reports[i].Account, reports[i].SpentTokens, limits)
		}
	}
	l.deleteIdleAccountsLocked()
}

// accountCleanupIntervalMillis is the minimum time between two searches for idle accounts.
const accountCleanupIntervalMillis = 10_000

func (l *LocalServer) deleteIdleAccountsLocked() {
	if now := l.state.Now; now-l.lastCleanupMillis >= accountCleanupIntervalMillis {
		l.lastCleanupMillis = now
		l.state.DeleteIdleAccounts(now, l.state.IdleAccounts(now))
	}
}

// initAccountLimitsLocked initializes the usage of the accounts in reports. It returns a LimitsFunc
// that gives this node's share of each plan's limits.
//
// A newly started process does not know how many messages the node accepted before the restart. It
// therefore assumes that the node's whole share of the rate limit was spent in the window before
// startup. For a daily or monthly quota, that assumption would block the account until the period
// ends, so each process starts with its full share of every quota.
func (l *LocalServer) initAccountLimitsLocked(reports []AccountLeaseReport) LimitsFunc {
	now, nodeCount := l.cfg.Now().Milliseconds(), l.cfg.NodeCount()
	l.state.SetRateWindow(now, l.cfg.Plans.RateLimitWindow().Milliseconds())
	limitsOf := func(account string) (Limits, bool) {
		limits, ok := LimitsFunc(l.cfg.Plans.ForAccount).limitsForAccountOrQuota(account)
		return limits.DividedBy(nodeCount), ok
	}
	if nodeCount == 1 || now >= spentTokenLifetimeMillis(l.state.WindowMillis) {
		return limitsOf
	}
	for i := range reports {
		if limits, ok := limitsOf(reports[i].Account); ok && limits.WindowMillis == 0 {
			l.state.assumeAllTokensSpent(reports[i].Account, limits)
		}
	}
	return limitsOf
}

// Usage returns the account's usage, measured against the share of the plan's limits that this node
// enforces.
func (l *LocalServer) Usage(account string, limits Limits) AccountUsageSummary {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.state.Usage(account, limits)
}

// recordSpentTokens counts n tokens as spent by the account. It is used for tokens that a node
// leased from a State other than s.
func (s *State) recordSpentTokens(account string, n int64, l Limits) {
	u, window := s.getOrCreateUsage(account, l), s.windowMillisFor(l)
	u.advanceTo(s.Now, window, l)
	u.spendTokens(n, s.Now, window)
	u.BucketLevel = max(0, u.BucketLevel-n*window)
	s.UsageByAccount.PutUnchecked(account, u)
}

// assumeAllTokensSpent initializes an account's usage if none is recorded yet. Usage from before
// this process started (time 0) is unknown, so the method assumes the worst case. It records that
// the account has emptied its token bucket, and has spent l.Rate tokens evenly over the rate limit
// window that ends at time 0.
func (s *State) assumeAllTokensSpent(account string, l Limits) {
	if s.UsageByAccount.Get(account) != nil {
		return
	}
	u := &accountUsage{Limits: l}
	for i := range int64(bucketsPerRateWindow) {
		if n := l.Rate*(i+1)/bucketsPerRateWindow - l.Rate*i/bucketsPerRateWindow; n > 0 {
			u.spendTokens(n, (i+1-bucketsPerRateWindow)*s.WindowMillis/bucketsPerRateWindow,
				s.WindowMillis)
		}
	}
	s.UsageByAccount.PutUnchecked(account, u)
}

// LeaseSource says where a Client obtains its leases. Whichever component grants the leases also
// enforces the rate limits.
type LeaseSource uint32

const (
	// LeaseSourceCluster means that leases come from the replicated State (Config.LeaseServer).
	LeaseSourceCluster LeaseSource = iota
	// LeaseSourceLocal means that leases come from this node's own State (Config.LocalServer).
	LeaseSourceLocal
	// LeaseSourceNone means that the node cannot obtain leases: the cluster has no quorum, and the
	// node does not fall back to enforcing limits locally. No request is admitted.
	LeaseSourceNone
)

// LeaseSource returns the lease source that the Client is using.
func (c *Client) LeaseSource() LeaseSource { return LeaseSource(c.leaseSource.Load()) }

// switchLeaseSource switches the Client to the lease source that Config.LeaseSource currently
// returns. A switch from local leases back to the cluster is postponed until the cluster has
// responded.
func (c *Client) switchLeaseSource(ctx context.Context) {
	oldSource, newSource := c.LeaseSource(), c.cfg.LeaseSource()
	if oldSource == newSource {
		return
	}
	if oldSource == LeaseSourceLocal && newSource == LeaseSourceCluster &&
		!c.ensureSession(ctx, newSource) {
		return
	}

	c.inFlightRequest = nil
	if oldSource != LeaseSourceNone {
		oldSession := &c.sessionsBySource[oldSource]
		oldSession.invalidate(max(oldSession.number, oldSession.lastKnownSessionNumber))
	}
	c.leaseSource.Store(uint32(newSource))
	c.leaseRequestsFailingSince.Store(nil)

	// Drop all leases from the old lease source. Report the tokens spent under those leases to the
	// LocalServer, so that they still count against the limits. Report reserved tokens as spent
	// too, because they may yet be spent.
	var spentTokenReports []AccountLeaseReport
	c.forEachAccount(func(acct *accountState) (needsLeaseRequest bool) {
		if n := acct.lease.tokens.spentSinceReport + acct.lease.tokens.reserved; n > 0 {
			spentTokenReports = append(spentTokenReports,
				AccountLeaseReport{Account: acct.account, SpentTokens: n})
		}
		acct.resetSessionLocked()
		return false
	})
	if c.cfg.LocalServer != nil {
		c.cfg.LocalServer.recordSpentTokens(spentTokenReports)
	}
}

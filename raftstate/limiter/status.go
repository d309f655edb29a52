package limiter

// AccountUsageSummary summarizes an account's usage and the leases of each node.
type AccountUsageSummary struct {
	SpentTokens  int64 // tokens that nodes have reported as spent in the rate limit window
	LeasedTokens int64 // tokens leased to nodes, including those spent but not yet reported
	BucketLevel  int64 // tokens in the bucket
	LeasedSlots  int64 // concurrency slots leased to nodes
	Now          int64 // cluster time of the last Raft command, in milliseconds
	Leases       []Lease
}

// Usage returns the account's usage at the time of the last applied Raft command.
func (s *State) Usage(account string, l Limits) AccountUsageSummary {
	u := s.UsageByAccount.Get(account)
	if u == nil {
		return AccountUsageSummary{BucketLevel: l.Burst}
	}
	windowMillis := s.windowMillisFor(l)
	u = u.clone()
	u.advanceTo(s.Now, windowMillis, u.Limits)
	summary := AccountUsageSummary{BucketLevel: u.BucketLevel / windowMillis, Now: s.Now}
	summary.SpentTokens = u.TotalSpentTokens
	for _, lease := range u.Leases {
		summary.LeasedTokens += lease.Tokens
		summary.LeasedSlots += lease.ConcurrencySlots
		summary.Leases = append(summary.Leases, lease)
	}
	return summary
}

// AddUnreportedTokens adds to u the tokens that this node has spent but not yet reported to the
// cluster.
func (c *Client) AddUnreportedTokens(account string, u *AccountUsageSummary) {
	acct := c.accounts.lockIfPresent(account)
	if acct == nil {
		return
	}
	defer acct.mu.Unlock()
	for i := range u.Leases {
		if lease := &u.Leases[i]; lease.Node == c.cfg.Node {
			spentTokens := min(acct.lease.tokens.spentSinceReport, lease.Tokens)
			lease.Tokens -= spentTokens
			u.LeasedTokens -= spentTokens
			u.SpentTokens += spentTokens
		}
	}
}

// The values of Status.Mode.
const (
	ModeDistributed = "distributed" // the cluster enforces the limits across all nodes
	ModeLocal       = "local"       // each node is configured to enforce the limits separately
	// ModeLocalShare means that there is no quorum, and that this node admits requests up to its
	// own share of each limit.
	ModeLocalShare = "share"
	ModeReject     = "reject" // there is no quorum, and this node admits no requests
	ModeOff        = "off"
)

// Status is the state of a node's limiter, as shown to operators.
type Status struct {
	Mode              string           `json:"mode"`
	TrackedAccounts   uint64           `json:"leases"` // number of accounts that this node tracks
	CommandsPerSecond float64          `json:"commands_per_second"`
	RejectionCount    uint64           `json:"limited"`      // rejections since the node started
	TopAccounts       []AccountTraffic `json:"top_accounts"` // busiest first
	// AreTopAccountsPartial means that the counts in TopAccounts are lower bounds.
	AreTopAccountsPartial bool    `json:"top_accounts_partial,omitzero"`
	WindowSeconds         float64 `json:"window_seconds"` // the length of the rate limit window
}

// Status returns the number of accounts that this node tracks (TrackedAccounts) and the number of
// rejections since the node started (RejectionCount). The caller fills in the other fields of the
// result.
func (c *Client) Status() (status Status) {
	for r := ReasonConcurrencyLimit; r <= ReasonUnavailable; r++ {
		status.RejectionCount += c.stats.decisions[r].Load()
	}
	c.accounts.mu.RLock()
	defer c.accounts.mu.RUnlock()
	status.TrackedAccounts = uint64(len(c.accounts.list))
	return status
}

// AccountTraffic describes the traffic of one account on all nodes.
type AccountTraffic struct {
	Account          string `json:"account"`
	Plan             string `json:"plan"`
	MessagesInWindow int64  `json:"rate"`  // messages in the rate limit window
	Limit            int64  `json:"limit"` // messages allowed in the window, cluster-wide
}

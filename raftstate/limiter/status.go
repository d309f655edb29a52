package limiter

import (
	"cmp"
	"slices"
)

// Usage is what counts against an account, and what each node holds.
type Usage struct {
	Spent       int64 // tokens reported as spent in the window
	Held        int64 // tokens that nodes hold, or have spent and not reported yet
	BucketLevel int64 // tokens in the bucket
	Slots       int64 // slots that nodes hold
	Now         int64 // cluster time of the last command, ms
	Leases      []Lease
}

// Usage returns that of an account, as of the last command.
func (s *State) Usage(account string, l Limits) Usage {
	u := s.Usages[account]
	if u == nil {
		return Usage{BucketLevel: l.Burst}
	}
	window := s.windowFor(l)
	total := Usage{BucketLevel: u.BucketLevel / window, Now: s.Now}
	for _, sub := range u.Spent {
		if sub.End+countedDuration(window) > s.Now {
			total.Spent += sub.Count
		}
	}
	for _, lease := range u.Leases {
		total.Held += lease.Tokens
		total.Slots += lease.Slots
		total.Leases = append(total.Leases, lease)
	}
	return total
}

// AddUnreported adds to u what this node has spent since its last report.
func (c *Client) AddUnreported(account string, u *Usage) {
	acct := c.accounts.lockIfPresent(account)
	if acct == nil {
		return
	}
	defer acct.mu.Unlock()
	for i := range u.Leases {
		if lease := &u.Leases[i]; lease.Node == c.cfg.Node {
			spent := min(acct.lease.tokens.spent, lease.Tokens)
			lease.Tokens -= spent
			u.Held -= spent
			u.Spent += spent
		}
	}
}

// The values of Status.Mode.
const (
	ModeDistributed = "distributed" // all nodes hold accounts to their plans together
	ModeLocal       = "local"       // each node does so by itself, as it is configured
	ModeShare       = "share"       // there is no quorum, and this node admits its share
	ModeReject      = "reject"      // there is no quorum, and nothing is admitted
	ModeOff         = "off"
)

// Status is what operators see of a node's limiter.
type Status struct {
	Mode              string        `json:"mode"`
	Leases            uint64        `json:"leases"` // that this node holds
	CommandsPerSecond float64       `json:"commands_per_second"`
	Rejected          uint64        `json:"limited"`      // submissions refused since the start
	TopAccounts       []AccountRate `json:"top_accounts"` // the busiest first
}

// Status has Leases and Limited. The caller knows the rest.
func (c *Client) Status() (status Status) {
	for r := ReasonConcurrency; r <= ReasonUnavailable; r++ {
		status.Rejected += c.stats.decisions[r].Load()
	}
	c.accounts.mu.RLock()
	defer c.accounts.mu.RUnlock()
	status.Leases = uint64(len(c.accounts.list))
	return status
}

// AccountRate is an account that sends much. Busiest leaves Tier and Limit to those who know its plan.
type AccountRate struct {
	Account  string `json:"account"`
	Plan     string `json:"plan"`
	Messages int64  `json:"rate"`  // messages in the window
	Limit    int64  `json:"limit"` // of those, on all nodes
}

// TopAccounts lists the n accounts with the most messages in the window, the busiest first.
func (s *State) TopAccounts(n int) []AccountRate {
	var top []AccountRate
	for account, u := range s.Usages {
		if u.Limits.WindowMillis > 0 || len(top) == n && (n == 0 || u.TotalSpent < top[n-1].Messages) {
			continue // this is quick, and true for nearly all
		}
		candidate := AccountRate{Account: account, Messages: u.TotalSpent}
		i, _ := slices.BinarySearchFunc(top, candidate, func(x, y AccountRate) int {
			return cmp.Or(cmp.Compare(y.Messages, x.Messages), cmp.Compare(x.Account, y.Account))
		})
		if i < n {
			top = slices.Insert(top, i, candidate)
			top = top[:min(len(top), n)]
		}
	}
	return top
}

package limiter

import (
	"cmp"
	"slices"
)

// Use is what counts against an account, and what each node holds.
type Use struct {
	Spent    int64 // tokens reported as spent in the window
	Held     int64 // tokens that nodes hold, or have spent and not reported yet
	Level    int64 // tokens in the bucket
	Slots    int64 // slots that nodes hold
	Now      int64 // cluster time of the last command, ms
	Holdings []Holding
}

// Use returns that of an account, as of the last command.
func (s *State) Use(account string, l Limits) Use {
	a := s.Usages[account]
	if a == nil {
		return Use{Level: l.Burst}
	}
	window := s.window(l)
	u := Use{Level: a.Level / window, Now: s.Now}
	for _, t := range a.Spent {
		if t.End+hold(window) > s.Now {
			u.Spent += t.N
		}
	}
	for _, h := range a.Holdings {
		u.Held += h.Tokens
		u.Slots += h.Slots
		u.Holdings = append(u.Holdings, h)
	}
	return u
}

// Correct adds to u what this node has spent since its last report.
func (s *Client) Correct(account string, u *Use) {
	e := s.accounts.known(account)
	if e == nil {
		return
	}
	defer e.mu.Unlock()
	for i := range u.Holdings {
		if h := &u.Holdings[i]; h.Node == s.cfg.Node {
			spent := min(e.lease.tokens.spent, h.Tokens)
			h.Tokens -= spent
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
	ModeRefuse      = "reject"      // there is no quorum, and nothing is admitted
	ModeOff         = "off"
)

// Status is what operators see of a node's limiter.
type Status struct {
	Mode              string  `json:"mode"`
	Leases            uint64  `json:"leases"` // that this node holds
	CommandsPerSecond float64 `json:"commands_per_second"`
	Limited           uint64  `json:"limited"`      // submissions refused since the start
	TopAccounts       []Busy  `json:"top_accounts"` // the busiest first
}

// Status has Leases and Limited. The caller knows the rest.
func (s *Client) Status() (status Status) {
	for r := Concurrent; r <= Unavailable; r++ {
		status.Limited += s.stats.outcomes[r].Load()
	}
	s.accounts.mu.RLock()
	defer s.accounts.mu.RUnlock()
	status.Leases = uint64(len(s.accounts.list))
	return status
}

// Busy is an account that sends much. Busiest leaves Tier and Limit to those who know its plan.
type Busy struct {
	Account string `json:"account"`
	Tier    string `json:"plan"`
	Counted int64  `json:"rate"`  // messages in the window
	Limit   int64  `json:"limit"` // of those, on all nodes
}

// Busiest lists the n accounts with the most messages in the window, the busiest first.
func (s *State) Busiest(n int) []Busy {
	var top []Busy
	for account, a := range s.Usages {
		if a.Limits.Window > 0 || len(top) == n && (n == 0 || a.Total < top[n-1].Counted) {
			continue // this is quick, and true for nearly all
		}
		b := Busy{Account: account, Counted: a.Total}
		i, _ := slices.BinarySearchFunc(top, b, func(x, y Busy) int {
			return cmp.Or(cmp.Compare(y.Counted, x.Counted), cmp.Compare(x.Account, y.Account))
		})
		if i < n {
			top = slices.Insert(top, i, b)
			top = top[:min(len(top), n)]
		}
	}
	return top
}

package limits

import (
	"context"
	"slices"

	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/raftstate/limiter"
)

// Operations returns what operators can ask about limits. refused returns why this node has refused
// requests of an account lately.
func (lim *Limiter) Operations(rejections func(account string) []httpapi.RateLimitStat) []admin.Operation {
	return []admin.Operation{{
		Route: "GET /limits/:account", Summary: "look at the limits of account :account",
		MinRole: admin.RoleViewer,
		Command: "limits show ACCOUNT",
		Handle:  lim.showUsage,
		HandleOnNode: func(_ context.Context, q admin.NodeRequest) (any, error) {
			return rejections(string(q.Account)), nil
		},
	}}
}

// UsageView says how much of its plan an account has used in the whole cluster, and how much each
// node holds of it.
type UsageView struct {
	Account           string  `json:"account"`
	Plan              string  `json:"plan"`
	RequestsPerMinute int64   `json:"requests_per_minute"`
	Burst             int64   `json:"burst"`
	Concurrent        int64   `json:"concurrent"`
	Shadow            bool    `json:"shadow,omitzero"`
	WindowSeconds     float64 `json:"window_seconds"`
	Spent             int64   `json:"used"` // messages within the window
	// Held are messages that nodes may accept, or have accepted and not reported yet.
	Held           int64       `json:"leased"`
	Remaining      int64       `json:"remaining"`       // all others
	BurstRemaining int64       `json:"burst_remaining"` // without what nodes hold
	Slots          int64       `json:"slots"`           // requests in flight that nodes may have
	Leases         []LeaseView `json:"leases"`

	Quotas []limiter.Period `json:"quotas,omitempty"`
	// Rejected says why requests were answered 429 in the last 24 hours, on all nodes but those that
	// are unanswered.
	Rejected         []httpapi.RateLimitStat `json:"rejected,omitzero"`
	UnreachableNodes []string                `json:"unreachable_nodes,omitzero"`
}

// LeaseView is a limiter.Lease for people, who do not know the time of the cluster.
type LeaseView struct {
	Node             uint16  `json:"node"`
	Tokens           int64   `json:"tokens"`
	Slots            int64   `json:"slots"`
	ExpiresInSeconds float64 `json:"ends_in_seconds"`
}

func (lim *Limiter) showUsage(req *admin.Request) (any, error) {
	view, err := lim.AccountUsage(req.Context(), req.Account)
	if err != nil {
		return nil, err
	}
	rejections, unreachable := admin.CallAllNodes[[]httpapi.RateLimitStat](req)
	view.Rejected = httpapi.MergeRateLimitStats(slices.Concat(rejections...))
	view.UnreachableNodes = admin.ErrorStrings(unreachable)
	return view, nil
}

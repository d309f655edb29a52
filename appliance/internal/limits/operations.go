package limits

import (
	"context"
	"slices"

	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
	"forebay/raftstate/limiter"
)

// Operations returns the admin operations for rate limits. They call recentRejections to find out
// why this node has recently rejected an account's requests.
func (lim *Limiter) Operations(
	recentRejections func(account string) []httpapi.RateLimitRejectionStat,
) []admin.Operation {
	return []admin.Operation{{
		Route: "GET /limits/:account", Summary: "show the limits of account :account",
		MinRole: admin.RoleViewer,
		Command: "limits show ACCOUNT",
		Handle:  lim.handleUsageRequest,
		HandleOnNode: admin.NewNodeHandler(func(
			_ context.Context, q admin.NodeRequest,
		) ([]httpapi.RateLimitRejectionStat, error) {
			return recentRejections(string(q.Account)), nil
		}),
	}}
}

// PlanUsageView shows an account's cluster-wide usage of its plan. It also shows the rate limit
// lease that each node holds for the account.
type PlanUsageView struct {
	Account           string  `json:"account"`
	Plan              string  `json:"plan"`
	RequestsPerMinute int64   `json:"requests_per_minute"`
	Burst             int64   `json:"burst"`
	MaxConcurrent     int64   `json:"concurrent"`
	InShadowMode      bool    `json:"shadow,omitzero"`
	WindowSeconds     float64 `json:"window_seconds"`
	SpentTokens       int64   `json:"used"` // messages counted in the current rate limit window
	// LeasedTokens counts the tokens leased to nodes. Each token stands for a message that a node
	// may accept, or has accepted but not yet reported.
	LeasedTokens int64 `json:"leased"`
	Remaining    int64 `json:"remaining"` // tokens that are neither spent nor leased
	// BurstRemaining is how many tokens are left for a burst. Tokens that are leased to nodes are
	// not included.
	BurstRemaining int64       `json:"burst_remaining"`
	LeasedSlots    int64       `json:"slots"` // leased concurrency slots
	Leases         []LeaseView `json:"leases"`

	// Overrides lists the limits that replace the plan's. The other fields already reflect them.
	Overrides *account.Overrides `json:"overrides,omitzero"`

	Quotas []limiter.QuotaPeriod `json:"quotas,omitempty"`
	// RejectionStats lists the reasons for the 429 responses of the last 24 hours. It combines the
	// data of all nodes except those in UnreachableNodes.
	RejectionStats   []httpapi.RateLimitRejectionStat `json:"rejected,omitzero"`
	UnreachableNodes []string                         `json:"unreachable_nodes,omitzero"`
}

// LeaseView is a limiter.Lease for display, with a relative expiry time instead of cluster time.
type LeaseView struct {
	Node             uint16  `json:"node"`
	LeasedTokens     int64   `json:"tokens"`
	LeasedSlots      int64   `json:"slots"`
	ExpiresInSeconds float64 `json:"ends_in_seconds"`
}

func (lim *Limiter) handleUsageRequest(req *admin.Request) (any, error) {
	view, err := lim.AccountUsage(req.Context(), req.Account)
	if err != nil {
		return nil, err
	}
	rejections, unreachable := admin.CallAllNodes[[]httpapi.RateLimitRejectionStat](req)
	view.RejectionStats = httpapi.MergeRateLimitStats(slices.Concat(rejections...))
	view.UnreachableNodes = admin.NodeErrorStrings(unreachable)
	return view, nil
}

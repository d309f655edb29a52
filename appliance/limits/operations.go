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
func (r *Limits) Operations(refused func(account string) []httpapi.RateLimitStat) []admin.Operation {
	return []admin.Operation{{
		Route: "GET /limits/:account", Summary: "look at the limits of account :account",
		MinRole: admin.RoleViewer,
		Command: "limits show ACCOUNT",
		Handle:  r.show,
		HandleOnNode: func(_ context.Context, q admin.NodeRequest) (any, error) {
			return refused(string(q.Account)), nil
		},
	}}
}

// View says how much of its plan an account has used in the whole cluster, and how much each
// node holds of it.
type View struct {
	Account           string  `json:"account"`
	Tier              string  `json:"plan"`
	RequestsPerMinute int64   `json:"requests_per_minute"`
	Burst             int64   `json:"burst"`
	Concurrent        int64   `json:"concurrent"`
	Shadow            bool    `json:"shadow,omitzero"`
	WindowSeconds     float64 `json:"window_seconds"`
	Spent             int64   `json:"used"` // messages within the window
	// Held are messages that nodes may accept, or have accepted and not reported yet.
	Held      int64     `json:"leased"`
	Remaining int64     `json:"remaining"`       // all others
	BurstLeft int64     `json:"burst_remaining"` // without what nodes hold
	Slots     int64     `json:"slots"`           // requests in flight that nodes may have
	Holdings  []Holding `json:"leases"`

	Quotas []limiter.Period `json:"quotas,omitempty"`
	// Refused says why requests were answered 429 in the last 24 hours, on all nodes but those that
	// are unanswered.
	Refused    []httpapi.RateLimitStat `json:"rejected,omitzero"`
	Unanswered []string                `json:"unreachable_nodes,omitzero"`
}

// Holding is a limiter.Lease for people, who do not know the time of the cluster.
type Holding struct {
	Node          uint16  `json:"node"`
	Tokens        int64   `json:"tokens"`
	Slots         int64   `json:"slots"`
	EndsInSeconds float64 `json:"ends_in_seconds"`
}

func (r *Limits) show(x *admin.Request) (any, error) {
	view, err := r.Limits(x.Context(), x.Account)
	if err != nil {
		return nil, err
	}
	refused, missed := admin.CallAllNodes[[]httpapi.RateLimitStat](x)
	view.Refused = httpapi.MergeRateLimitStats(slices.Concat(refused...))
	view.Unanswered = admin.ErrorStrings(missed)
	return view, nil
}

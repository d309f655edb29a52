package monitor

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"forebay/httpapi/access"
	"forebay/httpapi/admin"
	"forebay/raftstate/endpoint"
	"forebay/raftstate/roster"
	"forebay/wal/message"
)

// MaxListedAccounts is the maximum length of AccountActivityList.Data.
const MaxListedAccounts = 50

// Accounts serves the accounts view of the status page. It reads only counters that are already in
// memory, and never queries the store. The size of its response and of its requests to other nodes
// does not depend on the number of accounts. All maps are keyed by account ID.
type Accounts struct {
	Source AccountSource
}

// AccountSource provides the data of the accounts view.
type AccountSource interface {
	// ListIDs returns the IDs of all accounts, which may include deleted accounts.
	ListIDs() []message.AccountID
	Exists(message.AccountID) bool
	ListUnhealthyEndpoints() []*endpoint.Endpoint
	// CountOnNode returns the counts that only this node knows.
	CountOnNode() NodeAccountCounts
	// PlanUsage leaves RateUsed and IsRatePartial empty.
	PlanUsage(context.Context, message.AccountID) PlanUsage
	// Period is Coverage.Period for the current members.
	Period(length time.Duration) Period
}

// NodeAccountCounts holds one node's counts, by account ID.
type NodeAccountCounts struct {
	Backlog     roster.Backlog               `json:"backlog"`
	RateLimited map[string]map[string]uint64 `json:"rate_limited"` // 429 responses by limit name
	// Accepted counts the messages in the rate limit window. It is nil if the node does not count
	// them.
	Accepted map[string]int64 `json:"accepted,omitzero"`
}

// PlanUsage compares an account's usage with the limits that the limiter applies to the account.
type PlanUsage struct {
	Plan      string `json:"plan"`
	Suspended bool   `json:"suspended,omitzero"`
	// RateUsed and RateLimit are numbers of messages in the rate limit window.
	RateUsed  int64 `json:"rate_used"`
	RateLimit int64 `json:"rate_limit"`
	// IsRatePartial means that RateUsed is a lower bound.
	IsRatePartial bool         `json:"rate_partial,omitzero"`
	WindowSeconds float64      `json:"window_seconds,omitzero"`
	Quotas        []QuotaUsage `json:"quotas,omitempty"`
}

// QuotaUsage is the usage of one limiter.QuotaPeriod, in messages or bytes.
type QuotaUsage struct {
	Period    string `json:"period"`
	Used      int64  `json:"used"`
	Limit     int64  `json:"limit"`
	IsPartial bool   `json:"partial,omitzero"` // Used is a lower bound
}

// AccountActivity describes one account across the cluster.
type AccountActivity struct {
	Account string    `json:"account"`
	Usage   PlanUsage `json:"usage"`
	// RateLimited counts the account's 429 responses. It is reset after an hour without any.
	RateLimited    uint64         `json:"rate_limited"`
	ExceededLimits []string       `json:"exceeded_limits,omitempty"` // such as "burst"
	Waiting        roster.Waiting `json:"waiting"`
	// Delayed means that a message has been waiting for 30 seconds or more.
	Delayed           bool `json:"delayed,omitzero"`
	FailingEndpoints  int  `json:"failing_endpoints"`
	DisabledEndpoints int  `json:"disabled_endpoints"`

	id           message.AccountID
	isExactMatch bool
}

// AccountActivityList is the response to GET /account-activity. Data is sorted by compareActivity.
type AccountActivityList struct {
	Data    []AccountActivity `json:"data"`
	HasMore bool              `json:"has_more"` // more accounts match the search
	// IsRateLimitedPartial means that each AccountActivity.RateLimited is a lower bound.
	IsRateLimitedPartial bool `json:"rate_limited_partial,omitzero"`
	Accuracy             `json:",embed"`
}

// accountCountsRequest asks another node for the counts of the accounts in IDs. If IDs is empty,
// the node chooses the accounts that rank highest by its own counts.
type accountCountsRequest struct {
	IDs []message.AccountID `json:"ids"`
}

// Operations returns the admin operation behind the accounts view.
func (a Accounts) Operations() []admin.Operation {
	return []admin.Operation{{
		Route: "GET /account-activity", Summary: "list the usage and problems of accounts",
		MinRole: admin.RoleViewer, IsCalledRepeatedly: true,
		Query:        access.Inputs{"search": access.AnyRole},
		Handle:       a.listActivity,
		HandleOnNode: admin.NodeHandlerWithBody(a.reportCounts),
	}}
}

// listActivity calls the other nodes twice. The first round selects the accounts to list. The
// second round completes their counts, because an account may rank high on only some nodes.
func (a Accounts) listActivity(req *admin.Request) (any, error) {
	local, isNodeMissing := a.Source.CountOnNode(), false
	collectCounts := func(body accountCountsRequest) []NodeAccountCounts {
		all := []NodeAccountCounts{local.only(body.IDs)}
		admin.CallOtherNodes(req.Context(), req.Nodes, req.NewNodeRequest(body),
			func(counts NodeAccountCounts, err error) {
				if err != nil {
					isNodeMissing = true
					return
				}
				all = append(all, counts)
			})
		return all
	}
	search := req.Query("search")
	selected := a.rank(a.Source.ListIDs(), search, collectCounts(accountCountsRequest{}))
	counts := collectCounts(accountCountsRequest{IDs: selected.ids()})
	list := a.rank(selected.ids(), search, counts)
	list.HasMore = selected.HasMore

	lacksRates := isNodeMissing ||
		slices.ContainsFunc(counts, func(c NodeAccountCounts) bool { return c.Accepted == nil })
	for i, activity := range list.Data {
		usage := a.Source.PlanUsage(req.Context(), activity.id)
		window := time.Duration(usage.WindowSeconds * float64(time.Second))
		usage.RateUsed = activity.Usage.RateUsed
		usage.IsRatePartial = lacksRates || a.Source.Period(window).IsPartial()
		list.Data[i].Usage = usage
	}

	list.IsRateLimitedPartial = isNodeMissing || a.Source.Period(time.Hour).IsPartial()
	if isNodeMissing {
		list.Uncounted = append(list.Uncounted, "unreachable nodes")
	}
	return list, nil
}

func (a Accounts) reportCounts(
	_ context.Context, req admin.NodeRequest, body accountCountsRequest,
) (NodeAccountCounts, error) {
	counts := a.Source.CountOnNode()
	if len(body.IDs) > 0 {
		return counts.only(body.IDs), nil
	}
	selected := a.rank(a.Source.ListIDs(), req.Query.Get("search"), []NodeAccountCounts{counts})
	return counts.only(selected.ids()), nil
}

func (l AccountActivityList) ids() []message.AccountID {
	ids := make([]message.AccountID, len(l.Data))
	for i := range l.Data {
		ids[i] = l.Data[i].id
	}
	return ids
}

// only returns the counts of the given accounts, or of all accounts if ids is nil.
func (c NodeAccountCounts) only(ids []message.AccountID) NodeAccountCounts {
	if ids != nil {
		c.Backlog.WAL, c.Backlog.Store = pick(c.Backlog.WAL, ids), pick(c.Backlog.Store, ids)
		c.RateLimited = pick(c.RateLimited, ids)
		if c.Accepted != nil {
			c.Accepted = pick(c.Accepted, ids)
		}
	}
	return c
}

func pick[V any](all map[string]V, ids []message.AccountID) map[string]V {
	picked := map[string]V{}
	for _, id := range ids {
		if value, ok := all[string(id)]; ok {
			picked[string(id)] = value
		}
	}
	return picked
}

// rank lists the first MaxListedAccounts accounts among ids whose names contain search. It leaves
// their Usage incomplete.
func (a Accounts) rank(
	ids []message.AccountID, search string, counts []NodeAccountCounts,
) (list AccountActivityList) {
	var backlogs []roster.Backlog
	for _, c := range counts {
		backlogs = append(backlogs, c.Backlog)
	}
	waiting, accuracy := sumBacklogs(backlogs)

	failing, disabled := map[string]int{}, map[string]int{}
	for _, e := range a.Source.ListUnhealthyEndpoints() {
		if e.IsDisabled() {
			disabled[e.Account]++
		} else {
			failing[e.Account]++
		}
	}

	list.Accuracy = accuracy
	for _, id := range ids {
		key, name := string(id), id.Name().String()
		if !strings.Contains(strings.ToLower(name), strings.ToLower(search)) {
			continue
		}

		activity := AccountActivity{id: id, Account: name, isExactMatch: name == search,
			Waiting: waiting[key], Delayed: isDelayed(waiting[key]),
			FailingEndpoints: failing[key], DisabledEndpoints: disabled[key]}
		for _, c := range counts {
			activity.Usage.RateUsed += c.Accepted[key]
			for limit, count := range c.RateLimited[key] {
				activity.RateLimited += count
				activity.ExceededLimits = append(activity.ExceededLimits, limit)
			}
		}
		slices.Sort(activity.ExceededLimits)
		activity.ExceededLimits = slices.Compact(activity.ExceededLimits)

		isBelowList := list.HasMore && compareActivity(activity, list.Data[len(list.Data)-1]) > 0
		if isBelowList || !a.Source.Exists(id) {
			continue
		}
		i, _ := slices.BinarySearchFunc(list.Data, activity, compareActivity)
		list.Data = slices.Insert(list.Data, i, activity)
		if len(list.Data) > MaxListedAccounts {
			list.Data, list.HasMore = list.Data[:MaxListedAccounts], true
		}
	}

	return list
}

// compareActivity defines the order of the accounts view. An exact match comes first, so that a
// search can reach every account.
func compareActivity(x, y AccountActivity) int {
	switch {
	case x.isExactMatch && !y.isExactMatch:
		return -1
	case y.isExactMatch && !x.isExactMatch:
		return 1
	}
	return cmp.Or(
		cmp.Compare(y.affectedMessages(), x.affectedMessages()),
		cmp.Compare(y.FailingEndpoints, x.FailingEndpoints),
		cmp.Compare(y.Usage.RateUsed, x.Usage.RateUsed),
		strings.Compare(x.Account, y.Account))
}

// affectedMessages returns the account's 429 responses plus, if any message is delayed, all of its
// waiting messages.
func (a AccountActivity) affectedMessages() uint64 {
	if a.Delayed {
		return a.RateLimited + uint64(a.Waiting.Count)
	}
	return a.RateLimited
}

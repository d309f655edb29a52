package monitor

import (
	"cmp"
	"slices"

	"forebay/raftstate/limiter"
)

const (
	maxTopAccounts = 10
	// maxSharedAccounts is the length of roster.DeliveryReport.BusiestAccounts. It exceeds
	// maxTopAccounts, because an account can rank lower on one node than in the cluster.
	maxSharedAccounts = 50
)

// rankAccounts returns the n accounts with the highest counts, highest first.
func rankAccounts(counts map[string]int64, n int) (top []limiter.AccountTraffic) {
	compare := func(x, y limiter.AccountTraffic) int {
		return cmp.Or(cmp.Compare(y.MessagesInWindow, x.MessagesInWindow),
			cmp.Compare(x.Account, y.Account))
	}
	for account, count := range counts {
		candidate := limiter.AccountTraffic{Account: account, MessagesInWindow: count}
		if len(top) < n || compare(candidate, top[n-1]) < 0 {
			i, _ := slices.BinarySearchFunc(top, candidate, compare)
			top = slices.Insert(top[:min(len(top), n-1)], i, candidate)
		}
	}
	return top
}

// SelectBusiestAccounts returns roster.DeliveryReport.BusiestAccounts for a node's counts by
// account ID. The result is nil if counts is.
func SelectBusiestAccounts(counts map[string]int64) map[string]int64 {
	if len(counts) <= maxSharedAccounts {
		return counts
	}
	busiest := map[string]int64{}
	for _, a := range rankAccounts(counts, maxSharedAccounts) {
		busiest[a.Account] = a.MessagesInWindow
	}
	return busiest
}

// TopAccounts returns the IDs and counts of the cluster's busiest accounts. isPartial means that a
// report may have left out some of their messages.
func (d Deliveries) TopAccounts() (top []limiter.AccountTraffic, isPartial bool) {
	sums := map[string]int64{}
	for _, r := range d.reports {
		for account, count := range r.BusiestAccounts {
			sums[account] += count
		}
	}
	top = rankAccounts(sums, maxTopAccounts)

	for _, r := range d.reports {
		isOmitted := func(a limiter.AccountTraffic) bool { return r.BusiestAccounts[a.Account] == 0 }
		isPartial = isPartial || r.BusiestAccounts == nil ||
			(len(r.BusiestAccounts) >= maxSharedAccounts && slices.ContainsFunc(top, isOmitted))
	}
	return top, isPartial
}

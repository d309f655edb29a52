package limiter

import "slices"

// headroom is the last part of Limits.Rate and Limits.Burst, which low-priority messages may not
// use.
type headroom struct{ rate, burst int64 }

// HeadroomOf returns the headroom of a rate limit, burst limit or quota: a tenth, rounded up. At
// least one token is left for low-priority messages.
func HeadroomOf(limit int64) int64 { return min((limit+9)/10, limit-1) }

func (l Limits) headroom() headroom { return headroom{HeadroomOf(l.Rate), HeadroomOf(l.Burst)} }

// HeadroomSet is the set of limits whose headroom a message must leave unused. With the zero value,
// the message may use all of every limit. The operator | gives the union of two sets.
type HeadroomSet uint16

// Has reports whether s has the limit that causes rejections with the given reason.
func (s HeadroomSet) Has(limit RejectionReason) bool { return s&(1<<limit) != 0 }

// HeadroomsForLowPriority returns the HeadroomSet of one low-priority message that needs the given
// tokens and storage units. A limit is left out if it has no headroom, or if the message could
// never fit below that. One token counts toward both Rate and Burst, so the message must fit both.
func (l Limits) HeadroomsForLowPriority(tokens, storageUnits int64) (s HeadroomSet) {
	fits := func(n, limit int64) bool { return n <= limit-HeadroomOf(limit) }
	add := func(reason RejectionReason, n, limit int64) {
		if HeadroomOf(limit) > 0 && fits(n, limit) {
			s |= 1 << reason
		}
	}
	if fits(tokens, min(l.Rate, l.Burst)) {
		add(ReasonRateLimit, tokens, l.Rate)
		add(ReasonBurstLimit, tokens, l.Burst)
	}
	for i, kind := range quotaPeriodKinds {
		n := tokens
		if kind.reason == ReasonStorageQuota {
			n = storageUnits
		}
		add(kind.reason, n, l.QuotaLimits[i])
	}
	return s
}

// shortenQuotaWaits returns resp with a short LowRetryAfterMillis for each quota of which other
// nodes hold tokens that low-priority messages may use once they are returned.
//
// accountUsage.retryAfter makes these messages wait until half a headroom is free. A quota frees
// nothing before its period ends, so up to a twentieth of it would go unused. The correction is
// made only in the response that is sent. The saved response is replicated state, which all
// releases of one format version must compute alike.
func (s *State) shortenQuotaWaits(req *Request, resp Response) Response {
	isCopy := false
	for i := range min(len(resp.Grants), len(req.Reports)) {
		if resp.Grants[i].LowRetryAfterMillis <= unusedTokenReturnMillis {
			continue
		}
		report := &req.Reports[i]
		u := s.UsageByAccount.Get(report.Account)
		if u == nil || u.Limits.WindowMillis == 0 ||
			!u.othersHoldQuotaBelowHeadroom(req.Node, report, s.Now, req.ReachableNodes) {
			continue
		}
		if !isCopy {
			resp.Grants, isCopy = slices.Clone(resp.Grants), true
		}
		resp.Grants[i].LowRetryAfterMillis = unusedTokenReturnMillis
	}
	return resp
}

// othersHoldQuotaBelowHeadroom reports whether the node would get more of the quota u for
// low-priority messages if the other nodes returned their tokens.
func (u *accountUsage) othersHoldQuotaBelowHeadroom(
	node uint16, report *AccountLeaseReport, now int64, reachable []uint16,
) bool {
	used, returnable := u.TotalSpentTokens, int64(0)
	for _, lease := range u.Leases {
		switch {
		case lease.Node == node:
			used += min(lease.Tokens, report.ReservedTokens)
		case lease.isActive(now) && slices.Contains(reachable, lease.Node):
			returnable += lease.Tokens
		default:
			used += lease.Tokens
		}
	}
	return returnable > 0 && used < u.Limits.Rate-u.Limits.headroom().rate
}

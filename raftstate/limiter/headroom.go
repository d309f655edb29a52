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
// tokens and storage units. A limit is left out if the message could never fit below its headroom.
// Rate and Burst are left out together, because one token counts toward both.
func (l Limits) HeadroomsForLowPriority(tokens, storageUnits int64) (s HeadroomSet) {
	fits := func(n, limit int64) bool { return n <= limit-HeadroomOf(limit) }
	if fits(tokens, min(l.Rate, l.Burst)) {
		s |= 1<<ReasonRateLimit | 1<<ReasonBurstLimit
	}
	for i, kind := range quotaPeriodKinds {
		n := tokens
		if kind.reason == ReasonStorageQuota {
			n = storageUnits
		}
		if quota := l.QuotaLimits[i]; HeadroomOf(quota) > 0 && fits(n, quota) {
			s |= 1 << kind.reason
		}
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
		if resp.Grants[i].LowRetryAfterMillis <= unusedTokenReturnMillis ||
			!s.othersHoldQuotaBelowHeadroom(req, &req.Reports[i]) {
			continue
		}
		if !isCopy {
			resp.Grants, isCopy = slices.Clone(resp.Grants), true
		}
		resp.Grants[i].LowRetryAfterMillis = unusedTokenReturnMillis
	}
	return resp
}

// othersHoldQuotaBelowHeadroom reports whether the report is about a quota, and whether the node
// would get more of it for low-priority messages if the other nodes returned their tokens.
func (s *State) othersHoldQuotaBelowHeadroom(req *Request, report *AccountLeaseReport) bool {
	u := s.UsageByAccount.Get(report.Account)
	if u == nil || u.Limits.WindowMillis == 0 {
		return false
	}
	used, returnable := u.TotalSpentTokens, int64(0)
	for _, lease := range u.Leases {
		switch {
		case lease.Node == req.Node:
			used += min(lease.Tokens, report.ReservedTokens)
		case lease.isActive(s.Now) && slices.Contains(req.ReachableNodes, lease.Node):
			returnable += lease.Tokens
		default:
			used += lease.Tokens
		}
	}
	return returnable > 0 && used < u.Limits.Rate-u.Limits.headroom().rate
}

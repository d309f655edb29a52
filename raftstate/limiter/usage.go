package limiter

import (
	"cmp"
	"slices"
)

// accountUsage is the replicated usage of one account. Times are cluster time in milliseconds.
type accountUsage struct {
	SpentBySubWindow []windowSegment `json:"spent,omitempty"` // sorted by End
	TotalSpentTokens int64           `json:"total,omitzero"`  // the sum over SpentBySubWindow

	// BucketLevel is the number of tokens in the token bucket, multiplied by the length of the rate
	// limit window in milliseconds. The bucket gains Limits.Rate tokens per window, so BucketLevel
	// grows by exactly Limits.Rate per millisecond, and integer arithmetic is enough. The leased
	// tokens and the tokens in the bucket never add up to more than Limits.Burst.
	BucketLevel int64  `json:"level"`
	RefilledAt  int64  `json:"refilled_at"` // when the bucket was last refilled
	Limits      Limits `json:"limits"`      // the limits in effect at RefilledAt

	// QuotaThresholdsReached is the number of entries in quotaNotificationPercents that the
	// account's usage has reached.
	QuotaThresholdsReached int `json:"thresholds_reached,omitzero"`

	Leases []Lease `json:"leases,omitempty"` // sorted by node

	// copyOnWriteGeneration is the value that State.cloneCount had when State.writableUsage last
	// copied this struct.
	copyOnWriteGeneration uint64
}

func (u *accountUsage) clone() *accountUsage {
	u = new(*u)
	u.SpentBySubWindow, u.Leases = slices.Clone(u.SpentBySubWindow), slices.Clone(u.Leases)
	return u
}

// windowSegment counts the tokens spent in one segment of the rate limit window. End is the time at
// which the segment ends.
type windowSegment struct {
	End         int64 `json:"end"`
	SpentTokens int64 `json:"n"`
}

// Lease records the rate limit tokens and concurrency slots that one node holds for one account.
type Lease struct {
	Node             uint16 `json:"node"`
	Tokens           int64  `json:"tokens,omitzero"`
	ConcurrencySlots int64  `json:"slots,omitzero"`
	// ExpiresAt is a cluster time in ms. The node stops using the lease before this time.
	ExpiresAt int64 `json:"expires_at"`
}

// isActive reports whether the node that holds the lease may still use it.
func (lease *Lease) isActive(now int64) bool { return lease.ExpiresAt > now }

// advanceTo brings the account's usage up to date as of now. It refills the token bucket. It also
// drops spent tokens and expired leases once they no longer count against the rate limit.
func (u *accountUsage) advanceTo(now, windowMillis int64, l Limits) {
	u.refillBucket(now, windowMillis, l)
	tokenLifetimeMillis := spentTokenLifetimeMillis(windowMillis)
	n := 0
	for n < len(u.SpentBySubWindow) && u.SpentBySubWindow[n].End+tokenLifetimeMillis <= now {
		u.TotalSpentTokens -= u.SpentBySubWindow[n].SpentTokens
		n++
	}
	u.SpentBySubWindow = slices.Delete(u.SpentBySubWindow, 0, n)
	// The account is charged for twice the length of the list, so free any further capacity.
	if 2*len(u.SpentBySubWindow) < cap(u.SpentBySubWindow) {
		u.SpentBySubWindow = append([]windowSegment(nil), u.SpentBySubWindow...)
	}
	// retention is how long an expired lease still counts against the account's limits.
	retention := max(tokenLifetimeMillis, concurrencySlotGracePeriod.Milliseconds())
	u.Leases = slices.DeleteFunc(u.Leases, func(lease Lease) bool {
		return lease.ExpiresAt+retention <= now
	})
}

// refillBucket refills the token bucket up to the time now. The limits l may differ from the stored
// u.Limits. The refill then uses the lower of the two rates and the lower of the two burst limits.
//
// Tokens that are leased to nodes take up room in the bucket until their lease expires. Each expiry
// makes more room, so the refill is computed in steps, from one lease expiry to the next.
func (u *accountUsage) refillBucket(now, window int64, l Limits) {
	rate, burst := min(u.Limits.Rate, l.Rate), min(u.Limits.Burst, l.Burst)
	for u.RefilledAt < now {
		intervalEnd := now
		for i := range u.Leases {
			expiresAt := u.Leases[i].ExpiresAt
			if expiresAt > u.RefilledAt && expiresAt < intervalEnd {
				intervalEnd = expiresAt
			}
		}
		roomInBucket := (burst-u.unspentLeasedTokens(u.RefilledAt))*window - u.BucketLevel
		if elapsed := intervalEnd - u.RefilledAt; roomInBucket > 0 {
			if elapsed > roomInBucket/rate {
				u.BucketLevel += roomInBucket
			} else {
				u.BucketLevel += elapsed * rate
			}
		}
		u.RefilledAt = intervalEnd
	}
	u.Limits = l
	u.clampBucket(now, window, l)
}

// clampBucket lowers the token bucket's level if necessary. The level and the leased tokens that
// nodes may still spend must not add up to more than l.Burst.
func (u *accountUsage) clampBucket(now, windowMillis int64, l Limits) {
	u.BucketLevel = max(0, min(u.BucketLevel, (l.Burst-u.unspentLeasedTokens(now))*windowMillis))
}

// unspentLeasedTokens returns how many leased tokens the nodes may still spend.
func (u *accountUsage) unspentLeasedTokens(now int64) (n int64) {
	for i := range u.Leases {
		if u.Leases[i].isActive(now) {
			n += u.Leases[i].Tokens
		}
	}
	return n
}

// spentAndLeasedTokens returns the number of tokens that count against the account's Limits.Rate:
// the spent tokens plus the leased tokens.
func (u *accountUsage) spentAndLeasedTokens(now, window int64) int64 {
	n := u.TotalSpentTokens
	for i := range u.Leases {
		if u.Leases[i].ExpiresAt+spentTokenLifetimeMillis(window) > now {
			n += u.Leases[i].Tokens
		}
	}
	return n
}

// slotsOnOtherNodes returns how many slots are leased to nodes other than node.
func (u *accountUsage) slotsOnOtherNodes(node uint16) (n int64) {
	for i := range u.Leases {
		if u.Leases[i].Node != node {
			n += u.Leases[i].ConcurrencySlots
		}
	}
	return n
}

// spendTokens counts n tokens as spent at the given time, which is usually now.
func (u *accountUsage) spendTokens(n, at, windowMillis int64) {
	if n == 0 {
		return
	}
	subWindowMillis := max(1, windowMillis/bucketsPerRateWindow)
	// u.Limits.WindowMillis is set only for daily and monthly quotas. The window of such a quota
	// does not slide: all spent tokens expire together at its end. A single sub-window is therefore
	// enough.
	if u.Limits.WindowMillis > 0 {
		subWindowMillis = windowMillis
	}
	subWindowEnd := (at + subWindowMillis - 1) / subWindowMillis * subWindowMillis
	u.TotalSpentTokens += n
	// If the last sub-window covers the given time, add the tokens to that sub-window. Its end
	// normally equals subWindowEnd, but can be later if the rate limit window has been shortened.
	// The comparison therefore uses >=.
	last := len(u.SpentBySubWindow) - 1
	if last >= 0 && u.SpentBySubWindow[last].End >= subWindowEnd {
		u.SpentBySubWindow[last].SpentTokens += n
		return
	}
	u.SpentBySubWindow = append(u.SpentBySubWindow,
		windowSegment{End: subWindowEnd, SpentTokens: n})
}

// quotaNotificationPercents are the usage levels of a quota, in percent, at which the account is
// notified.
var quotaNotificationPercents = [...]int64{80, 100}

// markCrossedThresholds returns those thresholds in quotaNotificationPercents that the account's
// usage has reached since the last call. It marks the thresholds as reported, so that later calls
// do not return them again.
func (u *accountUsage) markCrossedThresholds(l Limits) (crossedPercents []int64) {
	n := 0
	for n < len(quotaNotificationPercents) &&
		u.TotalSpentTokens*100 >= l.Rate*quotaNotificationPercents[n] {
		n++
	}
	crossedPercents = quotaNotificationPercents[min(u.QuotaThresholdsReached, n):n]
	u.QuotaThresholdsReached = n
	return crossedPercents
}

// findLease returns the index of the node's lease, or the index at which it would be inserted.
func (u *accountUsage) findLease(node uint16) (i int, found bool) {
	return slices.BinarySearchFunc(u.Leases, node, func(lease Lease, node uint16) int {
		return cmp.Compare(lease.Node, node)
	})
}

// applyUsageReport updates a node's lease from the node's usage report. The report says how many
// leased tokens the node has spent and how many it keeps. The remaining tokens become available
// again.
func (u *accountUsage) applyUsageReport(
	lease *Lease, report *AccountLeaseReport, now, windowMillis int64, l Limits,
) {
	u.spendTokens(report.SpentTokens, now, windowMillis)
	unspentTokens := lease.Tokens - report.SpentTokens
	lease.Tokens = max(0, min(report.UnspentTokens, unspentTokens))
	if returnedTokens := unspentTokens - lease.Tokens; returnedTokens > 0 && lease.isActive(now) {
		u.BucketLevel += returnedTokens * windowMillis
	}
	lease.ConcurrencySlots = min(lease.ConcurrencySlots, max(report.WantedSlots, report.InFlight))
	// If the lease has expired, the node may spend only the tokens that it has already reserved for
	// requests. Reduce the lease to those tokens.
	if !lease.isActive(now) {
		lease.Tokens = min(report.ReservedTokens, lease.Tokens)
	}
	u.clampBucket(now, windowMillis, l)
}

// releaseLease ends a node's lease after the process that held the lease has died. The lease's
// tokens count as spent.
func (u *accountUsage) releaseLease(node uint16, now, window int64) {
	i, found := u.findLease(node)
	if !found {
		return
	}
	u.spendTokens(u.Leases[i].Tokens, now, window)
	u.Leases = slices.Delete(u.Leases, i, i+1)
}

// isIdle reports whether the account has no spent tokens, no leases and a full token bucket at the
// time now. It does not modify u.
func (u *accountUsage) isIdle(now, windowMillis int64) bool {
	u = u.clone()
	u.advanceTo(now, windowMillis, u.Limits)
	return len(u.SpentBySubWindow) == 0 && len(u.Leases) == 0 &&
		u.BucketLevel >= u.Limits.Burst*windowMillis
}

// unusedTokenReturnMillis is the time that nodes are assumed to need to return their unused tokens
// to the cluster. See Client.ReturnUnusedLeases.
const unusedTokenReturnMillis = 900

// retryAfter reports which limit prevents the given node from getting a token, and estimates how
// many milliseconds the node has to wait if it must leave room unused. The estimate makes these
// assumptions:
//
//   - No other message is accepted in the meantime.
//   - Reachable nodes return their unused tokens.
//   - Tokens leased to unreachable nodes are unavailable until the leases expire.
func (u *accountUsage) retryAfter(
	node uint16, now, window int64, l Limits, room headroom, reachable []uint16,
) (RejectionReason, int64) {
	// Sum the tokens and slots leased to unreachable nodes, and find when the last of those leases
	// expires.
	var tokens, slots, lastLeaseExpiry int64
	for i := range u.Leases {
		lease := &u.Leases[i]
		if slices.Contains(reachable, lease.Node) {
			continue
		}
		slots += lease.ConcurrencySlots
		lastLeaseExpiry = max(lastLeaseExpiry, lease.ExpiresAt)
		if lease.isActive(now) {
			tokens += lease.Tokens
		}
	}

	waitMillisByReason := [...]int64{
		ReasonRateLimit: u.millisUntilRateAllows(node, now, window, l.Rate-room.rate, reachable),
	}
	if room.rate > 1 && waitMillisByReason[ReasonRateLimit] > 0 {
		// Wait for more than one token. Urgent messages would take that one first, again and again,
		// until the API client gives up.
		waitMillisByReason[ReasonRateLimit] = u.millisUntilRateAllows(
			node, now, window, l.Rate-room.rate-room.rate/2, reachable)
	}

	if slots >= l.MaxConcurrent {
		retentionMillis := max(
			spentTokenLifetimeMillis(window), concurrencySlotGracePeriod.Milliseconds(),
		)
		waitMillisByReason[ReasonConcurrencyLimit] = lastLeaseExpiry + retentionMillis - now
	}

	switch burst, neededLevel := l.Burst-room.burst, (room.burst+1)*window; {
	case tokens >= burst:
		waitMillisByReason[ReasonBurstLimit] = lastLeaseExpiry + neededLevel/l.Rate + 1 - now
	case u.BucketLevel < neededLevel:
		waitMillisByReason[ReasonBurstLimit] = (neededLevel-u.BucketLevel)/l.Rate + 1
		if u.unspentLeasedTokens(now) >= burst {
			waitMillisByReason[ReasonBurstLimit] += unusedTokenReturnMillis
		}
	}

	reason, longestWait := ReasonNone, int64(0)
	for r, wait := range waitMillisByReason {
		if wait > 0 && wait >= longestWait {
			reason, longestWait = RejectionReason(r), wait
		}
	}
	return reason, longestWait
}

// millisUntilRateAllows returns how many milliseconds the node must wait until rate allows it to
// accept another message.
func (u *accountUsage) millisUntilRateAllows(
	node uint16, now, windowMillis, rate int64, reachableNodes []uint16,
) int64 {
	excessTokens := u.spentAndLeasedTokens(now, windowMillis) - rate + 1
	if excessTokens <= 0 {
		return 0
	}

	expirations := slices.Clone(u.SpentBySubWindow)
	for i := range u.Leases {
		switch lease := &u.Leases[i]; {
		// The lease expired so long ago that its tokens no longer count toward the rate.
		case lease.ExpiresAt+spentTokenLifetimeMillis(windowMillis) <= now:
		// This lease belongs to the node for which the wait is being computed. Assume that the node
		// has just spent all of the lease's tokens.
		case lease.Node == node:
			expirations = append(expirations, windowSegment{End: now, SpentTokens: lease.Tokens})
		case slices.Contains(reachableNodes, lease.Node):
			excessTokens -= lease.Tokens
		default:
			expirations = append(expirations,
				windowSegment{End: lease.ExpiresAt, SpentTokens: lease.Tokens})
		}
	}
	if excessTokens <= 0 {
		return unusedTokenReturnMillis
	}

	slices.SortStableFunc(expirations, func(x, y windowSegment) int {
		return cmp.Compare(x.End, y.End)
	})
	for _, s := range expirations {
		excessTokens -= s.SpentTokens
		if excessTokens <= 0 {
			return s.End + spentTokenLifetimeMillis(windowMillis) - now
		}
	}

	// This line is never reached. The slice expirations covers every token that counts toward the
	// rate limit, so the loop above always brings excessTokens down to zero or below.
	return spentTokenLifetimeMillis(windowMillis)
}

// millisUntilOldestTokensExpire returns the milliseconds until the oldest tokens that count toward
// the rate limit leave the sliding window. It returns 0 if no tokens count toward the limit.
func (u *accountUsage) millisUntilOldestTokensExpire(now, window int64) int64 {
	if len(u.SpentBySubWindow) == 0 {
		if u.spentAndLeasedTokens(now, window) == 0 {
			return 0
		}
		return spentTokenLifetimeMillis(window)
	}
	return max(1, u.SpentBySubWindow[0].End+spentTokenLifetimeMillis(window)-now)
}

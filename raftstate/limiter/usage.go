package limiter

import (
	"cmp"
	"slices"
)

// accountUsage is what counts against one account. Times are cluster time in ms.
type accountUsage struct {
	Spent      []subWindow `json:"spent,omitempty"` // ascending by end
	TotalSpent int64       `json:"total,omitzero"`  // the sum of Spent

	// BucketLevel is how full the bucket is. A token has as many parts as the window has ms, so Rate
	// parts flow in each ms. What is in the bucket and what nodes hold is together never more than
	// Burst.
	BucketLevel int64  `json:"level"`
	RefilledAt  int64  `json:"refilled_at"` // the time up to which the bucket has been filled
	Limits      Limits `json:"limits"`      // those at that time

	ThresholdsCrossed int `json:"thresholds_reached,omitzero"` // how many of the stages its use has come to

	Leases []Lease `json:"leases,omitempty"` // ascending by node

	cloneGeneration uint64 // what State.cloned was when this was copied
}

// subWindow is what was spent in the part of the window that ended at End.
type subWindow struct {
	End   int64 `json:"end"`
	Count int64 `json:"n"`
}

// Lease is what a node has been lent of an account.
type Lease struct {
	Node      uint16 `json:"node"`
	Tokens    int64  `json:"tokens,omitzero"`
	Slots     int64  `json:"slots,omitzero"`
	ExpiresAt int64  `json:"expires_at"` // cluster time in ms; the node stops spending before
}

// isActive reports whether the node may still spend it.
func (lease *Lease) isActive(now int64) bool { return lease.ExpiresAt > now }

// advance brings the usage up to now: it drops what does not count any more, and fills the bucket.
func (u *accountUsage) advance(now, window int64, l Limits) {
	u.refillBucket(now, window, l)
	countedFor := countedDuration(window)
	n := 0
	for n < len(u.Spent) && u.Spent[n].End+countedFor <= now {
		u.TotalSpent -= u.Spent[n].Count
		n++
	}
	u.Spent = slices.Delete(u.Spent, 0, n)
	retention := max(countedFor, slotGracePeriod.Milliseconds()) // how long after the end of its lease
	u.Leases = slices.DeleteFunc(u.Leases, func(lease Lease) bool {
		return lease.ExpiresAt+retention <= now
	})
}

// refillBucket fills the bucket up to now, by the old or the new limits, whichever are lower. The bucket
// gets more room whenever a holding ends, so this goes from one such end to the next.
func (u *accountUsage) refillBucket(now, window int64, l Limits) {
	rate, burst := min(u.Limits.Rate, l.Rate), min(u.Limits.Burst, l.Burst)
	for u.RefilledAt < now {
		next := now
		for i := range u.Leases {
			if expiresAt := u.Leases[i].ExpiresAt; expiresAt > u.RefilledAt && expiresAt < next {
				next = expiresAt
			}
		}
		capacity := (burst-u.outstandingTokens(u.RefilledAt))*window - u.BucketLevel
		if elapsed := next - u.RefilledAt; capacity > 0 {
			if elapsed > capacity/rate {
				u.BucketLevel += capacity
			} else {
				u.BucketLevel += elapsed * rate
			}
		}
		u.RefilledAt = next
	}
	u.Limits = l
	u.clampBucket(now, window, l)
}

// clampBucket keeps the sum of what is in the bucket and what nodes may spend from exceeding Burst.
func (u *accountUsage) clampBucket(now, window int64, l Limits) {
	u.BucketLevel = max(0, min(u.BucketLevel, (l.Burst-u.outstandingTokens(now))*window))
}

// outstandingTokens returns how many tokens nodes may still spend.
func (u *accountUsage) outstandingTokens(now int64) (n int64) {
	for i := range u.Leases {
		if u.Leases[i].isActive(now) {
			n += u.Leases[i].Tokens
		}
	}
	return n
}

// countedTokens returns how many messages count against Rate.
func (u *accountUsage) countedTokens(now, window int64) int64 {
	n := u.TotalSpent
	for i := range u.Leases {
		if u.Leases[i].ExpiresAt+countedDuration(window) > now {
			n += u.Leases[i].Tokens
		}
	}
	return n
}

// slotsOnOtherNodes returns how many slots the other nodes have.
func (u *accountUsage) slotsOnOtherNodes(node uint16) (n int64) {
	for i := range u.Leases {
		if u.Leases[i].Node != node {
			n += u.Leases[i].Slots
		}
	}
	return n
}

// spend counts n tokens as spent at a time, which is usually now.
func (u *accountUsage) spend(n, at, window int64) {
	if n == 0 {
		return
	}
	step := max(1, window/subWindows)
	if u.Limits.WindowMillis > 0 { // a quota does not come back bit by bit
		step = window
	}
	end := (at + step - 1) / step * step
	u.TotalSpent += n
	// The last part can end later if the window was longer before.
	if last := len(u.Spent) - 1; last >= 0 && u.Spent[last].End >= end {
		u.Spent[last].Count += n
		return
	}
	u.Spent = append(u.Spent, subWindow{End: end, Count: n})
}

var quotaThresholds = [...]int64{80, 100} // the parts of a quota, in percent, at which its account is told

// crossThresholds returns the stages that a quota has come to since the last call.
func (u *accountUsage) crossThresholds(l Limits) (crossed []int64) {
	n := 0
	for n < len(quotaThresholds) && u.TotalSpent*100 >= l.Rate*quotaThresholds[n] {
		n++
	}
	crossed = quotaThresholds[min(u.ThresholdsCrossed, n):n]
	u.ThresholdsCrossed = n
	return crossed
}

// findLease returns the index of a node's holding, or where it would be inserted.
func (u *accountUsage) findLease(node uint16) (i int, found bool) {
	return slices.BinarySearchFunc(u.Leases, node, func(lease Lease, node uint16) int {
		return cmp.Compare(lease.Node, node)
	})
}

// settleReport processes a node's report. Tokens that the node has neither spent nor kept are free again.
func (u *accountUsage) settleReport(lease *Lease, report *Report, now, window int64, l Limits) {
	u.spend(report.Spent, now, window)
	unspent := lease.Tokens - report.Spent
	lease.Tokens = max(0, min(report.Held, unspent))
	if returned := unspent - lease.Tokens; returned > 0 && lease.isActive(now) {
		u.BucketLevel += returned * window
	}
	lease.Slots = min(lease.Slots, max(report.WantedSlots, report.InFlight))
	if !lease.isActive(now) { // the lease has run out: only busy tokens may still be spent
		lease.Tokens = min(report.Reserved, lease.Tokens)
	}
	u.clampBucket(now, window, l)
}

// releaseLease ends the holding of a dead process. Its tokens count as spent.
func (u *accountUsage) releaseLease(node uint16, now, window int64) {
	i, found := u.findLease(node)
	if !found {
		return
	}
	u.spend(u.Leases[i].Tokens, now, window)
	u.Leases = slices.Delete(u.Leases, i, i+1)
}

// isIdle reports whether nothing counts any more and the bucket is full again.
func (u *accountUsage) isIdle(now, window int64) bool {
	u.advance(now, window, u.Limits)
	return len(u.Spent) == 0 && len(u.Leases) == 0 && u.BucketLevel >= u.Limits.Burst*window
}

const reclaimDelayMillis = 900 // ms until nodes have given back what they do not use: see Reclaim

// retryAfter returns for how many ms a node gets no token, if nothing is accepted meanwhile, and because
// of which limit. Nodes that are here give back what they do not use. What the others hold has to
// run out.
func (u *accountUsage) retryAfter(node uint16, now, window int64, l Limits, reachable []uint16) (Reason, int64) {
	var tokens, slots, lastExpiry int64 // what nodes hold that are away
	for i := range u.Leases {
		lease := &u.Leases[i]
		if slices.Contains(reachable, lease.Node) {
			continue
		}
		slots += lease.Slots
		lastExpiry = max(lastExpiry, lease.ExpiresAt)
		if lease.isActive(now) {
			tokens += lease.Tokens
		}
	}
	waits := [...]int64{ReasonRate: u.rateRetryAfter(node, now, window, l, reachable)}
	if slots >= l.Concurrent {
		waits[ReasonConcurrency] = lastExpiry + max(countedDuration(window), slotGracePeriod.Milliseconds()) - now
	}
	switch {
	case tokens >= l.Burst:
		waits[ReasonBurst] = lastExpiry + window/l.Rate + 1 - now
	case u.BucketLevel < window:
		waits[ReasonBurst] = (window-u.BucketLevel)/l.Rate + 1
		if u.outstandingTokens(now) >= l.Burst {
			waits[ReasonBurst] += reclaimDelayMillis
		}
	}
	reason, longest := Allowed, int64(0)
	for r, wait := range waits {
		if wait > 0 && wait >= longest {
			reason, longest = Reason(r), wait
		}
	}
	return reason, longest
}

// rateRetryAfter returns the ms until Rate allows a node one more message.
func (u *accountUsage) rateRetryAfter(node uint16, now, window int64, l Limits, reachable []uint16) int64 {
	excess := u.countedTokens(now, window) - l.Rate + 1
	if excess <= 0 {
		return 0
	}
	expirations := slices.Clone(u.Spent)
	for i := range u.Leases {
		switch lease := &u.Leases[i]; {
		case lease.ExpiresAt+countedDuration(window) <= now: // this does not count any more
		case lease.Node == node: // the node is spending these tokens
			expirations = append(expirations, subWindow{End: now, Count: lease.Tokens})
		case slices.Contains(reachable, lease.Node):
			excess -= lease.Tokens
		default:
			expirations = append(expirations, subWindow{End: lease.ExpiresAt, Count: lease.Tokens})
		}
	}
	if excess <= 0 {
		return reclaimDelayMillis
	}
	slices.SortStableFunc(expirations, func(x, y subWindow) int { return cmp.Compare(x.End, y.End) })
	for _, s := range expirations {
		excess -= s.Count
		if excess <= 0 {
			return s.End + countedDuration(window) - now
		}
	}
	return countedDuration(window) // not reached, as ends has everything that counts
}

// resetAfter returns the ms until some of the window's tokens come back, and 0 if none are used.
func (u *accountUsage) resetAfter(now, window int64) int64 {
	if len(u.Spent) == 0 {
		if u.countedTokens(now, window) == 0 {
			return 0
		}
		return countedDuration(window)
	}
	return max(1, u.Spent[0].End+countedDuration(window)-now)
}

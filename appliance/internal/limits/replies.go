package limits

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"forebay/raftstate/limiter"
)

// ReserveReplyStorage reserves bytes of an account's daily storage quota for a reply. The caller
// must call settle, which charges or refunds them, unless the Decision is a rejection; settle then
// does nothing.
//
// Anyone can send replies, and must not be able to stop the account from sending. Replies may
// therefore use only half of the quota. Each node counts its share of that half in memory.
func (lim *Limiter) ReserveReplyStorage(
	ctx context.Context, accountID string, bytes int64,
) (settle func(isStored bool), _ limiter.Decision) {
	limits, _ := lim.raft.Limits.ForAccount(accountID)
	periods := lim.client.CurrentQuotaPeriods(accountID, limits)
	i := slices.IndexFunc(periods, func(p limiter.QuotaPeriod) bool {
		return p.RejectionReason == limiter.ReasonStorageQuota
	})
	if !lim.Enabled.Load() || i < 0 {
		return func(bool) {}, limiter.Decision{}
	}

	period, units := &periods[i], (bytes+limiter.StorageUnitBytes-1)/limiter.StorageUnitBytes
	share := period.Limit / period.UnitsPerToken / 2 / max(1, lim.nodeCount())
	if lim.replyUsage.add(period, units) > share && !limits.ShadowMode {
		lim.replyUsage.add(period, -units)
		return func(bool) {}, limiter.Decision{Reason: limiter.ReasonStorageQuota,
			RetryAfter: time.Until(period.EndsAt)}
	}

	permit, decision := lim.client.ReserveStorage(ctx, accountID, limits, units)
	if decision.Reason != limiter.ReasonNone {
		lim.replyUsage.add(period, -units)
		return func(bool) {}, decision
	}

	return func(isStored bool) {
		if !isStored {
			lim.replyUsage.add(period, -units)
			units = 0
		}
		permit.ChargeOrRefundStorage(units)
	}, decision
}

// replyUsage counts the storage units that this node has reserved for replies. The zero value is
// ready to use.
type replyUsage struct {
	mu           sync.Mutex
	unitsByQuota map[quotaDay]int64
	nextSweepAt  time.Time
}

type quotaDay struct {
	quotaKey string
	endsAt   int64 // Unix seconds
}

// add returns the new total for the period.
func (u *replyUsage) add(period *limiter.QuotaPeriod, units int64) int64 {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.unitsByQuota == nil {
		u.unitsByQuota = map[quotaDay]int64{}
	}
	if now := time.Now(); now.After(u.nextSweepAt) {
		maps.DeleteFunc(u.unitsByQuota, func(d quotaDay, _ int64) bool { return d.endsAt < now.Unix() })
		u.nextSweepAt = now.Add(time.Hour)
	}
	day := quotaDay{period.QuotaKey, period.EndsAt.Unix()}
	u.unitsByQuota[day] += units
	return u.unitsByQuota[day]
}

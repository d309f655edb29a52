package limiter

import (
	"iter"
	"strings"
)

// QuotaUsage is the part of one quota that an account has used in one period.
type QuotaUsage struct {
	Account string `json:"account"`
	// Period is "2026-12" for the monthly quota, "2026-12-27" for the daily quota, and
	// "2026-12-27 bytes" for the storage quota.
	Period string `json:"period"`
	Tokens int64  `json:"tokens"` // messages, or units of StorageUnitBytes
}

// AllQuotaUsage yields the usage of all accounts in recent periods. Leased tokens count as used,
// because the nodes may have spent them. Call the method on a clone if s is shared.
func (s *State) AllQuotaUsage() iter.Seq[QuotaUsage] {
	return func(yield func(QuotaUsage) bool) {
		for key, u := range s.UsageByAccount.All() {
			account, period, isQuota := strings.Cut(key, "/")
			tokens := u.spentAndLeasedTokens(s.Now, s.windowMillisFor(u.Limits))
			if isQuota && tokens > 0 && !yield(QuotaUsage{account, period, tokens}) {
				return
			}
		}
	}
}

// ImportQuotaUsage records usage from another cluster. It does nothing if the account does not
// exist, or if s already counts the account's usage in that period.
func (s *State) ImportQuotaUsage(nowMillis int64, q QuotaUsage, limitsOf LimitsFunc) (added bool) {
	key := q.Account + "/" + q.Period
	l, exists := limitsOf.limitsForAccountOrQuota(key)
	if !exists || l.WindowMillis == 0 || s.UsageByAccount.Get(key) != nil {
		return false
	}
	s.Now = max(s.Now, nowMillis)
	u := s.getOrCreateUsage(key, l)
	u.spendTokens(q.Tokens, s.Now, l.WindowMillis)
	u.markCrossedThresholds(l) // the other cluster has notified the account
	s.UsageByAccount.PutUnchecked(key, u)
	return true
}

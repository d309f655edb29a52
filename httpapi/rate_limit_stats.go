package httpapi

import (
	"maps"
	"net/http"
	"slices"
	"sync"
	"time"

	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// RateLimitRejectionStat counts the 429 rejections of one account for one reason.
type RateLimitRejectionStat struct {
	LimitName string `json:"limit"` // name of the exceeded limit, such as "burst"
	Count     uint64 `json:"count"` // rejected requests and batch lines since FirstRejectedAt
	// FirstRejectedAt is the time of the first rejection included in Count. FirstRejectedAt and
	// Count are reset after an hour without rejections.
	FirstRejectedAt message.Timestamp `json:"first"`
	LastRejectedAt  message.Timestamp `json:"last"`   // the entry expires 24 hours after this time
	Detail          string            `json:"detail"` // problem detail that was sent to the client
}

const (
	maxRateLimitStatAccounts = 10_000 // accounts tracked per node, at about 1 KB each
	rateLimitStatIdleTimeout = time.Hour
	rateLimitStatRetention   = 24 * time.Hour
)

// rateLimitStats tracks the recent 429 rejections of each account on this node, grouped by reason.
type rateLimitStats struct {
	mu        sync.Mutex // guards byAccount
	byAccount map[string][]RateLimitRejectionStat
}

func (s *rateLimitStats) record(account string, p *problem.Problem) {
	if account == "" || p.Code.Status() != http.StatusTooManyRequests {
		return
	}

	now := message.Timestamp{Time: time.Now().UTC()}
	s.mu.Lock()
	defer s.mu.Unlock()
	stats := s.byAccount[account]
	if stats == nil && len(s.byAccount) >= maxRateLimitStatAccounts {
		s.evictIdleAccountsLocked()
	}

	i := slices.IndexFunc(stats, func(stat RateLimitRejectionStat) bool {
		return stat.Detail == p.Detail
	})
	if i < 0 {
		i = len(stats)
		initialStat := RateLimitRejectionStat{
			LimitName:       p.ViolatedPolicy(),
			Detail:          p.Detail,
			FirstRejectedAt: now,
			LastRejectedAt:  now,
		}
		stats = append(stats, initialStat)
		s.byAccount[account] = stats
	}

	stat := &stats[i]
	if now.Sub(stat.LastRejectedAt.Time) > rateLimitStatIdleTimeout {
		stat.FirstRejectedAt, stat.Count = now, 0
	}
	stat.LastRejectedAt = now
	stat.Count++
}

// evictIdleAccountsLocked makes room for a new account in the statistics. It removes the statistics
// of all accounts that have had no rejection in the last hour. If every account has had a rejection
// in that time, it removes the statistics of one arbitrary account.
func (s *rateLimitStats) evictIdleAccountsLocked() {
	isRecent := func(stat RateLimitRejectionStat) bool {
		return time.Since(stat.LastRejectedAt.Time) < rateLimitStatIdleTimeout
	}
	maps.DeleteFunc(s.byAccount, func(_ string, stats []RateLimitRejectionStat) bool {
		return !slices.ContainsFunc(stats, isRecent)
	})
	for account := range s.byAccount {
		if len(s.byAccount) < maxRateLimitStatAccounts {
			return
		}
		delete(s.byAccount, account)
	}
}

// RateLimitStats returns statistics on the 429 responses that this node has sent to an account in
// the last 24 hours. There is one entry per rejection reason, and the reason that occurred most
// recently comes first.
func (a *API) RateLimitStats(account string) []RateLimitRejectionStat {
	return a.rateLimitStats.forAccount(account)
}

// RateLimitCounts returns the number of 429 responses that this node has sent, by account and
// limit name. It covers the limits that the account has exceeded in the last hour.
func (a *API) RateLimitCounts() map[string]map[string]uint64 {
	a.rateLimitStats.mu.Lock()
	defer a.rateLimitStats.mu.Unlock()
	counts, cutoff := map[string]map[string]uint64{}, time.Now().Add(-rateLimitStatIdleTimeout)
	for account, stats := range a.rateLimitStats.byAccount {
		for _, stat := range stats {
			if stat.LastRejectedAt.After(cutoff) {
				if counts[account] == nil {
					counts[account] = map[string]uint64{}
				}
				counts[account][stat.LimitName] += stat.Count
			}
		}
	}
	return counts
}

func (s *rateLimitStats) forAccount(account string) []RateLimitRejectionStat {
	s.mu.Lock()
	stats := slices.Clone(s.byAccount[account])
	s.mu.Unlock()
	return MergeRateLimitStats(stats)
}

// MergeRateLimitStats combines one account's stats from several nodes. The result has one entry per
// rejection reason, and the entry with the most recent rejection comes first. Entries whose last
// rejection is more than 24 hours old are dropped.
func MergeRateLimitStats(stats []RateLimitRejectionStat) (merged []RateLimitRejectionStat) {
	for _, stat := range stats {
		if time.Since(stat.LastRejectedAt.Time) > rateLimitStatRetention {
			continue
		}
		i := slices.IndexFunc(merged, func(existing RateLimitRejectionStat) bool {
			return existing.Detail == stat.Detail
		})
		if i < 0 {
			merged = append(merged, stat)
			continue
		}
		existing := &merged[i]
		existing.Count += stat.Count
		if stat.FirstRejectedAt.Before(existing.FirstRejectedAt.Time) {
			existing.FirstRejectedAt = stat.FirstRejectedAt
		}
		if stat.LastRejectedAt.After(existing.LastRejectedAt.Time) {
			existing.LastRejectedAt = stat.LastRejectedAt
		}
	}
	slices.SortFunc(merged, func(a, b RateLimitRejectionStat) int {
		return b.LastRejectedAt.Compare(a.LastRejectedAt.Time)
	})
	return merged
}

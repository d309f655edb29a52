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

// RateLimitStat says how often an account was refused (429) for one reason.
type RateLimitStat struct {
	Policy  string            `json:"limit"`  // that was exceeded, as in violated-policies
	Count   uint64            `json:"count"`  // requests, and lines of batches
	FirstAt message.Timestamp `json:"first"`  // after an hour without any, counting begins anew
	LastAt  message.Timestamp `json:"last"`   // those of the last 24 hours are known
	Detail  string            `json:"detail"` // as the client was told
}

const (
	maxRateLimitStatAccounts = 10_000 // whose refusals a node remembers; an account takes about 1 KB
	rateLimitStatResetGap    = time.Hour
	rateLimitStatRetention   = 24 * time.Hour
)

// rateLimitStats has the latest refusals of each account, by their reasons.
type rateLimitStats struct {
	mu        sync.Mutex // guards what follows
	byAccount map[string][]RateLimitStat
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
		s.evictLocked()
	}
	i := slices.IndexFunc(stats, func(stat RateLimitStat) bool { return stat.Detail == p.Detail })
	if i < 0 {
		i = len(stats)
		first := RateLimitStat{Policy: p.ViolatedPolicy(), Detail: p.Detail, FirstAt: now, LastAt: now}
		stats = append(stats, first)
		s.byAccount[account] = stats
	}
	stat := &stats[i]
	if now.Sub(stat.LastAt.Time) > rateLimitStatResetGap {
		stat.FirstAt, stat.Count = now, 0
	}
	stat.LastAt = now
	stat.Count++
}

// evictLocked makes room: it drops the accounts with no refusal in the last hour or, if there are
// none, any.
func (s *rateLimitStats) evictLocked() {
	recent := func(stat RateLimitStat) bool { return time.Since(stat.LastAt.Time) < rateLimitStatResetGap }
	maps.DeleteFunc(s.byAccount, func(_ string, stats []RateLimitStat) bool {
		return !slices.ContainsFunc(stats, recent)
	})
	for account := range s.byAccount {
		if len(s.byAccount) < maxRateLimitStatAccounts {
			return
		}
		delete(s.byAccount, account)
	}
}

// RateLimitStats returns why this node has refused requests of an account in the last 24 hours, the latest
// reason first.
func (a *API) RateLimitStats(account string) []RateLimitStat {
	return a.rateLimitStats.forAccount(account)
}

func (s *rateLimitStats) forAccount(account string) []RateLimitStat {
	s.mu.Lock()
	stats := slices.Clone(s.byAccount[account])
	s.mu.Unlock()
	return MergeRateLimitStats(stats)
}

// MergeRateLimitStats adds up what several nodes say of an account. It may change the list.
func MergeRateLimitStats(stats []RateLimitStat) (merged []RateLimitStat) {
	for _, stat := range stats {
		if time.Since(stat.LastAt.Time) > rateLimitStatRetention {
			continue
		}
		i := slices.IndexFunc(merged, func(existing RateLimitStat) bool { return existing.Detail == stat.Detail })
		if i < 0 {
			merged = append(merged, stat)
			continue
		}
		existing := &merged[i]
		existing.Count += stat.Count
		if stat.FirstAt.Before(existing.FirstAt.Time) {
			existing.FirstAt = stat.FirstAt
		}
		if stat.LastAt.After(existing.LastAt.Time) {
			existing.LastAt = stat.LastAt
		}
	}
	slices.SortFunc(merged, func(a, b RateLimitStat) int { return b.LastAt.Compare(a.LastAt.Time) })
	return merged
}

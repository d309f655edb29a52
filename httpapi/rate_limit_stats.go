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

// Limited says how often an account was refused (429) for one reason.
type Limited struct {
	Limit  string            `json:"limit"`  // that was exceeded, as in violated-policies
	Count  uint64            `json:"count"`  // requests, and lines of batches
	First  message.Timestamp `json:"first"`  // after an hour without any, counting begins anew
	Last   message.Timestamp `json:"last"`   // those of the last 24 hours are known
	Detail string            `json:"detail"` // as the client was told
}

const (
	limitedAccounts = 10_000 // whose refusals a node remembers; an account takes about 1 KB
	limitedApart    = time.Hour
	limitedKept     = 24 * time.Hour
)

// limitedCounts has the latest refusals of each account, by their reasons.
type limitedCounts struct {
	mu  sync.Mutex // guards what follows
	all map[string][]Limited
}

func (c *limitedCounts) note(account string, p *problem.Problem) {
	if account == "" || p.Code.Status() != http.StatusTooManyRequests {
		return
	}
	now := message.Timestamp{Time: time.Now().UTC()}
	c.mu.Lock()
	defer c.mu.Unlock()
	list := c.all[account]
	if list == nil && len(c.all) >= limitedAccounts {
		c.forgetLocked()
	}
	i := slices.IndexFunc(list, func(l Limited) bool { return l.Detail == p.Detail })
	if i < 0 {
		i = len(list)
		first := Limited{Limit: p.ViolatedPolicy(), Detail: p.Detail, First: now, Last: now}
		list = append(list, first)
		c.all[account] = list
	}
	l := &list[i]
	if now.Sub(l.Last.Time) > limitedApart {
		l.First, l.Count = now, 0
	}
	l.Last = now
	l.Count++
}

// forgetLocked makes room: it drops the accounts with no refusal in the last hour or, if there are
// none, any.
func (c *limitedCounts) forgetLocked() {
	recent := func(l Limited) bool { return time.Since(l.Last.Time) < limitedApart }
	maps.DeleteFunc(c.all, func(_ string, list []Limited) bool {
		return !slices.ContainsFunc(list, recent)
	})
	for account := range c.all {
		if len(c.all) < limitedAccounts {
			return
		}
		delete(c.all, account)
	}
}

// Limited returns why this node has refused requests of an account in the last 24 hours, the latest
// reason first.
func (a *API) Limited(account string) []Limited { return a.limited.of(account) }

func (c *limitedCounts) of(account string) []Limited {
	c.mu.Lock()
	list := slices.Clone(c.all[account])
	c.mu.Unlock()
	return MergeLimited(list)
}

// MergeLimited adds up what several nodes say of an account. It may change the list.
func MergeLimited(list []Limited) (sum []Limited) {
	for _, l := range list {
		if time.Since(l.Last.Time) > limitedKept {
			continue
		}
		i := slices.IndexFunc(sum, func(s Limited) bool { return s.Detail == l.Detail })
		if i < 0 {
			sum = append(sum, l)
			continue
		}
		s := &sum[i]
		s.Count += l.Count
		if l.First.Before(s.First.Time) {
			s.First = l.First
		}
		if l.Last.After(s.Last.Time) {
			s.Last = l.Last
		}
	}
	slices.SortFunc(sum, func(a, b Limited) int { return b.Last.Compare(a.Last.Time) })
	return sum
}

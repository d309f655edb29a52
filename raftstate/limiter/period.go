package limiter

import (
	"cmp"
	"strings"
	"time"
)

// periodKinds has the periods that may have a quota. A client that is over both is told to try again
// after the first of them.
var periodKinds = [...]struct {
	reason       Reason
	layout       string // of the name; each has another length
	months, days int
	window       time.Duration
	unit         int64 // what a token is good for: a message, or as many bytes
}{
	{ReasonMonthlyQuota, "2006-01", 1, 0, 32 * 24 * time.Hour, 1},
	{ReasonDailyQuota, "2006-01-02", 0, 1, 26 * time.Hour, 1},
	{ReasonStorageQuota, "2006-01-02 bytes", 0, 1, 26 * time.Hour, StorageUnitBytes},
}

// StorageUnitBytes is how many bytes a token is good for that Pass.Store gets. What is stored is rounded
// up, as each message and entry needs something beside its text.
const StorageUnitBytes = 1 << 10

const (
	// unlimited is more than any quota, and few enough for the arithmetic of a usage over a month.
	unlimited = 1_000_000_000
	// A node holds so many tokens of a quota, or this part of it if that is more, while it does not
	// know how many are used there. If it crashes, the account cannot use them until the period
	// ends.
	minQuotaPrefetch, quotaPrefetchDivisor = 8, 1024
)

// resolve returns the limits of an account or of a quota.
func (f LimitsFunc) resolve(name string) (Limits, bool) {
	account, date, _ := strings.Cut(name, "/")
	l, ok := f(account)
	for i, kind := range periodKinds {
		if len(date) == len(kind.layout) {
			l = l.quotaLimits(i)
		}
	}
	return l, ok
}

func (l Limits) hasQuota() bool { return l.Quotas != [len(periodKinds)]int64{} }

// quotaLimits returns the limits of the quota for the period calendar[i].
func (l Limits) quotaLimits(i int) Limits {
	return Limits{
		Rate:         cmp.Or(l.Quotas[i], unlimited),
		Burst:        max(l.Quotas[i], unlimited),
		Concurrent:   unlimited,
		Shadow:       l.Shadow,
		WindowMillis: periodKinds[i].window.Milliseconds(),
	}
}

// Period is a day or month that has a quota.
type Period struct {
	Name      string    `json:"period"`
	Limit     int64     `json:"limit"`
	Remaining int64     `json:"remaining"` // the caller of Periods sets it
	EndsAt    time.Time `json:"ends_at"`

	Length   time.Duration `json:"-"`
	Unit     int64         `json:"-"` // messages or bytes for each token of the quota
	Reason   Reason        `json:"-"` // why a message over the quota is refused
	QuotaKey string        `json:"-"` // its name in the State
	Limits   Limits        `json:"-"`
}

// Periods returns the present day and month of an account, as far as these have a quota.
func (c *Client) Periods(account string, l Limits) []Period {
	if !l.hasQuota() {
		return nil
	}
	acct := c.accounts.lockOrCreate(account, l)
	defer acct.mu.Unlock()
	return c.periodsLocked(acct, l)
}

func (c *Client) periodsLocked(acct *accountState, l Limits) []Period {
	if !l.hasQuota() {
		return nil
	}
	now := c.cfg.WallClock()
	if n := len(acct.periods); n > 0 && now.Before(acct.periods[n-1].EndsAt) {
		return acct.periods
	}
	zone, err := time.LoadLocation(l.TimeZone)
	if err != nil { // the node that has set it knew the zone
		zone = time.UTC
	}
	acct.periods = nil
	for i, kind := range periodKinds {
		date := now.In(zone).Format(kind.layout)
		start, _ := time.ParseInLocation(kind.layout, date, zone)
		end := start.AddDate(0, kind.months, kind.days)
		if l.Quotas[i] > 0 {
			acct.periods = append(acct.periods, Period{
				Name:     kind.reason.String(),
				Limit:    l.Quotas[i] * kind.unit,
				EndsAt:   end,
				Length:   end.Sub(start),
				Unit:     kind.unit,
				Reason:   kind.reason,
				QuotaKey: acct.account + "/" + date,
				Limits:   l.quotaLimits(i),
			})
		}
	}
	return acct.periods
}

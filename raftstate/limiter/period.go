package limiter

import (
	"cmp"
	"strings"
	"time"
)

// calendar has the periods that may have a quota. A client that is over both is told to try again
// after the first of them.
var calendar = [...]struct {
	reason       Reason
	layout       string // of the name; each has another length
	months, days int
	window       time.Duration
	unit         int64 // what a token is good for: a message, or as many bytes
}{
	{Month, "2006-01", 1, 0, 32 * 24 * time.Hour, 1},
	{Day, "2006-01-02", 0, 1, 26 * time.Hour, 1},
	{Bytes, "2006-01-02 bytes", 0, 1, 26 * time.Hour, StoredUnit},
}

// StoredUnit is how many bytes a token is good for that Pass.Store gets. What is stored is rounded
// up, as each message and entry needs something beside its text.
const StoredUnit = 1 << 10

const (
	// unlimited is more than any quota, and few enough for the arithmetic of a usage over a month.
	unlimited = 1_000_000_000
	// A node holds so many tokens of a quota, or this part of it if that is more, while it does not
	// know how many are used there. If it crashes, the account cannot use them until the period
	// ends.
	quotaStock, quotaParts = 8, 1024
)

// of returns the limits of an account or of a quota.
func (plans Plans) of(name string) (Limits, bool) {
	account, date, _ := strings.Cut(name, "/")
	l, ok := plans(account)
	for i, c := range calendar {
		if len(date) == len(c.layout) {
			l = l.quota(i)
		}
	}
	return l, ok
}

func (l Limits) hasQuota() bool { return l.Quotas != [len(calendar)]int64{} }

// quota returns the limits of the quota for the period calendar[i].
func (l Limits) quota(i int) Limits {
	return Limits{
		Rate:       cmp.Or(l.Quotas[i], unlimited),
		Burst:      max(l.Quotas[i], unlimited),
		Concurrent: unlimited,
		Shadow:     l.Shadow,
		Window:     calendar[i].window.Milliseconds(),
	}
}

// Period is a day or month that has a quota.
type Period struct {
	Name  string    `json:"period"`
	Limit int64     `json:"limit"`
	Left  int64     `json:"remaining"` // the caller of Periods sets it
	Ends  time.Time `json:"ends_at"`

	Length time.Duration `json:"-"`
	Unit   int64         `json:"-"` // messages or bytes for each token of the quota
	Reason Reason        `json:"-"` // why a message over the quota is refused
	Quota  string        `json:"-"` // its name in the State
	Limits Limits        `json:"-"`
}

// Periods returns the present day and month of an account, as far as these have a quota.
func (s *Client) Periods(account string, l Limits) []Period {
	if !l.hasQuota() {
		return nil
	}
	e := s.accounts.lookup(account, l)
	defer e.mu.Unlock()
	return s.periodsLocked(e, l)
}

func (s *Client) periodsLocked(e *entry, l Limits) []Period {
	if !l.hasQuota() {
		return nil
	}
	now := s.cfg.Wall()
	if n := len(e.periods); n > 0 && now.Before(e.periods[n-1].Ends) {
		return e.periods
	}
	zone, err := time.LoadLocation(l.Zone)
	if err != nil { // the node that has set it knew the zone
		zone = time.UTC
	}
	e.periods = nil
	for i, c := range calendar {
		date := now.In(zone).Format(c.layout)
		begins, _ := time.ParseInLocation(c.layout, date, zone)
		ends := begins.AddDate(0, c.months, c.days)
		if l.Quotas[i] > 0 {
			e.periods = append(e.periods, Period{
				Name:   c.reason.String(),
				Limit:  l.Quotas[i] * c.unit,
				Ends:   ends,
				Length: ends.Sub(begins),
				Unit:   c.unit,
				Reason: c.reason,
				Quota:  e.account + "/" + date,
				Limits: l.quota(i),
			})
		}
	}
	return e.periods
}

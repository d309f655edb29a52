package limiter

import (
	"cmp"
	"slices"
	"strings"
	"time"
	_ "time/tzdata" // so that all nodes know the same zones
)

// Quota is what an account has left of its plan, as far as this node knows. The request that asks
// for it does not count, as it ends with the answer.
type Quota struct {
	Limits     Limits
	Rate       int64         // messages left in the window
	Burst      int64         // messages that may come at once
	Concurrent int64         // further requests that may come at once
	InFlight   int64         // requests on this node
	Stock      int64         // how many of the messages in Rate and Burst this node has tokens for
	Window     time.Duration // that of Rate
	Reset      time.Duration // until some of the window's messages come back; 0 if none are used
	Refill     time.Duration // how long an empty bucket takes to fill
	Periods    []Period      // the day and the month, if they have a quota; only from a Pass
}

// balance is what was left of an account's plan, for any node, when the group last answered.
type balance struct {
	grant Grant
	at    time.Duration
}

// Quota returns that of the request's account, with its periods.
func (p *Pass) Quota(window time.Duration) Quota {
	s, e := p.client, p.window.entry
	var itself int64
	if p.inFlight {
		itself = 1
	}
	e.mu.Lock()
	q := e.quotaLocked(s.cfg.Now(), window, itself)
	q.Periods = slices.Clone(s.periodsLocked(e, e.limits))
	e.mu.Unlock()
	for i := range q.Periods {
		period := &q.Periods[i]
		period.Left = period.Unit * s.Quota(period.Quota, period.Limits, period.Length).Rate
	}
	return q
}

// Quota returns that of an account.
func (s *Client) Quota(account string, l Limits, window time.Duration) Quota {
	e := s.accounts.lookup(account, l)
	defer e.mu.Unlock()
	return e.quotaLocked(s.cfg.Now(), window, 0)
}

func (e *entry) quotaLocked(now, window time.Duration, itself int64) Quota {
	l, left, stock := e.limits, &e.balance.grant, e.lease.tokens.free
	refilled := int64(float64(now-e.balance.at) / float64(window) * float64(l.Rate))
	flying := e.lease.slots.inFlight - itself
	q := Quota{
		Limits:     l,
		Rate:       max(0, min(l.Rate, left.Remaining+stock)),
		Burst:      max(0, min(l.Burst, left.Level+refilled+stock)),
		Concurrent: max(0, l.Concurrent-flying-left.Elsewhere),
		InFlight:   flying,
		Stock:      stock,
		Window:     window,
		Refill:     time.Duration(float64(window) / float64(l.Rate) * float64(l.Burst)),
	}
	// If the group has refused, there is nothing left, whatever the calculation says.
	if stock == 0 && now < e.refusal.retryAt {
		switch e.refusal.reason {
		case Rate:
			q.Rate = 0
		case Burst:
			q.Burst = 0
		}
	}
	resetAt := e.balance.at + time.Duration(left.Reset)*time.Millisecond
	switch {
	case left.Reset > 0 && resetAt > now:
		q.Reset = resetAt - now
	case q.Rate < l.Rate:
		q.Reset = window
	}
	return q
}

// Use is what counts against an account, and what each node holds.
type Use struct {
	Spent    int64 // tokens reported as spent in the window
	Held     int64 // tokens that nodes hold, or have spent and not reported yet
	Level    int64 // tokens in the bucket
	Slots    int64 // slots that nodes hold
	Now      int64 // cluster time of the last command, ms
	Holdings []Holding
}

// Use returns that of an account, as of the last command.
func (s *State) Use(account string, l Limits) Use {
	a := s.Usages[account]
	if a == nil {
		return Use{Level: l.Burst}
	}
	window := s.window(l)
	u := Use{Level: a.Level / window, Now: s.Now}
	for _, t := range a.Spent {
		if t.End+hold(window) > s.Now {
			u.Spent += t.N
		}
	}
	for _, h := range a.Holdings {
		u.Held += h.Tokens
		u.Slots += h.Slots
		u.Holdings = append(u.Holdings, h)
	}
	return u
}

// Correct adds to u what this node has spent since its last report.
func (s *Client) Correct(account string, u *Use) {
	e := s.accounts.known(account)
	if e == nil {
		return
	}
	defer e.mu.Unlock()
	for i := range u.Holdings {
		if h := &u.Holdings[i]; h.Node == s.cfg.Node {
			spent := min(e.lease.tokens.spent, h.Tokens)
			h.Tokens -= spent
			u.Held -= spent
			u.Spent += spent
		}
	}
}

// The values of Status.Mode.
const (
	ModeDistributed = "distributed" // all nodes hold accounts to their plans together
	ModeLocal       = "local"       // each node does so by itself, as it is configured
	ModeShare       = "share"       // there is no quorum, and this node admits its share
	ModeRefuse      = "reject"      // there is no quorum, and nothing is admitted
	ModeOff         = "off"
)

// Status is what operators see of a node's limiter.
type Status struct {
	Mode              string  `json:"mode"`
	Leases            uint64  `json:"leases"` // that this node holds
	CommandsPerSecond float64 `json:"commands_per_second"`
	Limited           uint64  `json:"limited"`      // submissions refused since the start
	TopAccounts       []Busy  `json:"top_accounts"` // the busiest first
}

// Busy is an account that sends much. Busiest leaves Tier and Limit to those who know its plan.
type Busy struct {
	Account string `json:"account"`
	Tier    string `json:"plan"`
	Counted int64  `json:"rate"`  // messages in the window
	Limit   int64  `json:"limit"` // of those, on all nodes
}

// Busiest lists the n accounts with the most messages in the window, the busiest first.
func (s *State) Busiest(n int) []Busy {
	var top []Busy
	for account, a := range s.Usages {
		if a.Limits.Window > 0 || len(top) == n && (n == 0 || a.Total < top[n-1].Counted) {
			continue // this is quick, and true for nearly all
		}
		b := Busy{Account: account, Counted: a.Total}
		i, _ := slices.BinarySearchFunc(top, b, func(x, y Busy) int {
			return cmp.Or(cmp.Compare(y.Counted, x.Counted), cmp.Compare(x.Account, y.Account))
		})
		if i < n {
			top = slices.Insert(top, i, b)
			top = top[:min(len(top), n)]
		}
	}
	return top
}

// A quota limits the messages of a calendar day or month, in the account's time zone, or what they
// store. To the State it is an account of its own, with the date in its name and a window that is
// longer than the period. So whatever counts against it does so until the name is not used any
// more, and everything that is true of windows is true of quotas. Only the code that needs a token
// has to know the date.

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

// Package limits holds accounts to their plans on this node. It spends what the group has lent the
// node of an account's limit, or counts by itself if the group can't be asked or is not to be: see
// Limits.side.
package limits

import (
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"forebay/appliance/config"
	"forebay/httpapi"
	"forebay/raftstate"
	"forebay/raftstate/account"
	"forebay/raftstate/limiter"
	"forebay/sink/anomaly"
	"forebay/sink/retry"
	"forebay/wal/message"
)

const returnGrace = time.Second // how long a stop waits for the group to take back what the node holds

// Limits implements httpapi.Limiter.
type Limits struct {
	group   *raftstate.Group
	local   *limiter.LocalServer
	client  *limiter.Client
	leases  *leaseNet
	Enabled atomic.Bool
	Refuse  atomic.Bool // rate_limiting.without_quorum

	// For the status, which one goroutine at a time measures.
	top   []limiter.AccountRate
	topAt time.Time
}

// New returns the limits of a node. reached is called when an account has used much of a quota, as
// far as the node knows that.
func New(node uint16, group *raftstate.Group, c config.RateLimiting,
	reached func(quota string, percent int64), logger *slog.Logger, reg prometheus.Registerer,
) *Limits {
	r := &Limits{group: group}
	r.local = limiter.NewLocalServer(limiter.LocalConfig{Window: group.Limits.Window, Limits: group.Limits.Of, NodeCount: r.parts})
	r.Configure(c)
	r.client = limiter.NewClient(limiter.Config{Node: node, Cluster: group.Limits, Source: r.side, Local: r.local,
		OnQuotaThreshold: func(quota string, percent int64) {
			if r.client.Source() != limiter.SourceLocal || r.parts() == 1 {
				reached(quota, percent)
			}
		}}, rand.Uint64())
	r.client.RegisterMetrics(reg)
	group.Limits.Follow(r.client)
	r.leases = &leaseNet{
		net:    anomaly.New(anomaly.CheckLeases, logger, reg),
		lapsed: func(after int64) ([]string, int64) { return group.Limits.Lapsed(node, after) },
		contact: func() (bool, uint64) {
			_, failed := r.client.RequestCounts()
			return r.client.Source() == limiter.SourceCluster, failed
		},
	}
	return r
}

func (r *Limits) Run(ctx context.Context) error {
	var watching sync.WaitGroup
	defer watching.Wait()
	watching.Go(func() { _ = retry.Repeat(ctx, 0, leasesEvery, r.leases.look) })
	return r.client.Run(ctx, returnGrace)
}

// side returns who decides about limits now: the nodes together, this one alone, or nobody, so that
// messages are refused.
func (r *Limits) side() limiter.LeaseSource {
	switch {
	case r.group.Limits.Alone():
		return limiter.SourceLocal
	case !r.group.WithoutQuorum():
		return limiter.SourceCluster
	case r.Refuse.Load():
		return limiter.SourceNone
	}
	return limiter.SourceLocal
}

// parts returns by how much limits are divided when this node counts alone.
func (r *Limits) parts() int64 {
	if r.group.Limits.Alone() {
		return 1
	}
	return int64(r.group.Members.Size())
}

func (r *Limits) Configure(c config.RateLimiting) {
	r.Refuse.Store(c.WithoutQuorum == "reject")
	r.Enabled.Store(c.Enabled)
}

// Refuses reports whether submissions are refused here because the group cannot be asked.
func (r *Limits) Refuses() bool { return r.Enabled.Load() && r.client.IsUnavailable() }

func (r *Limits) Enter(
	ctx context.Context, who *account.Principal,
) (httpapi.Pass, limiter.Decision) {
	if !r.Enabled.Load() {
		return nil, limiter.Decision{}
	}
	p, v := r.client.Admit(ctx, who.Account, raftstate.LimitsOf(&who.Plan, who.TimeZone, r.group.Limits.Window()))
	return &pass{Permit: p, limit: r}, v
}

// pass is an admitted request, for the public API.
type pass struct {
	limiter.Permit
	limit *Limits
}

func (p *pass) Quota() limiter.Quota { return p.Permit.Quota(p.limit.group.Limits.Window()) }

// Quota implements httpapi.Limiter. It includes what other nodes have used, as far as the group
// knows.
func (r *Limits) Quota(who *account.Principal) (limiter.Quota, bool) {
	if !r.Enabled.Load() {
		return limiter.Quota{}, false
	}
	window, account := r.group.Limits.Window(), who.Account
	l := raftstate.LimitsOf(&who.Plan, who.TimeZone, window)
	q := r.client.Quota(account, l, window)
	q.Remaining = r.left(q, account)
	if l, u := r.use(account, l); u.Spent+u.Held == 0 {
		q.BurstRemaining = min(l.Burst, max(q.BurstRemaining, u.BucketLevel))
	}
	q.Periods = r.periods(account, l)
	return q, true
}

// left returns how many messages of a limit or quota this node may still accept, as far as the
// group knows.
func (r *Limits) left(q limiter.Quota, name string) int64 {
	l, u := r.use(name, q.Limits)
	return max(0, min(l.Rate, l.Rate-u.Spent-u.Held+q.LocalTokens))
}

func (r *Limits) periods(account string, l limiter.Limits) []limiter.Period {
	list := slices.Clone(r.client.Periods(account, l))
	for i := range list {
		p := &list[i]
		p.Remaining = p.Unit * r.left(r.client.Quota(p.QuotaKey, p.Limits, p.Length), p.QuotaKey)
	}
	return list
}

// use returns what an account has used, and of which limits: when this node counts alone, these are
// its part.
func (r *Limits) use(id string, l limiter.Limits) (limiter.Limits, limiter.Usage) {
	of := r.group.Limits.Use
	if r.client.Source() == limiter.SourceLocal {
		l, of = l.Divide(r.parts()), r.local.Usage
	}
	u := of(id, l)
	r.client.AddUnreported(id, &u)
	return l, u
}

// mode returns for operators how limits are kept.
func (r *Limits) mode() string {
	switch side := r.client.Source(); {
	case !r.Enabled.Load():
		return limiter.ModeOff
	case side == limiter.SourceCluster:
		return limiter.ModeDistributed
	case side == limiter.SourceNone:
		return limiter.ModeReject
	case r.group.Limits.Alone():
		return limiter.ModeLocal
	}
	return limiter.ModeShare
}

const topAccounts = 10

// Status is called by one goroutine at a time. rate turns a growing count into a rate.
func (r *Limits) Status(rate func(name string, count uint64) float64) *limiter.Status {
	l := new(r.client.Status())
	answered, _ := r.client.RequestCounts()
	l.Mode, l.CommandsPerSecond = r.mode(), rate("leases", answered)
	busiest := r.group.Limits.Busiest
	if r.client.Source() == limiter.SourceLocal {
		busiest = r.local.TopAccounts
	}
	if time.Since(r.topAt) >= busiestEvery {
		r.topAt, r.top = time.Now(), busiest(topAccounts)
	}
	for _, b := range r.top {
		limits, _ := r.group.Limits.Of(b.Account)
		owner, _ := r.group.Access.PlanOf(b.Account) // none if the account was deleted, but what it sent still counts
		b.Account = message.AccountID(b.Account).Name().String()
		b.Plan, b.Limit = owner.Plan, limits.Rate
		l.TopAccounts = append(l.TopAccounts, b)
	}
	return l
}

const busiestEvery = 5 * time.Second // how old the list may get: making it holds up commands to the replicated state

func (r *Limits) Limits(_ context.Context, owner message.AccountID) (View, error) {
	id := string(owner)
	v, err := r.group.Access.Account(owner)
	if err != nil {
		return View{}, err
	}
	l, ok := r.group.Limits.Of(id)
	if !ok {
		return View{}, errors.New("the account's plan is not there")
	}
	quotas := r.periods(id, l)
	l, u := r.use(id, l)
	out := View{Quotas: quotas, Account: v.ID, Tier: v.Plan,
		RequestsPerMinute: l.Rate, Burst: l.Burst, Concurrent: l.Concurrent, Shadow: l.Shadow,
		WindowSeconds: r.group.Limits.Window().Seconds(),
		Spent:         u.Spent, Held: u.Held, Remaining: max(0, l.Rate-u.Spent-u.Held),
		BurstLeft: u.BucketLevel, Slots: u.Slots, Holdings: []Holding{}}
	for _, h := range u.Leases {
		out.Holdings = append(out.Holdings, Holding{Node: h.Node, Tokens: h.Tokens, Slots: h.Slots,
			EndsInSeconds: float64(max(0, h.ExpiresAt-u.Now)) / 1000})
	}
	return out, nil
}

package limiter

import (
	"context"
	"sync/atomic"
	"time"
)

// LeaseServer brings requests to the replicated state. After an error, a request may have been carried
// out all the same.
type LeaseServer interface {
	Exchange(ctx context.Context, req *Request) (*Response, error)
}

// Config says how to make a Client. Node and Group must be set.
type Config struct {
	Node    uint16
	Cluster LeaseServer

	Source func() LeaseSource // who is to hold accounts to their plans at this moment; nil means Together
	Local  *LocalServer       // must be set if Side is

	// Now returns the time since a fixed moment, by a monotonic clock. nil means that of the
	// process.
	Now func() time.Duration
	// WallClock returns the time by which days begin. nil means time.Now.
	WallClock func() time.Time

	// OnQuotaThreshold is called when this many percent of a quota are used, on one node of the group. It
	// must not block. It must be set if there are quotas.
	OnQuotaThreshold func(quota string, percent int64)
}

// WaitTimeout is how long calls wait for a group that does not answer before they are refused.
// Config.Side notices earlier that there is no leader, and the node goes on alone. So nobody is
// refused only because there is no leader.
const WaitTimeout = 15 * time.Second

// unavailableRetryAfter is when to try again at a node that refuses because the group does not answer.
const unavailableRetryAfter = 3 * time.Second

// Client is the node's side of the limits. It admits requests and messages with the slots and
// tokens that the group has lent this node. It is safe for concurrent use, and needs Run.
type Client struct {
	cfg  Config
	wait func(ctx context.Context, d time.Duration, first, second <-chan struct{}) wakeReason // waitFor

	accounts accountTable
	queue    exchangeQueue
	stats    stats

	source atomic.Uint32 // a Side: that of Config.Side once Run has noticed it
	// failingSince is since when requests to the group fail, by Config.Now, and nil while they do not.
	failingSince atomic.Pointer[time.Duration]

	// Only the goroutine of Run uses what follows.

	sessions [2]clientSession // by side: Together, Alone
	inFlight *outgoingRequest // the request under way; nil if all have been answered
}

// NewClient makes a Client. nonce must differ from one process to the next.
func NewClient(cfg Config, nonce uint64) *Client {
	cfg.Now = clockOrDefault(cfg.Now)
	if cfg.WallClock == nil {
		cfg.WallClock = time.Now
	}
	if cfg.Source == nil {
		cfg.Source = func() LeaseSource { return SourceCluster }
	}
	session := clientSession{node: cfg.Node, nonce: nonce}
	return &Client{
		cfg:      cfg,
		wait:     waitForSignal,
		accounts: accountTable{byName: map[string]*accountState{}},
		queue:    exchangeQueue{nonEmpty: make(chan struct{}, 1), urgent: make(chan struct{}, 1)},
		sessions: [2]clientSession{SourceCluster: session, SourceLocal: session},
	}
}

// Decision says whether something was admitted, and if not, why.
type Decision struct {
	Reason Reason
	// RetryAfter is how long it takes until the same would be admitted, if nothing else comes meanwhile.
	RetryAfter time.Duration
}

// Admit admits a request of an account, which then has a slot until Pass.Leave. It waits for the
// group only if this node has no slot left. Even if the request is refused, Pass.Quota says what
// the account has left.
func (c *Client) Admit(ctx context.Context, account string, limits Limits) (Permit, Decision) {
	now := c.cfg.Now()
	// The tokens of all quotas should come with the same request to the group.
	for _, p := range c.Periods(account, limits) {
		acct := c.accounts.lockOrCreate(p.QuotaKey, p.Limits)
		c.prefetchLocked(acct, now)
		acct.mu.Unlock()
	}
	acct := c.accounts.lockOrCreate(account, limits)
	defer acct.mu.Unlock()
	if acct.setLimitsLocked(limits) {
		c.queue.push(acct)
	}
	decision := c.awaitSlot(ctx, acct, now)
	p := Permit{client: c, window: reservation{account: acct}, shadowReason: decision.Reason}
	if decision.Reason != Allowed && !limits.Shadow {
		c.stats.countDecisions(decision.Reason, 1)
		return p, decision
	}
	acct.takeSlotLocked(now)
	p.inFlight = true
	return p, Decision{}
}

// awaitSlot returns when there is a slot, for which it may ask the group. e is locked before and
// after, but not while it waits.
func (c *Client) awaitSlot(ctx context.Context, acct *accountState, now time.Duration) Decision {
	acct.waiters.slots++
	defer func() { acct.waiters.slots-- }()
	retried := false
	for {
		acct.lease.expireIfDue(now)
		if acct.hasFreeSlotLocked() {
			return Decision{}
		}
		allSlotsInUse := acct.lease.slots.inFlight >= acct.limits.Concurrent
		rejected := now < acct.rejection.noSlotsUntil
		mayRetry := !retried && acct.waiters.slots == 1 && acct.balance.grant.SlotsOnOtherNodes != 0
		switch {
		case allSlotsInUse, rejected && !mayRetry:
			return acct.rejectNoSlotLocked(now)
		case rejected:
			// Other nodes have just been told to give back the slots that they do not use. One call
			// at a time asks again.
			retried = true
			c.awaitResponseFor(ctx, acct, acct.rejection.noSlotsUntil-now)
		default:
			c.queue.push(acct)
			if decision := c.awaitResponse(ctx, acct); decision.Reason != Allowed {
				return decision
			}
		}
		now = c.cfg.Now()
	}
}

// prefetchLocked has the group asked for more before the tokens run out.
func (c *Client) prefetchLocked(acct *accountState, now time.Duration) {
	if acct.needsExchangeLocked() && (now >= acct.rejection.cachedUntil || acct.lease.tokens.free > 0) {
		c.queue.push(acct)
	}
}

// awaitTokens gets n tokens, for which it may ask the group. e is locked before and after, but not
// while it waits.
func (c *Client) awaitTokens(
	ctx context.Context, acct *accountState, n int64, now time.Duration,
) (acquired int64, decision Decision) {
	requested := false
	for {
		acct.lease.expireIfDue(now)
		acquired += acct.lease.tokens.reserve(n - acquired)
		if acquired == n {
			return acquired, Decision{}
		}
		if acct.rejection.isCached(now) || requested && acct.rejection.reason != Allowed {
			retryAfter := max(time.Millisecond, acct.rejection.retryAt-now)
			return acquired, Decision{Reason: acct.rejection.reason, RetryAfter: retryAfter}
		}
		c.queue.push(acct)
		acct.waiters.tokens += n - acquired
		waitResult := c.awaitResponse(ctx, acct)
		acct.waiters.tokens -= n - acquired
		if waitResult.Reason != Allowed {
			return acquired, waitResult
		}
		now = c.cfg.Now()
		requested = true
	}
}

// IsUnavailable reports whether the group cannot be asked, and calls are refused if this node has
// nothing left for them.
func (c *Client) IsUnavailable() bool {
	failingSince := c.failingSince.Load()
	return c.Source() == SourceNone || failingSince != nil && c.cfg.Now()-*failingSince >= WaitTimeout
}

// awaitResponse waits for the next answer about e, or until the group is unavailable. e is locked before
// and after, but not while it waits.
func (c *Client) awaitResponse(ctx context.Context, acct *accountState) Decision {
	for !c.IsUnavailable() {
		trySignal(c.queue.urgent)
		if c.awaitResponseFor(ctx, acct, time.Second) {
			return Decision{}
		}
		if ctx.Err() != nil {
			break
		}
	}
	return Decision{Reason: ReasonUnavailable, RetryAfter: unavailableRetryAfter}
}

// awaitResponseFor waits for the next answer about e, but not longer than d. An answer that comes just as the
// time ends counts.
func (c *Client) awaitResponseFor(ctx context.Context, acct *accountState, d time.Duration) (responded bool) {
	response := acct.waiters.nextResponse()
	acct.mu.Unlock()
	defer func() { // a simulation kills a node by a panic in wait, and the callers unlock
		acct.mu.Lock()
		select {
		case <-response:
			responded = true
		default:
		}
	}()
	c.wait(ctx, d, response, nil)
	return false
}

// UpdatePlans tells the Client that plans have changed. Calls that wait must not use what was lent under
// the old ones.
func (c *Client) UpdatePlans(limitsOf LimitsFunc) {
	c.forEachAccount(func(acct *accountState) (enqueue bool) {
		l, ok := limitsOf.resolve(acct.account)
		return ok && acct.setLimitsLocked(l)
	})
}

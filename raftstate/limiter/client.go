package limiter

import (
	"context"
	"sync/atomic"
	"time"
)

// LeaseServer applies lease requests to a State. A request for which Exchange returns an error may
// still have been applied.
type LeaseServer interface {
	Exchange(ctx context.Context, req *Request) (*Response, error)
}

// Config configures a Client. Node and LeaseServer are required.
type Config struct {
	Node        uint16
	LeaseServer LeaseServer

	// LeaseSource returns where the node should currently obtain its leases. If this field is nil,
	// the node always uses LeaseSourceCluster.
	LeaseSource func() LeaseSource
	LocalServer *LocalServer // required if LeaseSource is set

	// Now returns the monotonic time since a fixed moment. nil means the process's monotonic clock.
	Now func() time.Duration
	// WallClock returns the time that determines the current day and month for quotas. nil means
	// time.Now.
	WallClock func() time.Time

	// OnQuotaThreshold is called when an account has used 80 or 100 percent of a daily or monthly
	// quota. The call happens on only one node of the cluster. The argument quota has the form
	// ACCOUNT/DATE (see QuotaPeriod.QuotaKey). OnQuotaThreshold must not block, and must be set if
	// any plan has a quota.
	OnQuotaThreshold func(quota string, percent int64)
}

// LeaseWaitTimeout is how long a request waits for an unresponsive cluster before the request is
// rejected. A missing Raft leader does not by itself cause such rejections. Config.LeaseSource
// notices that the leader is missing before this timeout expires, and switches the node to local
// leases.
const LeaseWaitTimeout = 15 * time.Second

// unavailableRetryAfter is the Decision.RetryAfter of a rejection with ReasonUnavailable.
const unavailableRetryAfter = 3 * time.Second

// Client is the node's side of the limiter. It admits requests and messages with the slots and
// tokens that the cluster has leased to this node. It is safe for concurrent use. It obtains leases
// only while Run is running.
type Client struct {
	cfg Config
	// The field waitForSignal normally holds the package-level function of the same name.
	// Simulation tests substitute their own function.
	waitForSignal func(
		ctx context.Context, d time.Duration, firstSignal, secondSignal <-chan struct{},
	) wakeReason

	accounts accountTable
	queue    leaseRequestQueue
	stats    clientCounters

	leaseSource atomic.Uint32 // the LeaseSource that Run last read from Config.LeaseSource
	// leaseRequestsFailingSince is when lease requests began to fail, as measured by Config.Now. It
	// is nil while lease requests succeed.
	leaseRequestsFailingSince atomic.Pointer[time.Duration]

	// The remaining fields are used only by the goroutine that calls Run.

	// One session per lease source: LeaseSourceCluster, LeaseSourceLocal.
	sessionsBySource [2]clientSession
	// The request that awaits a response; nil if there is none.
	inFlightRequest *inFlightLeaseRequest
}

// NewClient returns a Client. nonce identifies this process to the cluster, and must be different
// after each restart.
func NewClient(cfg Config, nonce uint64) *Client {
	cfg.Now = clockOrDefault(cfg.Now)
	if cfg.WallClock == nil {
		cfg.WallClock = time.Now
	}
	if cfg.LeaseSource == nil {
		cfg.LeaseSource = func() LeaseSource { return LeaseSourceCluster }
	}
	session := clientSession{node: cfg.Node, nonce: nonce}
	return &Client{
		cfg:           cfg,
		waitForSignal: waitForSignal,
		accounts: accountTable{
			byName: map[string]*accountState{}, quotaKeysByAccount: map[string][]string{},
		},
		queue: leaseRequestQueue{
			nonEmptySignal: make(chan struct{}, 1),
			sendNowSignal:  make(chan struct{}, 1),
		},
		sessionsBySource: [2]clientSession{LeaseSourceCluster: session, LeaseSourceLocal: session},
	}
}

// Decision is the result of a limit check. The zero Decision means allowed.
type Decision struct {
	Reason RejectionReason
	// RetryAfter is how long the client must wait before the same request can be admitted. The
	// estimate assumes that the account sends nothing else in the meantime.
	RetryAfter time.Duration
	// LeavesHeadroom means that the message was rejected by a limit in its HeadroomSet. Other
	// messages may already have used that limit's headroom.
	LeavesHeadroom bool
}

// Admit checks a request against the account's concurrency limit. An admitted request holds a slot
// until Permit.Release. Admit waits for the cluster only if this node has no free slot.
// Permit.Quota can be called even if the request is rejected.
func (c *Client) Admit(ctx context.Context, account string, limits Limits) (Permit, Decision) {
	now := c.cfg.Now()

	// Request tokens for the daily and monthly quotas now, so that they arrive in the same response
	// as the concurrency slot instead of needing another round trip.
	for _, p := range c.CurrentQuotaPeriods(account, limits) {
		acct := c.accounts.getOrCreateAndLock(p.QuotaKey, p.Limits)
		if now >= acct.contendedUntil {
			c.prefetchLeaseLocked(acct, now)
		}
		acct.mu.Unlock()
	}

	acct := c.accounts.getOrCreateAndLock(account, limits)
	defer acct.mu.Unlock()
	if acct.setLimitsLocked(limits) {
		c.queue.push(acct)
	}

	decision := c.awaitSlot(ctx, acct, now)
	p := Permit{
		client:                c,
		rateLimitReservation:  tokenReservation{account: acct},
		shadowRejectionReason: decision.Reason,
	}
	if decision.Reason != ReasonNone && !limits.ShadowMode {
		c.stats.countDecisions(decision.Reason, 1)
		return p, decision
	}

	acct.takeSlotLocked(now)
	p.inFlight = true
	return p, Decision{}
}

// ReserveStorage reserves storage quota for data that arrives outside the account's requests, and
// that therefore needs no concurrency slot. The caller must call ChargeOrRefundStorage.
func (c *Client) ReserveStorage(
	ctx context.Context, account string, limits Limits, units int64,
) (Permit, Decision) {
	acct := c.accounts.getOrCreateAndLock(account, limits)
	if acct.setLimitsLocked(limits) {
		c.queue.push(acct)
	}
	acct.mu.Unlock()
	p := Permit{client: c, rateLimitReservation: tokenReservation{account: acct}}
	decision := p.AcquireStorage(ctx, units, 0)
	return p, decision
}

// awaitSlot waits until the account has a free concurrency slot or the request is rejected. It asks
// the cluster for slots if necessary. The caller must hold acct.mu, which awaitSlot releases while
// waiting.
func (c *Client) awaitSlot(ctx context.Context, acct *accountState, now time.Duration) Decision {
	acct.waiters.neededSlots++
	defer func() { acct.waiters.neededSlots-- }()
	retried := false
	for {
		acct.lease.expireIfDue(now)
		if acct.hasFreeSlotLocked() {
			return Decision{}
		}
		allSlotsInUse := acct.lease.slots.inFlight >= acct.limits.MaxConcurrent
		slotsRecentlyDenied := now < acct.cachedRejection.nextSlotRequestAt
		mayRetry := !retried && acct.waiters.neededSlots == 1 &&
			acct.remainingClusterQuota.grant.SlotsOnOtherNodes != 0
		switch {
		case allSlotsInUse, slotsRecentlyDenied && !mayRetry:
			return acct.newConcurrencyRejectionLocked(now)
		case slotsRecentlyDenied:
			// The cluster recently had no free concurrency slot for the account, and has asked the
			// other nodes to return their unused slots. Wait, and then retry once. At most one
			// request per account waits for such a retry at a time.
			retried = true
			c.awaitLeaseResponseAtMost(ctx, acct, acct.cachedRejection.nextSlotRequestAt-now)
		default:
			c.queue.push(acct)
			if decision := c.awaitLeaseResponse(ctx, acct); decision.Reason != ReasonNone {
				return decision
			}
		}
		now = c.cfg.Now()
	}
}

// prefetchLeaseLocked queues a lease request for the account if one is needed, so that more tokens
// arrive before the node runs out of tokens.
func (c *Client) prefetchLeaseLocked(acct *accountState, now time.Duration) {
	rejectedUntil := max(acct.cachedRejection.cachedUntil, acct.cachedRejection.low.cachedUntil)
	mayRequestLease := now >= rejectedUntil || acct.lease.tokens.free > 0
	if acct.needsLeaseRequestLocked() && mayRequestLease {
		c.queue.push(acct)
	}
}

// awaitTokens reserves up to n tokens, and requests tokens from the cluster if necessary. The
// caller must hold acct's lock. awaitTokens releases the lock while it waits.
func (c *Client) awaitTokens(
	ctx context.Context, acct *accountState, n int64, isLow bool, now time.Duration,
) (acquired int64, decision Decision) {
	rejection, neededTokens := &acct.cachedRejection.tokenRejection, &acct.waiters.neededTokens
	if isLow {
		rejection, neededTokens = &acct.cachedRejection.low, &acct.waiters.neededLowTokens
	}
	tokensRequested := false
	for {
		acct.lease.expireIfDue(now)
		acquired += acct.lease.tokens.reserve(n-acquired, isLow)
		if acquired == n {
			return acquired, Decision{}
		}
		if rejection.isUnexpired(now) || (tokensRequested && rejection.reason != ReasonNone) {
			retryAfter := max(time.Millisecond, rejection.retryAt-now)
			return acquired, Decision{Reason: rejection.reason, RetryAfter: retryAfter}
		}
		c.queue.push(acct)
		*neededTokens += n - acquired
		waitResult := c.awaitLeaseResponse(ctx, acct)
		*neededTokens -= n - acquired
		if waitResult.Reason != ReasonNone {
			return acquired, waitResult
		}
		now = c.cfg.Now()
		tokensRequested = true
	}
}

// CannotObtainLeases reports whether the Client is currently unable to obtain leases. While that is
// so, the node admits requests only from the leases that it already holds. Other requests are
// rejected with ReasonUnavailable.
func (c *Client) CannotObtainLeases() bool {
	failingSince := c.leaseRequestsFailingSince.Load()
	return c.LeaseSource() == LeaseSourceNone ||
		(failingSince != nil && c.cfg.Now()-*failingSince >= LeaseWaitTimeout)
}

// awaitLeaseResponse waits for the next response to a lease request for acct. It returns early if
// the cluster becomes unavailable or ctx is canceled. The caller must hold acct's lock, which is
// released during the wait.
func (c *Client) awaitLeaseResponse(ctx context.Context, acct *accountState) Decision {
	for !c.CannotObtainLeases() {
		trySignal(c.queue.sendNowSignal)
		if c.awaitLeaseResponseAtMost(ctx, acct, time.Second) {
			return Decision{}
		}
		if ctx.Err() != nil {
			break
		}
	}
	return Decision{Reason: ReasonUnavailable, RetryAfter: unavailableRetryAfter}
}

// awaitLeaseResponseAtMost waits at most d for the lease server's next response for the account. A
// response that arrives just as the wait times out is treated as having arrived in time.
func (c *Client) awaitLeaseResponseAtMost(
	ctx context.Context, acct *accountState, d time.Duration,
) (responded bool) {
	response := acct.waiters.nextResponseSignal()
	acct.mu.Unlock()
	// The callers unlock acct.mu in deferred calls, so acct.mu must be locked again even if
	// c.waitForSignal panics. Simulation tests cause such a panic on purpose, to kill a node.
	defer func() {
		acct.mu.Lock()
		select {
		case <-response:
			responded = true
		default:
		}
	}()
	c.waitForSignal(ctx, d, response, nil)
	return false
}

// UpdatePlans gives each account the current limits of its plan. If an account's limits have
// changed, this node's lease for the account is revoked. Callers that are waiting for tokens then
// cannot use a lease that was granted under the old limits.
func (c *Client) UpdatePlans(limitsOf LimitsFunc) {
	c.forEachAccount(func(acct *accountState) (needsExchange bool) {
		l, ok := limitsOf.limitsForAccountOrQuota(acct.account)
		return ok && acct.setLimitsLocked(l)
	})
}

// UpdateAccountPlan is like UpdatePlans for one account and its quotas. Its cost does not depend on
// the number of accounts.
func (c *Client) UpdateAccountPlan(account string, limitsOf LimitsFunc) {
	for _, name := range append(c.accounts.quotaKeysOf(account), account) {
		l, ok := limitsOf.limitsForAccountOrQuota(name)
		acct := c.accounts.lockIfPresent(name)
		if acct == nil {
			continue
		}
		if ok && acct.setLimitsLocked(l) {
			c.queue.push(acct)
		}
		acct.mu.Unlock()
	}
}

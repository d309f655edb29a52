package limiter

import (
	"context"
	"sync/atomic"
	"time"
)

// Group brings requests to the replicated state. After an error, a request may have been carried
// out all the same.
type Group interface {
	Exchange(ctx context.Context, q *Request) (*Answer, error)
}

// Config says how to make a Client. Node and Group must be set.
type Config struct {
	Node  uint16
	Group Group

	Side  func() Side // who is to hold accounts to their plans at this moment; nil means Together
	Local *Local      // must be set if Side is

	// Now returns the time since a fixed moment, by a monotonic clock. nil means that of the
	// process.
	Now func() time.Duration
	// Wall returns the time by which days begin. nil means time.Now.
	Wall func() time.Time

	// Reached is called when this many percent of a quota are used, on one node of the group. It
	// must not block. It must be set if there are quotas.
	Reached func(quota string, percent int64)
}

// WaitLimit is how long calls wait for a group that does not answer before they are refused.
// Config.Side notices earlier that there is no leader, and the node goes on alone. So nobody is
// refused only because there is no leader.
const WaitLimit = 15 * time.Second

// retryUnavailable is when to try again at a node that refuses because the group does not answer.
const retryUnavailable = 3 * time.Second

// Client is the node's side of the limits. It admits requests and messages with the slots and
// tokens that the group has lent this node. It is safe for concurrent use, and needs Run.
type Client struct {
	cfg  Config
	wait func(ctx context.Context, d time.Duration, first, second <-chan struct{}) woken // waitFor

	accounts accounts
	queue    queue
	stats    stats

	side atomic.Uint32 // a Side: that of Config.Side once Run has noticed it
	// failing is since when requests to the group fail, by Config.Now, and nil while they do not.
	failing atomic.Pointer[time.Duration]

	// Only the goroutine of Run uses what follows.

	sessions [2]ownSession // by side: Together, Alone
	under    *outgoing     // the request under way; nil if all have been answered
}

// NewClient makes a Client. nonce must differ from one process to the next.
func NewClient(cfg Config, nonce uint64) *Client {
	cfg.Now = clockOr(cfg.Now)
	if cfg.Wall == nil {
		cfg.Wall = time.Now
	}
	if cfg.Side == nil {
		cfg.Side = func() Side { return Together }
	}
	session := ownSession{node: cfg.Node, nonce: nonce}
	return &Client{
		cfg:      cfg,
		wait:     waitFor,
		accounts: accounts{byName: map[string]*entry{}},
		queue:    queue{filled: make(chan struct{}, 1), hurry: make(chan struct{}, 1)},
		sessions: [2]ownSession{Together: session, Alone: session},
	}
}

// Verdict says whether something was admitted, and if not, why.
type Verdict struct {
	Reason Reason
	// Retry is how long it takes until the same would be admitted, if nothing else comes meanwhile.
	Retry time.Duration
}

// Enter admits a request of an account, which then has a slot until Pass.Leave. It waits for the
// group only if this node has no slot left. Even if the request is refused, Pass.Quota says what
// the account has left.
func (s *Client) Enter(ctx context.Context, account string, l Limits) (Pass, Verdict) {
	now := s.cfg.Now()
	// The tokens of all quotas should come with the same request to the group.
	for _, p := range s.Periods(account, l) {
		e := s.accounts.lookup(p.Quota, p.Limits)
		s.restockLocked(e, now)
		e.mu.Unlock()
	}
	e := s.accounts.lookup(account, l)
	defer e.mu.Unlock()
	if e.changeLocked(l) {
		s.queue.push(e)
	}
	v := s.awaitSlot(ctx, e, now)
	p := Pass{client: s, window: share{entry: e}, would: v.Reason}
	if v.Reason != Allowed && !l.Shadow {
		s.stats.count(v.Reason, 1)
		return p, v
	}
	e.enterLocked(now)
	p.inFlight = true
	return p, Verdict{}
}

// awaitSlot returns when there is a slot, for which it may ask the group. e is locked before and
// after, but not while it waits.
func (s *Client) awaitSlot(ctx context.Context, e *entry, now time.Duration) Verdict {
	e.waiting.slots++
	defer func() { e.waiting.slots-- }()
	askedAgain := false
	for {
		e.lease.expire(now)
		if e.roomLocked() {
			return Verdict{}
		}
		allHere := e.lease.slots.inFlight >= e.limits.Concurrent
		refused := now < e.refusal.noSlots
		mayAskAgain := !askedAgain && e.waiting.slots == 1 && e.balance.grant.Elsewhere != 0
		switch {
		case allHere, refused && !mayAskAgain:
			return e.fullLocked(now)
		case refused:
			// Other nodes have just been told to give back the slots that they do not use. One call
			// at a time asks again.
			askedAgain = true
			s.rest(ctx, e, e.refusal.noSlots-now)
		default:
			s.queue.push(e)
			if v := s.await(ctx, e); v.Reason != Allowed {
				return v
			}
		}
		now = s.cfg.Now()
	}
}

// restockLocked has the group asked for more before the tokens run out.
func (s *Client) restockLocked(e *entry, now time.Duration) {
	if e.lowLocked() && (now >= e.refusal.until || e.lease.tokens.free > 0) {
		s.queue.push(e)
	}
}

// awaitTokens gets n tokens, for which it may ask the group. e is locked before and after, but not
// while it waits.
func (s *Client) awaitTokens(
	ctx context.Context, e *entry, n int64, now time.Duration,
) (got int64, v Verdict) {
	asked := false
	for {
		e.lease.expire(now)
		got += e.lease.tokens.take(n - got)
		if got == n {
			return got, Verdict{}
		}
		if e.refusal.stands(now) || asked && e.refusal.reason != Allowed {
			retry := max(time.Millisecond, e.refusal.retryAt-now)
			return got, Verdict{Reason: e.refusal.reason, Retry: retry}
		}
		s.queue.push(e)
		e.waiting.tokens += n - got
		missing := s.await(ctx, e)
		e.waiting.tokens -= n - got
		if missing.Reason != Allowed {
			return got, missing
		}
		now = s.cfg.Now()
		asked = true
	}
}

// Unavailable reports whether the group cannot be asked, and calls are refused if this node has
// nothing left for them.
func (s *Client) Unavailable() bool {
	since := s.failing.Load()
	return s.Side() == Nobody || since != nil && s.cfg.Now()-*since >= WaitLimit
}

// await waits for the next answer about e, or until the group is unavailable. e is locked before
// and after, but not while it waits.
func (s *Client) await(ctx context.Context, e *entry) Verdict {
	for !s.Unavailable() {
		signal(s.queue.hurry)
		if s.rest(ctx, e, time.Second) {
			return Verdict{}
		}
		if ctx.Err() != nil {
			break
		}
	}
	return Verdict{Reason: Unavailable, Retry: retryUnavailable}
}

// rest waits for the next answer about e, but not longer than d. An answer that comes just as the
// time ends counts.
func (s *Client) rest(ctx context.Context, e *entry, d time.Duration) (answered bool) {
	answer := e.waiting.answer()
	e.mu.Unlock()
	defer func() { // a simulation kills a node by a panic in wait, and the callers unlock
		e.mu.Lock()
		select {
		case <-answer:
			answered = true
		default:
		}
	}()
	s.wait(ctx, d, answer, nil)
	return false
}

// Change tells the Client that plans have changed. Calls that wait must not use what was lent under
// the old ones.
func (s *Client) Change(plans Plans) {
	s.each(func(e *entry) (exchange bool) {
		l, ok := plans.of(e.account)
		return ok && e.changeLocked(l)
	})
}

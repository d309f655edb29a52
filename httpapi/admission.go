package httpapi

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"

	"golang.org/x/time/rate"

	"forebay/httpapi/problem"
	"forebay/httpapi/wire"
	"forebay/raftstate/account"
	"forebay/raftstate/limiter"
	"forebay/wal/message"
)

// admission decides which requests get in: by their keys, the plans of their accounts, and the
// load.
type admission struct {
	cfg   *Config
	reads rates // of requests that send no message

	// drainCtx ends when API.Drain is called. It ends waits within requests, but not the requests
	// themselves.
	drainCtx context.Context
	drain    context.CancelFunc
}

func newAdmission(cfg *Config) *admission {
	a := &admission{cfg: cfg}
	a.drainCtx, a.drain = context.WithCancel(context.Background())
	return a
}

func (a *admission) draining() bool { return a.drainCtx.Err() != nil }

// check finds out which account asks, and whether it may. Requests that change something are
// refused while the appliance shuts down.
func (a *admission) check(x *exchange) (err error) {
	changes := x.r.Method != http.MethodGet && x.r.Method != http.MethodHead
	if changes && a.draining() {
		return message.ErrClosed
	}
	if x.who, err = a.principal(x.r, true); err != nil {
		return err
	}
	mayShared := x.route.shared && x.who.HasScope(account.ScopeEndpoints)
	if !x.who.HasScope(x.route.right) && !mayShared {
		return problem.New(problem.Forbidden, "This key may only "+x.who.Scope+".",
			problem.FieldError{Parameter: "Authorization", Detail: "must be a key with more rights"})
	}
	if p := checkAccept(x.r.Header, x.route.answer); p != nil && x.route.answer != "" {
		return p
	}
	if x.route.sheds {
		if p := a.refuseUnderPressure(x); p != nil {
			return p
		}
	}
	return nil
}

// principal returns the account that makes a request: the key's own or, with a platform key, the
// one that the request names. With assign, that account also gets the plan that the request names.
// If the account is suspended, only its name is returned, and an error.
func (a *admission) principal(r *http.Request, assign bool) (account.Principal, error) {
	key, text, plan := Bearer(r.Header), r.Header.Get(headerAccount), r.Header.Get(headerPlan)
	name, valid := message.ParseAccountName(text)
	named := text != ""
	if key == "" {
		return account.Principal{}, problem.New(problem.Unauthenticated, unauthenticatedDetail)
	}
	who, err := a.cfg.Keys.Authenticate(key, name)
	if err == nil && named && !valid {
		detail := headerAccount + " " + message.NameRule + "."
		return account.Principal{}, problem.New(problem.Invalid, detail)
	}
	otherPlan := plan != "" && plan != who.Plan.Name
	hasAccount := named || !who.Platform
	if err == nil && assign && otherPlan && hasAccount {
		if !who.Platform || !who.HasScope(account.ScopeSend) {
			return who, forbidden("This key may not change an account's plan.")
		}
		if err = a.cfg.Keys.Assign(r.Context(), name, plan); err == nil {
			who, err = a.cfg.Keys.Authenticate(key, name)
		}
	}
	switch {
	case err != nil:
		return account.Principal{}, fmt.Errorf("authenticate: %w", err)
	case who.Account == "" && !named:
		const detail = "This key is for many accounts. Name one: " + headerAccount + "."
		return who, problem.New(problem.Malformed, detail)
	case who.Account == "":
		const detail = "There is no such account. To create it, name its plan in "
		return who, problem.New(problem.Invalid, detail+headerPlan+".")
	case who.Suspended:
		onlyName := account.Principal{Account: who.Account}
		return onlyName, problem.New(problem.Suspended, "The account is suspended.")
	}
	return who, nil
}

// recheckKey checks during a long request whether its key is still valid, and what it allows now.
// If nobody can say that at the moment, the request goes on as before.
func (a *admission) recheckKey(r *http.Request, who *account.Principal) *problem.Problem {
	now, err := a.principal(r, false)
	if err == nil {
		*who = now
		return nil
	}
	if p := problemOf(err); p.Code != problem.Unavailable {
		return p
	}
	return nil
}

// limited returns the problem that a verdict stands for, or nil if the request is admitted. After
// RetryAfter the client gets in, unless another one of the same account was quicker.
func limited(v limiter.Decision) *problem.Problem {
	if v.Reason == limiter.Allowed { // this is nearly always so, and must not allocate anything
		return nil
	}
	p := &problem.Problem{Code: problem.RateLimited, RetryAfter: max(v.RetryAfter, time.Millisecond)}
	switch v.Reason {
	case limiter.ReasonRate:
		p.Detail = "The account has sent as many messages as its plan allows in its window."
	case limiter.ReasonBurst:
		p.Code = problem.BurstLimited
		p.Detail = "The account has sent as many messages at once as its plan allows."
	case limiter.ReasonConcurrency:
		p.Code = problem.TooManyConcurrent
		p.Detail = "The account has as many requests in flight as its plan allows."
	case limiter.ReasonDailyQuota, limiter.ReasonMonthlyQuota:
		p.Policy = v.Reason.String()
		p.Detail = "The account has sent as many messages as its plan allows in a " + p.Policy + "."
	case limiter.ReasonStorageQuota:
		p.Policy = v.Reason.String()
		p.Detail = "The account has stored as many bytes as its plan allows in a day, or nearly."
	default:
		p.Code = problem.Unavailable
		p.Detail = "The limits of the account cannot be checked at the moment."
		p.Cause = errNoLimits
	}
	return p
}

var errNoLimits = errors.New("the group does not say what the account may still send")

// enter counts the request among the account's concurrent ones, or refuses it. The caller must call
// leave.
func (a *admission) enter(x *exchange) error {
	pass, v := a.cfg.Limiter.Enter(x.r.Context(), &x.who)
	if p := limited(v); p != nil {
		x.quota(pass)
		return p
	}
	x.pass = pass
	wire.MarkAdmitted(x.r.Context())
	return nil
}

func (x *exchange) leave() {
	if x.pass != nil {
		x.pass.Release()
	}
}

// admit takes a token for each recipient of the message, and the room for it, and says in the
// answer's head what is left.
func (x *exchange) admit() error {
	if x.pass == nil {
		return nil
	}
	wanted := x.message.RecipientCount()
	admitted, v := x.pass.AcquireTokens(context.Background(), wanted)
	p := limited(v)
	if p != nil {
		x.pass.SettleTokens(0)
		p = x.forAll(p, wanted, admitted)
		x.quota(x.pass)
		return p
	}
	v = x.pass.AcquireStorage(context.Background(), units(&x.message))
	if p := limited(v); p != nil {
		x.pass.SettleTokens(0)
		x.quota(x.pass)
		return p
	}
	x.quota(x.pass)
	x.admitted = admitted
	return nil
}

// forAll returns the problem for a message with several recipients that got too few tokens. The
// limiter has only said when there is one more.
func (x *exchange) forAll(p *problem.Problem, wanted, got int64) *problem.Problem {
	if wanted == 1 || p.Code == problem.Unavailable {
		return p
	}
	all, q := *p, x.pass.Quota()
	all.RetryAfter += time.Duration(wanted-got-1) * q.RefillTime / time.Duration(x.who.Plan.Burst)
	if wanted > q.Remaining {
		// By then nothing counts any more, even if clocks differ.
		all.RetryAfter = max(all.RetryAfter, q.Window*51/50)
	}
	return &all
}

// settle gives the tokens back if the log has refused the message, or had it already.
func (x *exchange) settle() {
	admitted := x.admitted
	x.admitted = 0
	if admitted == 0 {
		return
	}
	if x.receipt.Replayed || refused(x.receipt.Err) {
		x.pass.SettleTokens(0)
		x.pass.SettleStorage(0)
		x.quota(x.pass)
		return
	}
	x.pass.SettleTokens(admitted)
	x.pass.SettleStorage(units(&x.message))
}

// notTaken are the errors after which it is certain that the log does not have the message. After
// others it may have it.
var notTaken = []error{
	message.ErrIdempotencyInProgress, message.ErrIdempotencyMismatch, message.ErrTooLarge,
	message.ErrWALFull, message.ErrDiskStalled, message.ErrClosed,
}

func refused(err error) bool {
	is := func(target error) bool { return errors.Is(err, target) }
	return err != nil && slices.ContainsFunc(notTaken, is)
}

const (
	// readsPerMessage is how many questions an account may ask for each message that it may send:
	// clients look a message up until it has arrived.
	readsPerMessage = 20
	// askTimeout bounds the wait for the limiter. After it, the question is answered without
	// limits.
	askTimeout = 500 * time.Millisecond
	// refusalDelay delays the answer to a client that asks too often. Otherwise, clients that ask
	// again at once would cost more than those that are answered.
	refusalDelay = 100 * time.Millisecond
	// refusedLines is how many lines of an account's batches may be refused in a second before they
	// are read more slowly.
	refusedLines = 50_000
)

// bucketLocked returns the account's token bucket. Its burst and what it refills during one window
// add up to limit. If the limit has changed, the same fraction of the burst stays used.
func (r *rates) bucketLocked(
	account string, limit int, window time.Duration, now time.Time,
) *rate.Limiter {
	refill := rate.Limit(float64(limit) * (atOnce - 1) / atOnce / window.Seconds())
	burst := max(1, limit/atOnce)
	old := r.buckets[account]
	if old != nil && old.Limit() == refill && old.Burst() == burst {
		return old
	}
	bucket := rate.NewLimiter(refill, burst)
	if old != nil {
		used := min(1, 1-old.TokensAt(now)/float64(old.Burst()))
		bucket.ReserveN(now, int(used*float64(burst)))
	}
	if r.buckets == nil {
		r.buckets = map[string]*rate.Limiter{}
	}
	r.buckets[account] = bucket
	return bucket
}

// ask counts a request that sends no message against the account's limits. The caller must call
// leave.
func (a *admission) ask(x *exchange) error {
	if x.route.free {
		return nil
	}
	ctx, cancel := context.WithTimeout(x.r.Context(), askTimeout)
	defer cancel()
	pass, v := a.cfg.Limiter.Enter(ctx, &x.who)
	p := limited(v)
	if p != nil && p.Code != problem.Unavailable {
		x.quota(pass)
		time.Sleep(refusalDelay)
		return p
	}
	if p != nil || pass == nil {
		wire.MarkAdmitted(x.r.Context())
		return nil
	}
	x.pass = pass
	plan, q := x.who.Plan, pass.Quota()
	plan.RequestsPerMinute *= readsPerMessage
	plan.Burst = plan.RequestsPerMinute / atOnce
	left, retry := a.reads.take(x.who.Account, 1, plan.RequestsPerMinute, q.Window, false)
	q.BurstRemaining = left
	q.RefillTime = q.Window / (atOnce - 1)
	q.Periods = nil
	q.Remaining = left + int64(plan.RequestsPerMinute-plan.Burst)
	x.limits(&plan, q)
	if retry == 0 || plan.Mode == account.ModeShadow {
		wire.MarkAdmitted(x.r.Context())
		return nil
	}
	x.leave()
	x.pass = nil
	time.Sleep(refusalDelay)
	p = limited(limiter.Decision{Reason: limiter.ReasonRate, RetryAfter: retry})
	p.Detail = "The account has asked as often as its plan allows."
	return p
}

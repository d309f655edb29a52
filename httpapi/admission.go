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
	cfg         *Config
	readLimiter localLimiter // of requests that send no message

	// drainCtx ends when API.Drain is called. It ends waits within requests, but not the requests
	// themselves.
	drainCtx   context.Context
	startDrain context.CancelFunc
}

func newAdmission(cfg *Config) *admission {
	a := &admission{cfg: cfg}
	a.drainCtx, a.startDrain = context.WithCancel(context.Background())
	return a
}

func (a *admission) isDraining() bool { return a.drainCtx.Err() != nil }

// authorize finds out which account asks, and whether it may. Requests that change something are
// refused while the appliance shuts down.
func (a *admission) authorize(req *apiRequest) (err error) {
	isWrite := req.r.Method != http.MethodGet && req.r.Method != http.MethodHead
	if isWrite && a.isDraining() {
		return message.ErrClosed
	}
	if req.principal, err = a.authenticate(req.r, true); err != nil {
		return err
	}
	allowedByEndpointScope := req.route.allowEndpointScope && req.principal.HasScope(account.ScopeEndpoints)
	if !req.principal.HasScope(req.route.scope) && !allowedByEndpointScope {
		return problem.New(problem.Forbidden, "This key may only "+req.principal.Scope+".",
			problem.FieldError{Parameter: "Authorization", Detail: "must be a key with more rights"})
	}
	if p := checkAccept(req.r.Header, req.route.mediaType); p != nil && req.route.mediaType != "" {
		return p
	}
	if req.route.sheddable {
		if p := a.shedNonEssential(req); p != nil {
			return p
		}
	}
	return nil
}

// authenticate returns the account that makes a request: the key's own or, with a platform key, the
// one that the request names. With assign, that account also gets the plan that the request names.
// If the account is suspended, only its name is returned, and an error.
func (a *admission) authenticate(r *http.Request, assignPlan bool) (account.Principal, error) {
	key, accountHeader, plan := BearerToken(r.Header), r.Header.Get(headerAccount), r.Header.Get(headerPlan)
	name, valid := message.ParseAccountName(accountHeader)
	hasAccountHeader := accountHeader != ""
	if key == "" {
		return account.Principal{}, problem.New(problem.Unauthenticated, unauthenticatedDetail)
	}
	principal, err := a.cfg.Keys.Authenticate(key, name)
	if err == nil && hasAccountHeader && !valid {
		detail := headerAccount + " " + message.NameRule + "."
		return account.Principal{}, problem.New(problem.Invalid, detail)
	}
	planDiffers := plan != "" && plan != principal.Plan.Name
	hasAccount := hasAccountHeader || !principal.Platform
	if err == nil && assignPlan && planDiffers && hasAccount {
		if !principal.Platform || !principal.HasScope(account.ScopeSend) {
			return principal, forbiddenProblem("This key may not change an account's plan.")
		}
		if err = a.cfg.Keys.AssignPlan(r.Context(), name, plan); err == nil {
			principal, err = a.cfg.Keys.Authenticate(key, name)
		}
	}
	switch {
	case err != nil:
		return account.Principal{}, fmt.Errorf("authenticate: %w", err)
	case principal.Account == "" && !hasAccountHeader:
		const detail = "This key is for many accounts. Name one: " + headerAccount + "."
		return principal, problem.New(problem.Malformed, detail)
	case principal.Account == "":
		const detail = "There is no such account. To create it, name its plan in "
		return principal, problem.New(problem.Invalid, detail+headerPlan+".")
	case principal.Suspended:
		onlyName := account.Principal{Account: principal.Account}
		return onlyName, problem.New(problem.Suspended, "The account is suspended.")
	}
	return principal, nil
}

// recheckKey checks during a long request whether its key is still valid, and what it allows now.
// If nobody can say that at the moment, the request goes on as before.
func (a *admission) recheckKey(r *http.Request, principal *account.Principal) *problem.Problem {
	current, err := a.authenticate(r, false)
	if err == nil {
		*principal = current
		return nil
	}
	if p := toProblem(err); p.Code != problem.Unavailable {
		return p
	}
	return nil
}

// rateLimitProblem returns the problem that a verdict stands for, or nil if the request is admitted. After
// RetryAfter the client gets in, unless another one of the same account was quicker.
func rateLimitProblem(decision limiter.Decision) *problem.Problem {
	if decision.Reason == limiter.Allowed { // this is nearly always so, and must not allocate anything
		return nil
	}
	p := &problem.Problem{Code: problem.RateLimited, RetryAfter: max(decision.RetryAfter, time.Millisecond)}
	switch decision.Reason {
	case limiter.ReasonRate:
		p.Detail = "The account has sent as many messages as its plan allows in its window."
	case limiter.ReasonBurst:
		p.Code = problem.BurstLimited
		p.Detail = "The account has sent as many messages at once as its plan allows."
	case limiter.ReasonConcurrency:
		p.Code = problem.TooManyConcurrent
		p.Detail = "The account has as many requests in flight as its plan allows."
	case limiter.ReasonDailyQuota, limiter.ReasonMonthlyQuota:
		p.Policy = decision.Reason.String()
		p.Detail = "The account has sent as many messages as its plan allows in a " + p.Policy + "."
	case limiter.ReasonStorageQuota:
		p.Policy = decision.Reason.String()
		p.Detail = "The account has stored as many bytes as its plan allows in a day, or nearly."
	default:
		p.Code = problem.Unavailable
		p.Detail = "The limits of the account cannot be checked at the moment."
		p.Cause = errLimitsUnavailable
	}
	return p
}

var errLimitsUnavailable = errors.New("the group does not say what the account may still send")

// acquireConcurrencySlot counts the request among the account's concurrent ones, or refuses it. The caller must call
// leave.
func (a *admission) acquireConcurrencySlot(req *apiRequest) error {
	permit, decision := a.cfg.Limiter.Admit(req.r.Context(), &req.principal)
	if p := rateLimitProblem(decision); p != nil {
		req.setQuotaHeaders(permit)
		return p
	}
	req.permit = permit
	wire.MarkAdmitted(req.r.Context())
	return nil
}

func (req *apiRequest) releaseConcurrencySlot() {
	if req.permit != nil {
		req.permit.Release()
	}
}

// acquireTokensAndStorage takes a token for each recipient of the message, and the room for it, and says in the
// answer's head what is left.
func (req *apiRequest) acquireTokensAndStorage() error {
	if req.permit == nil {
		return nil
	}
	wanted := req.message.RecipientCount()
	admitted, decision := req.permit.AcquireTokens(context.Background(), wanted)
	p := rateLimitProblem(decision)
	if p != nil {
		req.permit.SettleTokens(0)
		p = req.extendRetryAfter(p, wanted, admitted)
		req.setQuotaHeaders(req.permit)
		return p
	}
	decision = req.permit.AcquireStorage(context.Background(), storageUnits(&req.message))
	if p := rateLimitProblem(decision); p != nil {
		req.permit.SettleTokens(0)
		req.setQuotaHeaders(req.permit)
		return p
	}
	req.setQuotaHeaders(req.permit)
	req.unsettledTokens = admitted
	return nil
}

// extendRetryAfter returns the problem for a message with several recipients that got too few tokens. The
// limiter has only said when there is one more.
func (req *apiRequest) extendRetryAfter(p *problem.Problem, wanted, got int64) *problem.Problem {
	if wanted == 1 || p.Code == problem.Unavailable {
		return p
	}
	extended, q := *p, req.permit.Quota()
	extended.RetryAfter += time.Duration(wanted-got-1) * q.RefillTime / time.Duration(req.principal.Plan.Burst)
	if wanted > q.Remaining {
		// By then nothing counts any more, even if clocks differ.
		extended.RetryAfter = max(extended.RetryAfter, q.Window*51/50)
	}
	return &extended
}

// settleTokensAndStorage gives the tokens back if the log has refused the message, or had it already.
func (req *apiRequest) settleTokensAndStorage() {
	admitted := req.unsettledTokens
	req.unsettledTokens = 0
	if admitted == 0 {
		return
	}
	if req.receipt.Replayed || isDefiniteRejection(req.receipt.Err) {
		req.permit.SettleTokens(0)
		req.permit.SettleStorage(0)
		req.setQuotaHeaders(req.permit)
		return
	}
	req.permit.SettleTokens(admitted)
	req.permit.SettleStorage(storageUnits(&req.message))
}

// definiteRejections are the errors after which it is certain that the log does not have the message. After
// others it may have it.
var definiteRejections = []error{
	message.ErrIdempotencyInProgress, message.ErrIdempotencyMismatch, message.ErrTooLarge,
	message.ErrWALFull, message.ErrDiskStalled, message.ErrClosed,
}

func isDefiniteRejection(err error) bool {
	matches := func(target error) bool { return errors.Is(err, target) }
	return err != nil && slices.ContainsFunc(definiteRejections, matches)
}

const (
	// readsPerMessage is how many questions an account may ask for each message that it may send:
	// clients look a message up until it has arrived.
	readsPerMessage = 20
	// readAdmissionTimeout bounds the wait for the limiter. After it, the question is answered without
	// limits.
	readAdmissionTimeout = 500 * time.Millisecond
	// rejectionDelay delays the answer to a client that asks too often. Otherwise, clients that ask
	// again at once would cost more than those that are answered.
	rejectionDelay = 100 * time.Millisecond
	// maxRejectedLinesPerSecond is how many lines of an account's batches may be refused in a second before they
	// are read more slowly.
	maxRejectedLinesPerSecond = 50_000
)

// bucketLocked returns the account's token bucket. Its burst and what it refills during one window
// add up to limit. If the limit has changed, the same fraction of the burst stays used.
func (r *localLimiter) bucketLocked(
	account string, limit int, window time.Duration, now time.Time,
) *rate.Limiter {
	refill := rate.Limit(float64(limit) * (burstDivisor - 1) / burstDivisor / window.Seconds())
	burst := max(1, limit/burstDivisor)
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

// admitNonSubmission counts a request that sends no message against the account's limits. The caller must call
// leave.
func (a *admission) admitNonSubmission(req *apiRequest) error {
	if req.route.skipRateLimit {
		return nil
	}
	ctx, cancel := context.WithTimeout(req.r.Context(), readAdmissionTimeout)
	defer cancel()
	permit, decision := a.cfg.Limiter.Admit(ctx, &req.principal)
	p := rateLimitProblem(decision)
	if p != nil && p.Code != problem.Unavailable {
		req.setQuotaHeaders(permit)
		time.Sleep(rejectionDelay)
		return p
	}
	if p != nil || permit == nil {
		wire.MarkAdmitted(req.r.Context())
		return nil
	}
	req.permit = permit
	plan, q := req.principal.Plan, permit.Quota()
	plan.RequestsPerMinute *= readsPerMessage
	plan.Burst = plan.RequestsPerMinute / burstDivisor
	remaining, retryAfter := a.readLimiter.take(req.principal.Account, 1, plan.RequestsPerMinute, q.Window, false)
	q.BurstRemaining = remaining
	q.RefillTime = q.Window / (burstDivisor - 1)
	q.Periods = nil
	q.Remaining = remaining + int64(plan.RequestsPerMinute-plan.Burst)
	req.setRateLimitHeaders(&plan, q)
	if retryAfter == 0 || plan.Mode == account.ModeShadow {
		wire.MarkAdmitted(req.r.Context())
		return nil
	}
	req.releaseConcurrencySlot()
	req.permit = nil
	time.Sleep(rejectionDelay)
	p = rateLimitProblem(limiter.Decision{Reason: limiter.ReasonRate, RetryAfter: retryAfter})
	p.Detail = "The account has asked as often as its plan allows."
	return p
}

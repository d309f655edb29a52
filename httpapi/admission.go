package httpapi

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"forebay/httpapi/access"
	"forebay/httpapi/problem"
	"forebay/httpapi/wire"
	"forebay/raftstate/account"
	"forebay/raftstate/fairshare"
	"forebay/raftstate/limiter"
	"forebay/wal/compat"
	"forebay/wal/message"
)

// admissionController decides which requests are admitted, based on the API key, the account's plan
// and the load on the node.
type admissionController struct {
	cfg                     *Config
	limiter                 Limiter // cfg.Limiter, wrapped in a linkLimiter
	limits                  *atomic.Pointer[Limits]
	nonSubmitRequestLimiter fairshare.RateLimiter // rate-limits requests that submit no message
	readBurstPacer          fairshare.RateLimiter // see paceReadBurst

	// shutdownStartedCtx is canceled when API.Drain is called. The cancellation ends any wait that
	// a request is blocked in, but does not abort the request.
	shutdownStartedCtx context.Context
	cancelDrainCtx     context.CancelFunc
}

func newAdmissionController(cfg *Config, limits *atomic.Pointer[Limits]) *admissionController {
	a := &admissionController{cfg: cfg, limiter: linkLimiter{cfg.Limiter}, limits: limits}
	a.shutdownStartedCtx, a.cancelDrainCtx = context.WithCancel(context.Background())
	return a
}

func (a *admissionController) isDraining() bool { return a.shutdownStartedCtx.Err() != nil }

// CheckAccepting returns the error with which a submission of the default priority is currently
// rejected, whichever account makes it. It returns nil if the API and the WAL accept such
// submissions. It evaluates the same conditions as a submission does, so a readiness check that
// calls CheckAccepting cannot report a node as ready while these conditions reject messages.
func (a *API) CheckAccepting() error {
	if a.admission.isDraining() {
		return message.ErrClosed
	}
	if err := a.cfg.WAL.CheckAccepting(); err != nil {
		return err
	}
	if p := loadSheddingProblem(a.cfg.Health.Pressure(), message.Normal); p != nil {
		return p
	}
	return nil
}

// authorize authenticates the request and sets req.principal. It checks the request against the
// route's access rule, except for the body, and checks that the Accept header allows the route's
// media type. It also rejects two kinds of requests:
//
//   - Write requests, during shutdown.
//   - Non-essential requests (route.sheddable), while the node is under high load.
func (a *admissionController) authorize(req *apiRequest) (err error) {
	if req.isWrite() && a.isDraining() {
		return message.ErrClosed
	}
	if p := a.limits.Load().checkCredentialIsEncrypted(req); p != nil {
		return p
	}
	if req.principal, err = a.authenticateAndCheckAccess(req); err != nil {
		return err
	}
	if p := checkAcceptHeader(req.r.Header, req.route.mediaType); p != nil &&
		req.route.mediaType != "" {
		return p
	}
	if req.route.sheddable {
		if p := a.shedNonEssentialRequest(req); p != nil {
			return p
		}
	}
	return nil
}

// authenticateAndCheckAccess returns the identity that a request acts as, provided that the route's
// access rule allows the request. Only then does it apply the Forebay-Plan header, which moves the
// account to that plan or creates the account. Without that header, a missing account is created on
// the plan of its platform.
func (a *admissionController) authenticateAndCheckAccess(
	req *apiRequest,
) (account.Principal, error) {
	principal, name, err := a.authenticate(req.r)
	if err != nil {
		return principal, err
	}
	plan := firstHeader(req.r.Header, headerPlan)
	if plan == principal.Plan.Name {
		// Naming the current plan changes nothing, and so needs no permission. An application can
		// therefore send the same headers with a test key as with a live key.
		plan = ""
		delete(req.r.Header, headerPlan)
	}
	if p := req.route.access.CheckRequest(access.CallerOf(&principal), req.r); p != nil {
		return principal, p
	}
	if plan != "" || principal.NewAccountPlan != "" {
		if err := a.assignPlan(req.r, &principal, name, plan); err != nil {
			return account.Principal{}, fmt.Errorf("assign plan: %w", err)
		}
		if principal, _, err = a.authenticate(req.r); err != nil {
			return principal, err
		}
	}
	return principal, checkAccountIsActive(&principal)
}

// authenticate checks a request's API key and returns the identity that the request acts as. An
// ordinary key belongs to one account. A platform key can act for many accounts, and the
// Forebay-Account header selects one; name is that header's value. The account may be suspended or
// may not exist; see checkAccountIsActive.
func (a *admissionController) authenticate(
	r *http.Request,
) (_ account.Principal, name message.AccountName, _ error) {
	key, accountHeader := BearerToken(r.Header), firstHeader(r.Header, headerAccount)
	name, valid := message.ParseAccountName(accountHeader)
	if key == "" {
		p := problem.New(problem.Unauthenticated, unauthenticatedDetail)
		return account.Principal{}, name, p
	}
	principal, err := a.cfg.Keys.Authenticate(key, name)
	switch {
	case err != nil:
		return account.Principal{}, name, fmt.Errorf("authenticate: %w", err)
	case accountHeader != "" && !valid:
		detail := headerAccount + " " + message.AccountNameRuleText + "."
		return account.Principal{}, name, problem.New(problem.Invalid, detail)
	case accountHeader == "" && principal.Account == "":
		const detail = "A platform key requires an account name in the " +
			headerAccount + " header."
		return principal, name, problem.New(problem.Malformed, detail)
	}
	return principal, name, nil
}

// checkAccountIsActive returns a problem if the principal's account is suspended or does not exist.
func checkAccountIsActive(principal *account.Principal) error {
	switch {
	case principal.Account == "" && (principal.IsTestKey || principal.Scope == account.ScopeRead):
		const detail = "The account does not exist. A test key or a read-only key cannot create it."
		return problem.New(problem.Invalid, detail)
	case principal.Account == "":
		const detail = "The account does not exist. To create it, specify its plan in the "
		return problem.New(problem.Invalid, detail+headerPlan+" header.")
	case principal.Suspended:
		return problem.New(problem.Suspended, "The account is suspended.")
	}
	return nil
}

// recheckAPIKey authenticates a long-running request again and updates principal with the key's
// current permissions. It returns a problem if the key is no longer valid. If authentication is
// temporarily unavailable, the request continues with the old principal.
func (a *admissionController) recheckAPIKey(
	r *http.Request, principal *account.Principal,
) *problem.Problem {
	currentPrincipal, _, err := a.authenticate(r)
	if err == nil {
		err = checkAccountIsActive(&currentPrincipal)
	}
	if err == nil {
		*principal = currentPrincipal
		return nil
	}
	if p := toProblem(err); p.Code != problem.Unavailable {
		return p
	}
	return nil
}

// rateLimitProblem converts a rate limiter's decision to an error response. It returns nil if the
// request is allowed. A client that retries after the response's RetryAfter delay will be allowed,
// unless other requests of the same account have reached the limit again by then.
func rateLimitProblem(decision limiter.Decision) *problem.Problem {
	if decision.Reason == limiter.ReasonNone { // the common case, which must not allocate
		return nil
	}

	p := &problem.Problem{
		Code:       problem.RateLimited,
		RetryAfter: max(decision.RetryAfter, time.Millisecond),
	}
	switch decision.Reason {
	case limiter.ReasonRateLimit:
		p.Detail = "The account has sent as many messages as its plan allows in one rate limit " +
			"window."
	case limiter.ReasonBurstLimit:
		p.Code = problem.BurstLimited
		p.Detail = "The account has sent as many messages in one burst as its plan allows."
	case limiter.ReasonConcurrencyLimit:
		p.Code = problem.TooManyConcurrent
		p.Detail = "The account has as many requests in flight as its plan allows."
	case limiter.ReasonDailyQuota, limiter.ReasonMonthlyQuota:
		p.Policy = decision.Reason.String()
		p.Detail = "The account has sent as many messages as its plan allows in a " + p.Policy + "."
	case limiter.ReasonStorageQuota:
		p.Policy = decision.Reason.String()
		p.Detail = "The request would exceed the number of bytes that the account's plan allows " +
			"it to store in a day."
	default:
		p.Code = problem.Unavailable
		p.Detail = "The account's rate limits cannot be checked at the moment."
		p.Cause = errQuotaUnavailable
	}

	if decision.LeavesHeadroom {
		p.Detail = strings.TrimSuffix(p.Detail, ".") + " at the priority low. The last tenth " +
			"of the limit is reserved for higher priorities."
	}
	return p
}

var errQuotaUnavailable = errors.New("account's remaining quota is unavailable from the cluster")

// acquireConcurrencySlot counts the request against the account's concurrency limit. It returns a
// problem if the limiter rejects the request. The caller must call req.releaseConcurrencySlot.
func (a *admissionController) acquireConcurrencySlot(req *apiRequest) error {
	permit, decision := a.limiter.Admit(req.r.Context(), &req.principal)
	if p := rateLimitProblem(decision); p != nil {
		req.setQuotaHeaders(permit)
		return p
	}
	req.rateLimitPermit = permit
	wire.ProtectFromEviction(req.r.Context())
	return nil
}

func (req *apiRequest) releaseConcurrencySlot() {
	if req.rateLimitPermit != nil {
		req.rateLimitPermit.Release()
	}
}

// acquireTokensAndStorage acquires one rate limit token per recipient and the storage quota for the
// message. It reports the remaining quota in the RateLimit response headers.
func (req *apiRequest) acquireTokensAndStorage() error {
	if req.rateLimitPermit == nil {
		return nil
	}
	leave := req.headroomsFor(&req.message)
	admitted, p := req.acquireTokens(req.message.QuotaCount(), leave)
	if p != nil {
		req.rateLimitPermit.ChargeOrRefundTokens(0)
		p = req.scaleRetryAfterByRecipients(p, &req.message, admitted)
		req.setQuotaHeaders(req.rateLimitPermit)
		return p
	}
	if p := req.acquireStorage(storageUnits(&req.message), leave); p != nil {
		req.rateLimitPermit.ChargeOrRefundTokens(0)
		req.setQuotaHeaders(req.rateLimitPermit)
		return p
	}
	req.setQuotaHeaders(req.rateLimitPermit)
	req.reservedTokens = admitted
	return nil
}

// headroomsFor returns the limits whose headroom m must leave unused. Only a low-priority message
// has any, and only if the plan allows a higher priority.
func (req *apiRequest) headroomsFor(m *message.Message) limiter.HeadroomSet {
	if m.Priority != message.Low || req.principal.Plan.HighestPriority == message.Low.String() {
		return 0
	}
	return req.rateLimitPermit.Limits().HeadroomsForLowPriority(m.QuotaCount(), storageUnits(m))
}

// acquireTokens acquires up to n rate limit tokens. The problem says why it acquired fewer.
func (req *apiRequest) acquireTokens(n int64, leave limiter.HeadroomSet) (int64, *problem.Problem) {
	acquired, decision := req.rateLimitPermit.AcquireTokens(context.Background(), n, leave)
	return acquired, rateLimitProblem(decision)
}

// scaleRetryAfterByRecipients lengthens the RetryAfter of the problem p for a message with several
// recipients. Such a message needs one rate limit token per recipient, but the limiter reports only
// the time until one token is available. Of the tokens that m needed, only availableTokens were
// available.
func (req *apiRequest) scaleRetryAfterByRecipients(
	p *problem.Problem, m *message.Message, availableTokens int64,
) *problem.Problem {
	wantedTokens := m.QuotaCount()
	if wantedTokens == 1 || p.Code == problem.Unavailable {
		return p
	}
	extendedProblem, q := *p, req.rateLimitPermit.Quota()
	burst := time.Duration(req.principal.Plan.Burst)
	extraTokens := wantedTokens - availableTokens - 1
	extendedProblem.RetryAfter += time.Duration(extraTokens) * q.BucketRefillDuration / burst
	if req.headroomsFor(m).Has(limiter.ReasonRateLimit) {
		q.WindowRemaining -= limiter.HeadroomOf(q.Limits.Rate)
	}
	if wantedTokens > q.WindowRemaining {
		// The rate limit window also has too few tokens left. The client must wait one full window,
		// after which its earlier messages no longer count. Add 2 % to allow for clock differences
		// between nodes.
		extendedProblem.RetryAfter = max(extendedProblem.RetryAfter, q.Window*51/50)
	}
	return &extendedProblem
}

// chargeOrRefundReservations charges or refunds the rate limit tokens and the storage quota that
// acquireTokensAndStorage reserved. They are refunded in two cases, and charged in all others:
//   - The WAL definitely rejected the message.
//   - The WAL already had the message, from an earlier request with the same idempotency key.
func (req *apiRequest) chargeOrRefundReservations() {
	admittedTokens := req.reservedTokens
	req.reservedTokens = 0
	if admittedTokens == 0 {
		return
	}
	if req.walReceipt.IsIdempotentReplay || isDefinitelyNotAppended(req.walReceipt.Err) {
		req.rateLimitPermit.ChargeOrRefundTokens(0)
		req.rateLimitPermit.ChargeOrRefundStorage(0)
		req.setQuotaHeaders(req.rateLimitPermit)
		return
	}
	req.rateLimitPermit.ChargeOrRefundTokens(admittedTokens)
	req.rateLimitPermit.ChargeOrRefundStorage(storageUnits(&req.message))
}

// definitelyNotAppendedErrors lists the errors from a WAL append that guarantee that the message
// was not written. After any other error, the message may be in the WAL.
var definitelyNotAppendedErrors = []error{
	message.ErrIdempotencyInProgress, message.ErrIdempotencyMismatch, message.ErrTooLarge,
	message.ErrWALFull, message.ErrDiskStalled, message.ErrClosed, compat.ErrNotFinalized,
}

func isDefinitelyNotAppended(err error) bool {
	matches := func(target error) bool { return errors.Is(err, target) }
	return err != nil && slices.ContainsFunc(definitelyNotAppendedErrors, matches)
}

const (
	// ReadRateLimitMultiplier sets an account's rate limit for read requests, as a multiple of the
	// account's rate limit for messages. The multiplier is high because clients poll the status of
	// each message until the message is delivered.
	ReadRateLimitMultiplier = 20
	// minReadPace is the lowest limit, in requests per second, that paceReadBurst applies.
	minReadPace = 1000
	// limiterTimeoutForReads limits how long a read request waits for the limiter. After the
	// timeout, the request is served without rate limiting.
	limiterTimeoutForReads = 500 * time.Millisecond
)

// admitNonSubmitRequest applies the account's concurrency limit and read rate limit to a request
// that submits no message. The caller must call req.releaseConcurrencySlot.
//
// rejectionThrottle delays every 429 response from this method. Without the delay, clients that
// retry immediately would cause more load than clients whose requests are served.
func (a *admissionController) admitNonSubmitRequest(req *apiRequest) error {
	if req.route.skipRateLimit {
		return nil
	}

	ctx, cancel := context.WithTimeout(req.r.Context(), limiterTimeoutForReads)
	defer cancel()
	permit, decision := a.limiter.Admit(ctx, &req.principal)
	p := rateLimitProblem(decision)
	if p != nil && p.Code != problem.Unavailable {
		req.setQuotaHeaders(permit)
		req.exceedsReadLimits = true
		return p
	}
	if p != nil || permit == nil {
		wire.ProtectFromEviction(req.r.Context())
		return nil
	}
	req.rateLimitPermit = permit

	plan, q := req.principal.Plan, permit.Quota()
	plan.RequestsPerMinute *= ReadRateLimitMultiplier
	plan.Burst = plan.RequestsPerMinute / fairshare.LimitToBurstRatio
	remaining, retryAfter := a.nonSubmitRequestLimiter.TakeTokens(
		req.principal.Namespace()+req.principal.Account, 1,
		plan.RequestsPerMinute, q.Window, false)

	q.BurstRemaining = remaining
	q.BucketRefillDuration = q.Window / (fairshare.LimitToBurstRatio - 1)
	q.PeriodQuotas = nil
	q.WindowRemaining = remaining + int64(plan.RequestsPerMinute-plan.Burst)
	req.setRateLimitHeaders(&plan, q)

	if retryAfter == 0 || plan.Mode == account.PlanModeShadow {
		wire.ProtectFromEviction(req.r.Context())
		a.paceReadBurst(&req.principal, &plan, q.Window)
		return nil
	}

	req.releaseConcurrencySlot()
	req.rateLimitPermit = nil
	req.exceedsReadLimits = true
	p = rateLimitProblem(limiter.Decision{Reason: limiter.ReasonRateLimit, RetryAfter: retryAfter})
	p.Detail = "The account has made as many requests as its plan allows in one rate limit window."
	return p
}

// paceReadBurst sleeps for as long as it takes to spread an account's burst of admitted reads over
// one second. A plan may allow thousands of reads in one burst. Serving those at full speed would
// occupy every core and delay the messages of other accounts.
//
// readLimits is the account's plan with the limits for reads. The pace is never lower than the rate
// that those limits sustain. A sleeping read keeps its concurrency slot, so that one account cannot
// keep more connections busy than its plan allows.
func (a *admissionController) paceReadBurst(
	principal *account.Principal, readLimits *account.Plan, window time.Duration,
) {
	if readLimits.Mode == account.PlanModeShadow {
		return
	}
	sustainedRate := int(float64(readLimits.RequestsPerMinute) / window.Seconds())
	pace := max(readLimits.Burst, sustainedRate, minReadPace)
	_, wait := a.readBurstPacer.TakeTokens(
		principal.Namespace()+principal.Account, 1, pace, time.Second, true)
	time.Sleep(wait)
}

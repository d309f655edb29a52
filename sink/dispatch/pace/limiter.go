package pace

import (
	"iter"
	"time"

	"forebay/sink/retry"
)

// limiter is an adaptive rate limiter for the requests of one channel. It limits requests at four
// levels, called scopes: a recipient, a destination, an account and the whole provider. Each scope
// whose requests the provider has recently rejected has a token bucket.
//
// A rejection costs one token in every scope that the message belongs to. Accepted requests and
// elapsed time refill the tokens. A bucket starts to limit the request rate once
// tokenDeficitToStartLimiting tokens are missing. The emptier the bucket gets, the lower the rate
// that it allows. Every bucket has a minimum rate, so it never blocks requests entirely.
//
// The limiter does not guess which scope caused a rejection. Instead, a narrower scope has a
// smaller bucket and a lower minimum rate. If the rejections all concern one recipient, for
// example, that recipient's bucket runs out first. Requests to the recipient then slow down before
// their rejections can empty the buckets of the wider scopes.
type limiter struct {
	*limiterPolicy
	jitter         *retry.Jitter
	buckets        map[limitScope]*tokenBucket
	rejectionCount uint64 // number of rejections since the process started
	lastSweepAt    time.Time
}

// limiterPolicy holds the constants of a limiter. The field bucketPolicyByScope has one policy for
// each kind of token bucket. If a policy has a capacity of 0, the limiter keeps no buckets of that
// kind.
type limiterPolicy struct {
	name                string // the limiter's name in metrics and in /status.json
	bucketPolicyByScope [numScopes]bucketPolicy
	// ratePerSpareToken sets the allowed rate while a bucket is nearly empty. In that state, each
	// spare token (see tokenBucket.spareTokens) adds ratePerSpareToken requests per second to the
	// bucket's minimum rate.
	ratePerSpareToken float64
	// initialRefillFraction slows down the refill of a token bucket after the provider has rejected
	// a request. Normally, each accepted request adds bucketPolicy.refillPerSuccess tokens. The
	// first accepted request after a rejection adds only this fraction of that amount. The fraction
	// grows to 1 over the next refillRampUpSuccessCount accepted requests.
	initialRefillFraction float64
	// hasJitter lengthens the intervals of an exhausted bucket by up to an eighth. Otherwise, if a
	// provider fails at regular intervals, every request might coincide with one of those failures.
	hasJitter bool
}

type bucketPolicy struct {
	maxTokens float64 // capacity of the bucket
	// minRate is the lowest rate that the bucket imposes, in requests per second. The bucket also
	// regains this many tokens per second.
	minRate float64
	// refillPerSuccess is the maximum number of tokens that one accepted request adds to the
	// bucket. A request adds fewer tokens shortly after a rejection; see
	// limiterPolicy.initialRefillFraction.
	refillPerSuccess float64
}

// The policies of the token buckets. Changing their values can break
// TestRejectionsDoNotDelayHealthyAccount and TestRejectionsDoNotDelayOtherMessages.
var (
	// rateLimitPolicy handles throttling responses such as 429. Each such response removes a token
	// from the policy's buckets. The policy limits all requests except the first attempts of
	// critical messages.
	//
	// The provider's bucket refills more slowly than an account's bucket. If the provider enforces
	// one limit for all accounts together, the provider's bucket therefore becomes the bottleneck.
	// The scheduler then divides that bucket's rate fairly among the accounts.
	//
	// Accepted requests refill the buckets. After a rejection, the refill starts slowly and then
	// speeds up. A backlog is therefore sent at just below the provider's limit for longer, but the
	// rate still rises quickly when the provider lifts the limit.
	rateLimitPolicy = limiterPolicy{
		name:                  "rate_limit",
		ratePerSpareToken:     0.5,
		initialRefillFraction: 0.2,
		bucketPolicyByScope: [numScopes]bucketPolicy{
			scopeRecipient:   {maxTokens: 8, minRate: 0.1, refillPerSuccess: 0.25},
			scopeDestination: {maxTokens: 128, minRate: 0.2, refillPerSuccess: 0.25},
			scopeAccount:     {maxTokens: 256, minRate: 0.4, refillPerSuccess: 0.25},
			scopeProvider:    {maxTokens: 512, minRate: 0.8, refillPerSuccess: 0.1},
		},
	}

	// retryBudgetPolicy limits only retries. Its buckets lose tokens when a retry is rejected,
	// unless the rejection is a throttling response such as 429. Rejected first attempts cost no
	// tokens. If they did, messages to a domain that greylists every message would never be
	// retried. Nor does the budget apply to a critical message's first retry.
	//
	// Once retries succeed again, the allowed rate rises steeply. Retries can thus make use of a
	// provider that is up for only a few seconds.
	retryBudgetPolicy = limiterPolicy{
		name:                  "retry_budget",
		ratePerSpareToken:     8,
		initialRefillFraction: 1,
		hasJitter:             true,
		bucketPolicyByScope: [numScopes]bucketPolicy{
			scopeDestination: {maxTokens: 16, minRate: 4.0 / 60, refillPerSuccess: 1},
			scopeAccount:     {maxTokens: 64, minRate: 8.0 / 60, refillPerSuccess: 1},
			scopeProvider:    {maxTokens: 128, minRate: 16.0 / 60, refillPerSuccess: 1},
		},
	}
)

const (
	// tokenDeficitToStartLimiting is the number of tokens that must be missing from a bucket
	// before the bucket starts to limit the request rate.
	tokenDeficitToStartLimiting = 5
	// refillRampUpSuccessCount is how many accepted requests it takes for a token bucket's
	// refill to recover from a rejection. Until then, each accepted request adds only part of
	// refillPerSuccess to the bucket. See limiterPolicy.initialRefillFraction.
	refillRampUpSuccessCount = 20
)

// tokenBucket is the token bucket of one recipient, destination, account or provider. It counts the
// missing tokens (its debt) rather than the available ones. A new bucket has no debt and is
// therefore full.
type tokenBucket struct {
	*bucketPolicy
	ratePerSpareToken float64
	// tokenDebt is the bucket's capacity minus the tokens that the bucket held at updatedAt.
	tokenDebt     float64
	updatedAt     time.Time // when tokenDebt last changed
	lastRequestAt time.Time // start of the last request to which this bucket's limit applied
	notBefore     time.Time // see limiterPolicy.hasJitter
	// lastLimitedAt is the time of the last rejection after which the bucket had few enough tokens
	// to limit requests.
	lastLimitedAt         time.Time
	consecutiveRejections int // rejections since the last accepted request
	consecutiveAccepted   int // requests that the provider has accepted since its last rejection
}

func (b *tokenBucket) tokenDebtAt(now time.Time) float64 {
	return max(b.tokenDebt-b.minRate*now.Sub(b.updatedAt).Seconds(), 0)
}

func (b *tokenBucket) addDebt(tokens float64, now time.Time) {
	b.tokenDebt = min(max(b.tokenDebtAt(now)+tokens, 0), b.maxTokens)
	b.updatedAt = now
}

func (b *tokenBucket) isLimitingRate(now time.Time) bool {
	return b.tokenDebtAt(now) >= tokenDeficitToStartLimiting
}

// spareTokens returns the number of tokens in the bucket minus one, or 0 if that would be negative.
// allowedRate exceeds the minimum rate only if there are spare tokens. One token is subtracted
// because the bucket regains one token between two requests even at the minimum rate.
func (b *tokenBucket) spareTokens(now time.Time) float64 {
	return max(b.maxTokens-b.tokenDebtAt(now)-1, 0)
}

// allowedRate returns the requests per second that the bucket allows while isLimitingRate is true.
// The rate is already very high when the bucket is almost full, so there is no sudden jump when the
// limit ends. If the rate stayed low until then, a backlog could be stuck at that low rate although
// the bucket is almost full.
func (b *tokenBucket) allowedRate(now time.Time) float64 {
	return b.minRate + b.ratePerSpareToken*b.spareTokens(now)*b.maxTokens/max(b.tokenDebtAt(now), 1)
}

// nextRequestAt returns when the bucket allows the next request. The result is meaningful only
// while b.isLimitingRate returns true.
func (b *tokenBucket) nextRequestAt(now time.Time) time.Time {
	if next := b.lastRequestAt.Add(b.interval(now)); next.After(b.notBefore) {
		return next
	}
	return b.notBefore
}

func (b *tokenBucket) interval(now time.Time) time.Duration {
	return time.Duration(float64(time.Second) / b.allowedRate(now))
}

// isExhausted reports whether the bucket is at or near its minimum rate.
func (b *tokenBucket) isExhausted(now time.Time) bool { return b.spareTokens(now) < 1 }

func newLimiter(p *limiterPolicy, jitter *retry.Jitter) *limiter {
	return &limiter{limiterPolicy: p, jitter: jitter, buckets: map[limitScope]*tokenBucket{}}
}

// bucketsOf yields the existing buckets for a message's recipient, destination, account and
// provider, in that order.
func (l *limiter) bucketsOf(r *Request) iter.Seq2[Scope, *tokenBucket] {
	return func(yield func(Scope, *tokenBucket) bool) {
		if len(l.buckets) == 0 {
			return
		}
		for kind := range numScopes {
			s, ok := r.scopeOf(kind)
			if b := l.buckets[s]; ok && b != nil && !yield(kind, b) {
				return
			}
		}
	}
}

// bucketApplies reports whether the token bucket b currently limits the messages from r's account
// to r's destination. The provider-wide bucket applies only to accounts whose own messages are
// being rejected. One account's rejections therefore do not slow down other accounts.
func (l *limiter) bucketApplies(kind Scope, b *tokenBucket, r *Request, now time.Time) bool {
	if kind == scopeProvider {
		accountBucket := l.buckets[limitScope{kind: scopeAccount, account: r.Account}]
		if accountBucket == nil ||
			(accountBucket.consecutiveRejections < tokenDeficitToStartLimiting &&
				now.Sub(accountBucket.lastLimitedAt) >= time.Minute) {
			return false
		}
	}
	return b.isLimitingRate(now)
}

// rateLimitForDestination returns the rate limit for messages from r's account to r's destination.
// It ignores the limits of individual recipients.
func (l *limiter) rateLimitForDestination(r *Request, now time.Time) (result Wait) {
	for kind, b := range l.bucketsOf(r) {
		if kind != scopeRecipient && l.bucketApplies(kind, b, r, now) {
			result.applyBucketIfStricter(kind, b, now)
		}
	}
	return result
}

// recipientLimit returns the limit that the recipient's token bucket imposes, ignoring all other
// buckets.
func (l *limiter) recipientLimit(r *Request, now time.Time) (result Wait) {
	b := l.buckets[limitScope{scopeRecipient, r.Account, r.Recipient}]
	if b != nil && b.isLimitingRate(now) {
		result.applyBucketIfStricter(scopeRecipient, b, now)
	}
	return result
}

func (w *Wait) applyBucketIfStricter(kind Scope, b *tokenBucket, now time.Time) {
	if rate := b.allowedRate(now); !w.IsLimited || rate < w.RequestsPerSecond {
		w.IsLimited, w.Scope, w.RequestsPerSecond = true, kind, rate
	}
	w.Delay = max(w.Delay, b.nextRequestAt(now).Sub(now))
	w.IsExhausted = w.IsExhausted || b.isExhausted(now)
}

// recordRequest records the start of a request in every token bucket that applies to the request.
func (l *limiter) recordRequest(r *Request, now time.Time) {
	for kind, b := range l.bucketsOf(r) {
		if l.bucketApplies(kind, b, r, now) {
			// The time of the next request is computed from lastRequestAt. If this request started
			// late because a timer fired late, all later requests would be delayed too, and the
			// rate would drop. To compensate, backdate the request by up to TimerSlack.
			timerLateness := min(max(now.Sub(b.nextRequestAt(now)), 0), TimerSlack)
			b.lastRequestAt = now.Add(-timerLateness)
			if l.hasJitter && b.isExhausted(now) {
				b.notBefore = now.Add(b.interval(now) + l.jitter.Below(b.interval(now)/8+1))
			}
		}
	}
}

// recordAcceptedRequest adds tokens to each bucket that applies to a request, after the receiver
// has accepted the request.
func (l *limiter) recordAcceptedRequest(r *Request, now time.Time) {
	for _, b := range l.bucketsOf(r) {
		b.notBefore = time.Time{}
		rampProgress := min(float64(b.consecutiveAccepted)/refillRampUpSuccessCount, 1)
		refillFraction := l.initialRefillFraction + (1-l.initialRefillFraction)*rampProgress
		b.addDebt(-b.refillPerSuccess*refillFraction, now)
		b.consecutiveAccepted++
		b.consecutiveRejections = 0
	}
	l.evictIdleBuckets(now)
}

// recordRejectedRequest records that a message was rejected. It takes one token from each of four
// buckets: those of the message's recipient, destination, account and provider.
func (l *limiter) recordRejectedRequest(r *Request, now time.Time) {
	l.evictIdleBuckets(now)
	l.rejectionCount++
	for kind := range numScopes {
		l.takeToken(kind, r, now)
	}
}

// recordRejectedRecipient records a rejection that concerns only the message's recipient. It takes
// one token from the recipient's bucket, and none from the buckets that are shared with other
// recipients.
func (l *limiter) recordRejectedRecipient(r *Request, now time.Time) {
	l.evictIdleBuckets(now)
	l.rejectionCount++
	l.takeToken(scopeRecipient, r, now)
}

// takeToken takes one token from a message's bucket of the given kind, and creates the bucket if
// necessary. It does nothing if the limiter keeps no such bucket for the message.
func (l *limiter) takeToken(kind Scope, r *Request, now time.Time) {
	s, ok := r.scopeOf(kind)
	if !ok || l.bucketPolicyByScope[kind].maxTokens == 0 {
		return
	}
	b := l.buckets[s]
	if b == nil {
		b = &tokenBucket{
			bucketPolicy:      &l.bucketPolicyByScope[kind],
			ratePerSpareToken: l.ratePerSpareToken,
		}
		b.lastRequestAt = now
		l.buckets[s.clone()] = b
	}
	b.addDebt(1, now)
	b.consecutiveRejections++
	b.consecutiveAccepted = 0
	if b.isLimitingRate(now) {
		b.lastLimitedAt = now
	}
}

// evictIdleBuckets deletes token buckets that are full. It runs at most once a minute.
//
// An account's bucket with a nonzero consecutiveRejections is an exception, and is kept for an hour
// after its last update. bucketApplies still needs the streak to decide whether the provider's
// bucket applies to that account.
func (l *limiter) evictIdleBuckets(now time.Time) {
	if len(l.buckets) == 0 || now.Sub(l.lastSweepAt) < time.Minute {
		return
	}
	l.lastSweepAt = now
	for s, b := range l.buckets {
		hasRecentRejectionStreak := s.kind == scopeAccount && b.consecutiveRejections > 0 &&
			now.Sub(b.updatedAt) < time.Hour
		if b.tokenDebtAt(now) == 0 && !hasRecentRejectionStreak {
			delete(l.buckets, s)
		}
	}
}

// LimiterStats describes the state of the rate limit or of the retry budget.
type LimiterStats struct {
	Name           string // "rate_limit" or "retry_budget"
	RejectionCount uint64 // rejections that were charged to the limiter since the process started
	Scopes         []ScopeStats
}

// ScopeStats describes a limiter's token buckets of one Scope.
type ScopeStats struct {
	Scope         Scope
	LimitingCount int     // buckets that limit the rate
	LowestRate    float64 // among those buckets, in requests per second
}

func (l *limiter) stats(now time.Time) LimiterStats {
	var byScope [numScopes]ScopeStats
	for key, b := range l.buckets {
		if s := &byScope[key.kind]; b.isLimitingRate(now) {
			if rate := b.allowedRate(now); s.LimitingCount == 0 || rate < s.LowestRate {
				s.LowestRate = rate
			}
			s.LimitingCount++
		}
	}
	stats := LimiterStats{Name: l.name, RejectionCount: l.rejectionCount}
	for scope, s := range byScope {
		if s.Scope = Scope(scope); l.bucketPolicyByScope[scope].maxTokens > 0 {
			stats.Scopes = append(stats.Scopes, s)
		}
	}
	return stats
}

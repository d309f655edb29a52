package httpapi

import (
	"strconv"
	"time"

	"forebay/httpapi/problem"
	"forebay/raftstate/account"
	"forebay/raftstate/limiter"
)

// The names are written as in the draft, which is not net/http's canonical form.
const (
	headerRateLimit       = "RateLimit"
	headerRateLimitPolicy = "RateLimit-Policy"
)

// quota tells the client what its plan allows and what is left, if it has limits.
func (x *exchange) quota(pass Pass) {
	if pass != nil {
		x.limits(&x.who.Plan, pass.Quota())
	}
}

// limits sets the header fields of draft-ietf-httpapi-ratelimit-headers.
func (x *exchange) limits(plan *account.Plan, q limiter.Quota) {
	perMinute := int64(plan.RequestsPerMinute)
	text := make([]byte, 0, 320) // both fields fit, so it stays on the stack
	text = appendLimit(text, problem.PolicyMinute, ";q=", perMinute, ";w=", q.Window)
	text = append(text, ',')
	text = appendLimit(text, problem.PolicyBurst, ";q=", int64(plan.Burst), ";w=", q.RefillTime)
	text = append(text, `,"`+problem.PolicyConcurrent+`";q=`...)
	text = strconv.AppendInt(text, int64(plan.Concurrent), 10)
	text = append(text, `;qu="concurrent-requests"`...)
	for _, p := range q.Periods {
		text = appendLimit(append(text, ','), p.Name, ";q=", p.Limit, ";w=", p.Length)
		if p.Reason == limiter.ReasonStorageQuota {
			text = append(text, `;qu="content-bytes"`...)
		}
	}
	policy := len(text)

	// RateLimit has only the limit of which the smallest share is left.
	name, left, reset := problem.PolicyMinute, q.Remaining, q.ResetAfter
	share := float64(left) / float64(plan.RequestsPerMinute)
	if s := float64(q.BurstRemaining) / float64(plan.Burst); s < share {
		name, left, reset = problem.PolicyBurst, q.BurstRemaining, q.RefillTime/time.Duration(plan.Burst)
		share = s
	}
	for _, p := range q.Periods {
		if s := float64(p.Remaining) / float64(p.Limit); s < share {
			name, left, reset = p.Name, p.Remaining, time.Until(p.EndsAt)
			share = s
		}
	}
	if s := float64(q.ConcurrentRemaining) / float64(plan.Concurrent); s < share {
		name, left, reset = problem.PolicyConcurrent, q.ConcurrentRemaining, time.Second
	}
	both := string(appendLimit(text, name, ";r=", left, ";t=", reset))
	x.set(headerRateLimitPolicy, both[:policy])
	x.set(headerRateLimit, both[policy:])
}

// appendLimit appends one limit: its name, a number of messages, and a time.
func appendLimit(text []byte, name, count string, n int64, in string, d time.Duration) []byte {
	text = append(text, '"')
	text = append(text, name...)
	text = append(text, '"')
	text = strconv.AppendInt(append(text, count...), n, 10)
	return strconv.AppendInt(append(text, in...), wholeSeconds(d), 10)
}

// wholeSeconds rounds up, to one at least.
func wholeSeconds(d time.Duration) int64 { return max(1, int64((d+time.Second-1)/time.Second)) }

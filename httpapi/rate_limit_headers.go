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

// setQuotaHeaders tells the client what its plan allows and what is left, if it has limits.
func (req *apiRequest) setQuotaHeaders(permit Permit) {
	if permit != nil {
		req.setRateLimitHeaders(&req.principal.Plan, permit.Quota())
	}
}

// setRateLimitHeaders sets the header fields of draft-ietf-httpapi-ratelimit-headers.
func (req *apiRequest) setRateLimitHeaders(plan *account.Plan, q limiter.Quota) {
	perMinute := int64(plan.RequestsPerMinute)
	buf := make([]byte, 0, 320) // both fields fit, so it stays on the stack
	buf = appendRateLimitItem(buf, problem.PolicyMinute, ";q=", perMinute, ";w=", q.Window)
	buf = append(buf, ',')
	buf = appendRateLimitItem(buf, problem.PolicyBurst, ";q=", int64(plan.Burst), ";w=", q.RefillTime)
	buf = append(buf, `,"`+problem.PolicyConcurrent+`";q=`...)
	buf = strconv.AppendInt(buf, int64(plan.Concurrent), 10)
	buf = append(buf, `;qu="concurrent-requests"`...)
	for _, p := range q.Periods {
		buf = appendRateLimitItem(append(buf, ','), p.Name, ";q=", p.Limit, ";w=", p.Length)
		if p.Reason == limiter.ReasonStorageQuota {
			buf = append(buf, `;qu="content-bytes"`...)
		}
	}
	policyLen := len(buf)

	// RateLimit has only the limit of which the smallest share is left.
	name, remaining, reset := problem.PolicyMinute, q.Remaining, q.ResetAfter
	minFraction := float64(remaining) / float64(plan.RequestsPerMinute)
	if fraction := float64(q.BurstRemaining) / float64(plan.Burst); fraction < minFraction {
		name, remaining, reset = problem.PolicyBurst, q.BurstRemaining, q.RefillTime/time.Duration(plan.Burst)
		minFraction = fraction
	}
	for _, p := range q.Periods {
		if fraction := float64(p.Remaining) / float64(p.Limit); fraction < minFraction {
			name, remaining, reset = p.Name, p.Remaining, time.Until(p.EndsAt)
			minFraction = fraction
		}
	}
	if fraction := float64(q.ConcurrentRemaining) / float64(plan.Concurrent); fraction < minFraction {
		name, remaining, reset = problem.PolicyConcurrent, q.ConcurrentRemaining, time.Second
	}
	combined := string(appendRateLimitItem(buf, name, ";r=", remaining, ";t=", reset))
	req.setHeader(headerRateLimitPolicy, combined[:policyLen])
	req.setHeader(headerRateLimit, combined[policyLen:])
}

// appendRateLimitItem appends one limit: its name, a number of messages, and a time.
func appendRateLimitItem(buf []byte, name, countParam string, n int64, durationParam string, d time.Duration) []byte {
	buf = append(buf, '"')
	buf = append(buf, name...)
	buf = append(buf, '"')
	buf = strconv.AppendInt(append(buf, countParam...), n, 10)
	return strconv.AppendInt(append(buf, durationParam...), ceilSeconds(d), 10)
}

// ceilSeconds rounds up, to one at least.
func ceilSeconds(d time.Duration) int64 { return max(1, int64((d+time.Second-1)/time.Second)) }

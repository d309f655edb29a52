package httpapi

import (
	"maps"
	"net/http"
	"sync"
	"time"

	"forebay/httpapi/problem"
	"forebay/raftstate/endpoint"
)

// A retry makes an endpoint's whole backlog due, and costs no quota. These limit how often a client
// may ask for that.
const (
	retryBurst    = 5
	retryInterval = time.Minute
)

// retryLimiter is a token bucket for each endpoint. The zero value is ready for use.
type retryLimiter struct {
	mu       sync.Mutex
	fullAt   map[string]time.Time // by endpoint ID; a missing bucket is full
	prunedAt time.Time
}

// take takes a token and returns zero, or returns the time until there is one.
func (l *retryLimiter) take(id string) (wait time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	if l.fullAt == nil {
		l.fullAt = map[string]time.Time{}
	}
	if now.Sub(l.prunedAt) > retryInterval {
		maps.DeleteFunc(l.fullAt, func(_ string, at time.Time) bool { return at.Before(now) })
		l.prunedAt = now
	}

	untilFull := retryInterval
	if at := l.fullAt[id]; at.After(now) {
		untilFull += at.Sub(now)
	}
	if wait = untilFull - retryBurst*retryInterval; wait > 0 {
		return wait
	}
	l.fullAt[id] = now.Add(untilFull)
	return 0
}

// retryEndpoint handles POST /v1/endpoints/{id}/retry. Unlike enabling, it leaves the endpoint's
// health alone.
func (a *API) retryEndpoint(req *apiRequest) error {
	e, err := a.findEndpoint(req)
	if err != nil {
		return err
	}
	if e.IsDisabled() {
		return disabledEndpointProblem()
	}
	if err := a.admitRetry(e); err != nil {
		return err
	}

	a.cfg.Deliveries.RetryNow(req.r.Context(), e)
	req.writeResponse(http.StatusNoContent, nil)
	return nil
}

// admitRetry returns a problem if e's backlog has been made due too often. An unreachable host
// needs no such limit, because its circuit breaker lets only probes through.
func (a *API) admitRetry(e *endpoint.Endpoint) error {
	if a.cfg.Deliveries.IsUnreachable(e) {
		return nil
	}
	if wait := a.retries.take(e.ID); wait > 0 {
		return &problem.Problem{Code: problem.RateLimited, RetryAfter: wait,
			Detail: "The endpoint has been retried too often. Wait, or send a test event: " +
				"if that arrives, the waiting events follow."}
	}
	return nil
}

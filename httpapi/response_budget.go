package httpapi

import (
	"context"
	"sync/atomic"
	"time"

	"forebay/httpapi/problem"
	"forebay/raftstate/fairshare"
)

const (
	// maxUnchargedResponseBytes is the size above which a response is charged to its account.
	maxUnchargedResponseBytes = 32 << 10
	// responseMemoryTimeout is how long reserveInAdvance waits.
	responseMemoryTimeout = 10 * time.Second
)

// responseBudget shares among accounts the memory of large responses, which is held until the
// client has read them. A request has at most one reservation.
type responseBudget struct {
	pool fairshare.Pool
	// maxCharge lets an account get one response even if it is larger than the budget.
	maxCharge atomic.Int64
}

func (b *responseBudget) setSize(bytes int64) {
	b.pool.SetSize(bytes)
	b.maxCharge.Store(bytes / 2)
}

// reserve charges a finished response, unless it is small or the request has a reservation.
func (b *responseBudget) reserve(req *apiRequest, size int64) error {
	if size <= maxUnchargedResponseBytes || req.responseBytes > 0 {
		return nil
	}
	size = min(size, b.maxCharge.Load())
	if !b.pool.TryAcquire(req.principal.Account, size) {
		return responseMemoryProblem()
	}
	req.responseBytes = size
	return nil
}

// reserveInAdvance waits for memory for a response of up to size bytes. A request that changes
// something and may have a large response must call it first, so that the result is not lost.
func (b *responseBudget) reserveInAdvance(req *apiRequest, size int64) error {
	ctx, cancel := context.WithTimeout(req.r.Context(), responseMemoryTimeout)
	defer cancel()
	if b.pool.Acquire(ctx, req.principal.Account, size) != nil {
		return responseMemoryProblem()
	}
	req.responseBytes = size
	return nil
}

func (b *responseBudget) release(req *apiRequest) {
	b.pool.Release(req.principal.Account, req.responseBytes)
}

func responseMemoryProblem() *problem.Problem {
	const detail = "Too many large responses are in progress. Try again later."
	return problem.New(problem.Overloaded, detail).WithRetryAfter(time.Second)
}

package httpapi

import (
	"math/rand/v2"
	"sync/atomic"
	"time"
)

const (
	// maxRejectedRequestsPerSecond is the rate of rejected submissions above which an account's
	// rejections are delayed. All unauthenticated requests count as one account.
	maxRejectedRequestsPerSecond = 1000
	// maxRejectedLinesPerSecond is the rate of rejected batch lines above which an account's
	// batches are read more slowly.
	maxRejectedLinesPerSecond = 50_000
	// minRejectionDelay is the shortest time for which a delayed rejection waits.
	minRejectionDelay = 100 * time.Millisecond
)

// rejectionThrottle limits the CPU time that rejections take. A rejection uses none of a plan's
// quota, so a client that retries without pause could otherwise saturate the node, however cheap
// each rejection is. The throttle changes when a response is sent, and never its content.
type rejectionThrottle struct {
	limits          *atomic.Pointer[Limits]
	delayedCount    atomic.Int64 // responses that are currently being delayed
	requests, lines localLimiter
}

// responseDelay returns how long to wait before sending the response to a finished request. The
// request must already have released its concurrency slot and its memory.
//
// Only 4xx responses are delayed, because a client should take a 503 to another node promptly. An
// account's requests other than submissions are throttled by admitNonSubmitRequest instead.
func (t *rejectionThrottle) responseDelay(req *apiRequest) time.Duration {
	account := req.principal.Account
	if req.status/100 != 4 || account != "" && !req.route.submitsMessages {
		return 0
	}
	_, wait := t.requests.takeTokens(account, 1, maxRejectedRequestsPerSecond, time.Second, false)
	if wait == 0 {
		return 0
	}
	// A connection that waits for its response cannot be evicted. Delayed responses must therefore
	// never occupy the last quarter of the connections, or they could lock out other clients.
	if t.delayedCount.Add(1) > int64(t.limits.Load().MaxConnections)*3/4 {
		t.delayedCount.Add(-1)
		return 0
	}
	delay := rejectionDelay()
	time.AfterFunc(delay, func() { t.delayedCount.Add(-1) })
	return delay
}

// batchDelay counts an account's rejected lines, and returns how long the batch must pause.
func (t *rejectionThrottle) batchDelay(account string, lines int) time.Duration {
	_, wait := t.lines.takeTokens(account, lines, maxRejectedLinesPerSecond, time.Second, true)
	return wait
}

// rejectionDelay returns the delay of one rejection. The jitter keeps a client's connections from
// all retrying in the same instant.
func rejectionDelay() time.Duration { return minRejectionDelay + rand.N(minRejectionDelay) }

package httpapi

import (
	"cmp"
	"math/rand/v2"
	"sync"
	"time"

	"forebay/raftstate/fairshare"
)

const (
	// maxRejectedRequestsPerSecond is the rate of rejected requests above which an account's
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
//
// An idempotent replay of a message uses no quota either, and so counts as a rejection.
type rejectionThrottle struct {
	minDelay        time.Duration // minRejectionDelay, except in tests
	requests, lines fairshare.RateLimiter

	mu     sync.Mutex // guards jitter
	jitter *rand.Rand
}

func newRejectionThrottle(seed uint64) *rejectionThrottle {
	jitter := rand.New(rand.NewPCG(cmp.Or(seed, rand.Uint64()), 0))
	return &rejectionThrottle{minDelay: minRejectionDelay, jitter: jitter}
}

// responseDelay returns how long to wait before sending the response to a finished request. The
// request must already have released its concurrency slot and its memory.
func (t *rejectionThrottle) responseDelay(req *apiRequest) time.Duration {
	if !req.exceedsReadLimits && !t.exceedsRejectionRate(req) {
		return 0
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	// The jitter keeps a client's connections from all retrying in the same instant.
	return t.minDelay + time.Duration(t.jitter.Int64N(int64(t.minDelay)))
}

// exceedsRejectionRate counts req if it was rejected without using up any of a plan's rate
// limit, and reports whether req exceeds maxRejectedRequestsPerSecond. 5xx responses do not count,
// because a client that gets a 503 should promptly retry on another node.
func (t *rejectionThrottle) exceedsRejectionRate(req *apiRequest) bool {
	account := req.principal.Account
	usedNoQuota := req.status/100 == 4 || req.walReceipt.IsIdempotentReplay
	if !usedNoQuota || req.withinReadLimits {
		return false
	}
	_, wait := t.requests.TakeTokens(account, 1, maxRejectedRequestsPerSecond, time.Second, false)
	return wait > 0
}

// batchDelay counts an account's rejected lines, and returns how long the batch must pause.
func (t *rejectionThrottle) batchDelay(account string, lines int) time.Duration {
	_, wait := t.lines.TakeTokens(account, lines, maxRejectedLinesPerSecond, time.Second, true)
	return wait
}

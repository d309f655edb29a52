package limiter

import "time"

// Limits are the limits of an account's plan, or of one of its daily or monthly quotas.
type Limits struct {
	Rate         int64 `json:"rate"`            // messages in any window, ≥ 1
	Burst        int64 `json:"burst"`           // token bucket capacity, ≥ 1
	Concurrent   int64 `json:"concurrent"`      // requests in flight, ≥ 1
	Shadow       bool  `json:"shadow,omitzero"` // count excess, but reject nothing
	WindowMillis int64 `json:"window,omitzero"` // for quotas; 0 means State.WindowMillis

	// Quotas holds the limits for messages per month, messages per day, and storage units (of
	// StorageUnitBytes) per day, in that order. 0 means unlimited.
	Quotas   [len(periodKinds)]int64 `json:"-"`
	TimeZone string                  `json:"-"` // of the quota periods; empty means UTC
}

// Divide returns one of n equal shares of Rate, Burst and Concurrent. Each limit stays at least 1.
func (l Limits) Divide(n int64) Limits {
	l.Rate = max(1, l.Rate/n)
	l.Burst = max(1, l.Burst/n)
	l.Concurrent = max(1, l.Concurrent/n)
	return l
}

// Reason says which limit caused a rejection, or is Allowed.
type Reason uint8

// The reasons, in the order in which the limits are checked.
const (
	Allowed            Reason = iota
	ReasonConcurrency         // too many requests in flight
	ReasonBurst               // the token bucket is empty
	ReasonRate                // too many messages in the window
	ReasonDailyQuota          // over the daily message quota
	ReasonMonthlyQuota        // over the monthly message quota
	ReasonStorageQuota        // over the daily storage quota
	ReasonUnavailable         // the cluster is unreachable and the lease is used up
	reasonShadow              // for metrics: over a limit, but admitted in shadow mode
)

var reasonNames = [...]string{
	"allowed", "concurrent", "burst", "rate", "day", "month", "bytes", "unavailable", "shadow",
}

// String returns the reason's name, as used in metric labels.
func (r Reason) String() string { return reasonNames[r] }

const (
	// LeaseDuration is how long a lease stays valid after the node's last request, in cluster time.
	LeaseDuration = 2 * time.Minute
	// localLeaseDuration is how long a node uses a lease, by its own clock. It is shorter than
	// LeaseDuration because the node's clock may run slow, and because admitted messages need time
	// to reach the disk before the lease expires.
	localLeaseDuration = LeaseDuration * 9 / 10
	// slotGracePeriod is the minimum time for which the concurrency slots of an expired lease still
	// count as taken, because requests may still be running in them.
	slotGracePeriod = time.Minute
)

// DefaultWindow is the rate limit window until State.SetWindow changes it.
const DefaultWindow = time.Minute

const (
	subWindows = 128 // spent tokens are counted in this many parts of the window

	// A node reports its spent tokens to the cluster when they reach 1/16 of the account's
	// remaining tokens, or Rate/256 if that is more. Reports are thus rare far from the limit,
	// where an exact count is not worth a Raft command.
	reportRemainingDivisor = 16
	minReportDivisor       = 256

	maxPrefetchDivisor = 10 // a node prefetches at most Rate/10 tokens
	minPrefetchDivisor = 32 // a node prefetches at least Rate/32, to keep requests rare
)

// countedDuration returns how long a spent token counts against the limit: the window plus 0.2 %
// for clock drift. Both are in milliseconds. See the package comment.
func countedDuration(window int64) int64 { return window + window/500 + 1 }

package limiter

import "time"

// Limits describes one of two things: the limits of an account's plan, or a single quota of the
// account (daily or monthly). In the second case, WindowMillis is set.
type Limits struct {
	Rate          int64 `json:"rate"`       // maximum messages in any rate limit window; at least 1
	Burst         int64 `json:"burst"`      // token bucket capacity; at least 1
	MaxConcurrent int64 `json:"concurrent"` // maximum requests in flight; at least 1
	// ShadowMode makes the limiter only count the requests that exceed the limits, instead of
	// rejecting them.
	ShadowMode bool `json:"shadow,omitzero"`
	// WindowMillis is set only if these Limits describe a daily or monthly quota. It is the length
	// of the quota's window. If WindowMillis is 0, the window is the ordinary rate limit window,
	// State.WindowMillis.
	WindowMillis int64 `json:"window,omitzero"`

	// QuotaLimits holds three limits, in this order: messages per month, messages per day, and
	// storage units per day. A storage unit is StorageUnitBytes bytes. A limit of 0 means
	// unlimited.
	QuotaLimits [len(quotaPeriodKinds)]int64 `json:"-"`
	// The time zone of the quota periods; empty means UTC.
	TimeZone string `json:"-"`
}

// DividedBy returns l with Rate, Burst and MaxConcurrent each divided by n. Each of the three stays
// at least 1.
func (l Limits) DividedBy(n int64) Limits {
	l.Rate = max(1, l.Rate/n)
	l.Burst = max(1, l.Burst/n)
	l.MaxConcurrent = max(1, l.MaxConcurrent/n)
	return l
}

// RejectionReason says which limit caused a rejection. The value ReasonNone means that there was no
// rejection.
type RejectionReason uint8

// Values of RejectionReason, listed in the order in which the corresponding limits are checked.
const (
	ReasonNone             RejectionReason = iota
	ReasonConcurrencyLimit                 // too many requests in flight
	ReasonBurstLimit                       // the token bucket is empty
	ReasonRateLimit                        // too many messages in the rate limit window
	ReasonDailyQuota                       // over the daily message quota
	ReasonMonthlyQuota                     // over the monthly message quota
	ReasonStorageQuota                     // over the daily storage quota
	// ReasonUnavailable means that the cluster is unreachable and the lease is used up.
	ReasonUnavailable
	// reasonAdmittedInShadowMode is for metrics: over a limit, but admitted in shadow mode.
	reasonAdmittedInShadowMode
)

var reasonNames = [...]string{
	"allowed", "concurrent", "burst", "rate", "day", "month", "bytes", "unavailable", "shadow",
}

// String returns the reason's name, as used in metric labels.
func (r RejectionReason) String() string { return reasonNames[r] }

const (
	// LeaseDuration is how long a lease stays valid after the node's last request, in cluster time.
	LeaseDuration = 2 * time.Minute
	// localLeaseDuration is how long a node uses a lease, measured by the node's own clock. It is
	// shorter than LeaseDuration for two reasons. The node's clock may run slow, and admitted
	// messages need time to reach the disk before the lease expires.
	localLeaseDuration = LeaseDuration * 9 / 10
	// concurrencySlotGracePeriod is the minimum time for which an expired lease's concurrency slots
	// still count as taken. The grace period is needed because the node may still be serving
	// requests that use those slots.
	concurrencySlotGracePeriod = time.Minute
)

// DefaultRateLimitWindow is the rate limit window until State.SetRateWindow changes it.
const DefaultRateLimitWindow = time.Minute

const (
	// bucketsPerRateWindow is the number of parts into which the rate limit window is divided.
	// Spent tokens are counted separately for each part.
	bucketsPerRateWindow = 128

	// These divisors determine when a node reports its spent tokens to the cluster. The node sends
	// a report once the unreported tokens reach the larger of two thresholds: 1/16 of the account's
	// remaining tokens, and Rate/256. Reports are therefore rare while the account is far from its
	// limit. An exact count is not worth a Raft command then.
	reportThresholdRemainingDivisor = 16
	reportThresholdRateDivisor      = 256

	maxPrefetchRateDivisor = 10 // a node prefetches at most Rate/10 tokens
	// A node prefetches at least Rate/32 tokens and MaxConcurrent/32 slots, to keep lease requests
	// rare.
	minPrefetchRateDivisor = 32
)

// spentTokenLifetimeMillis returns how long a spent token counts against the limit: the window plus
// 0.2 % for clock drift. The window and the result are in milliseconds. See the package comment.
func spentTokenLifetimeMillis(window int64) int64 { return window + window/500 + 1 }

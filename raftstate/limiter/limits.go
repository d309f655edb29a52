package limiter

import "time"

// Limits are what a plan allows an account, or what a quota allows it in a day or month.
type Limits struct {
	Rate         int64 `json:"rate"`            // messages in any window, ≥ 1
	Burst        int64 `json:"burst"`           // messages at once, ≥ 1
	Concurrent   int64 `json:"concurrent"`      // requests in flight, ≥ 1
	Shadow       bool  `json:"shadow,omitzero"` // only count, and refuse nothing
	WindowMillis int64 `json:"window,omitzero"` // of a quota, ms; 0 for plans, which share one

	// Quotas are messages in a month and in a day, and StoredUnits in a day; 0 means any number.
	Quotas   [len(periodKinds)]int64 `json:"-"`
	TimeZone string                  `json:"-"` // in which these begin; empty means UTC
}

// Divide returns one of n equal parts of the limits. Each limit stays at least 1.
func (l Limits) Divide(n int64) Limits {
	l.Rate = max(1, l.Rate/n)
	l.Burst = max(1, l.Burst/n)
	l.Concurrent = max(1, l.Concurrent/n)
	return l
}

type Reason uint8

// The reasons, in the order in which the limits are checked.
const (
	Allowed           Reason = iota
	ReasonConcurrency        // too many requests in flight
	ReasonBurst              // too many at once
	ReasonRate               // too many in the window
	ReasonDailyQuota         // over a quota
	ReasonMonthlyQuota
	ReasonStorageQuota // over the quota of what may be stored in a day
	ReasonUnavailable  // the group cannot be asked, and this node has nothing left
	reasonShadow       // for metrics: over a limit, and allowed because the plan refuses nothing
)

var reasonNames = [...]string{
	"allowed", "concurrent", "burst", "rate", "day", "month", "bytes", "unavailable", "shadow",
}

func (r Reason) String() string { return reasonNames[r] }

const (
	// LeaseDuration is how long a node may spend what it was lent after its last request, in cluster
	// time.
	LeaseDuration = 2 * time.Minute
	// localLeaseDuration is when it stops by its own clock, which may be slow. Messages also need time to
	// reach the disk.
	localLeaseDuration = LeaseDuration * 9 / 10
	// slotGracePeriod is how much longer slots count, as the last requests may still be in flight.
	slotGracePeriod = time.Minute
)

const DefaultWindow = time.Minute // until the group is told another

const (
	subWindows = 128 // into how many parts the window is divided to count what was spent

	// A node reports what it has spent once that is a sixteenth of what is left: far from the
	// limit, knowing it exactly is not worth a command. It need not report less than a 256th of
	// Rate.
	reportRemainingDivisor = 16
	minReportDivisor       = 256

	maxPrefetchDivisor = 10 // a node holds at most this part of Rate
	minPrefetchDivisor = 32 // and asks for this part at least, so that it need not ask often
)

// countedDuration returns how long a spent token counts, in ms: see the package comment.
func countedDuration(window int64) int64 { return window + window/500 + 1 }

package limiter

import "time"

// Limits are what a plan allows an account, or what a quota allows it in a day or month.
type Limits struct {
	Rate       int64 `json:"rate"`            // messages in any window, ≥ 1
	Burst      int64 `json:"burst"`           // messages at once, ≥ 1
	Concurrent int64 `json:"concurrent"`      // requests in flight, ≥ 1
	Shadow     bool  `json:"shadow,omitzero"` // only count, and refuse nothing
	Window     int64 `json:"window,omitzero"` // of a quota, ms; 0 for plans, which share one

	// Quotas are messages in a month and in a day, and StoredUnits in a day; 0 means any number.
	Quotas [len(calendar)]int64 `json:"-"`
	Zone   string               `json:"-"` // in which these begin; empty means UTC
}

// Part returns one of n equal parts of the limits. Each limit stays at least 1.
func (l Limits) Part(n int64) Limits {
	l.Rate = max(1, l.Rate/n)
	l.Burst = max(1, l.Burst/n)
	l.Concurrent = max(1, l.Concurrent/n)
	return l
}

type Reason uint8

// The reasons, in the order in which the limits are checked.
const (
	Allowed    Reason = iota
	Concurrent        // too many requests in flight
	Burst             // too many at once
	Rate              // too many in the window
	Day               // over a quota
	Month
	Bytes       // over the quota of what may be stored in a day
	Unavailable // the group cannot be asked, and this node has nothing left
	overShadow  // for metrics: over a limit, and allowed because the plan refuses nothing
)

var reasonNames = [...]string{
	"allowed", "concurrent", "burst", "rate", "day", "month", "bytes", "unavailable", "shadow",
}

func (r Reason) String() string { return reasonNames[r] }

const (
	// LeaseTime is how long a node may spend what it was lent after its last request, in cluster
	// time.
	LeaseTime = 2 * time.Minute
	// nodeLease is when it stops by its own clock, which may be slow. Messages also need time to
	// reach the disk.
	nodeLease = LeaseTime * 9 / 10
	// slotGrace is how much longer slots count, as the last requests may still be in flight.
	slotGrace = time.Minute
)

const DefaultWindow = time.Minute // until the group is told another

const (
	subWindows = 128 // into how many parts the window is divided to count what was spent

	// A node reports what it has spent once that is a sixteenth of what is left: far from the
	// limit, knowing it exactly is not worth a command. It need not report less than a 256th of
	// Rate.
	reportParts = 16
	leastReport = 256

	stockParts = 10 // a node holds at most this part of Rate
	leastParts = 32 // and asks for this part at least, so that it need not ask often
)

// hold returns how long a spent token counts, in ms: see the package comment.
func hold(window int64) int64 { return window + window/500 + 1 }

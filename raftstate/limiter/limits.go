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

// Entry is what a node reports about one account, and what it needs for it.
type Entry struct {
	Account  string `json:"account"`
	Spent    int64  `json:"spent,omitzero"`     // accepted since the last report
	Held     int64  `json:"leased,omitzero"`      // tokens that it still has, with the busy ones
	Busy     int64  `json:"in_use,omitzero"`      // tokens of messages that are being accepted now
	Want     int64  `json:"wanted,omitzero"`      // messages that wait for a token now
	Ahead    int64  `json:"prefetch,omitzero"`     // tokens that will be needed soon
	Slots    int64  `json:"slots,omitzero"`     // how many requests it wants to admit at once
	InFlight int64  `json:"in_flight,omitzero"` // how many it has admitted that have not ended
}

// Request is what a node sends to the group. That with Seq 0 opens the session.
type Request struct {
	Node    uint16  `json:"node"`
	Session uint64  `json:"session"`
	Seq     uint64  `json:"seq,omitzero"`
	Nonce   uint64  `json:"nonce,omitzero"` // with Seq 0: tells apart who opens the same session
	Entries []Entry `json:"entries,omitempty"`

	// Here are the nodes that answer the leader, which fills it in. Each gets a share of the stock.
	// What other nodes hold has to run out, as nobody can ask them to give it back.
	Here []uint16 `json:"reachable,omitempty"`
}

// Grant is the group's answer to an Entry.
type Grant struct {
	Tokens    int64  `json:"tokens,omitzero"`    // in addition to those that the node has
	Slots     int64  `json:"slots,omitzero"`     // with those that the node has
	Reason    Reason `json:"reason,omitzero"`    // why there are fewer tokens than Entry.Want
	Wait      int64  `json:"wait_ms,omitzero"`      // ms until the next token, if there are fewer
	Remaining int64  `json:"remaining,omitzero"` // tokens left in the window, for any node
	Level     int64  `json:"level,omitzero"`     // tokens left in the bucket, for any node
	Reset     int64  `json:"reset,omitzero"`     // ms until tokens come back; 0 if none are spent
	Elsewhere int64  `json:"remote_slots,omitzero"` // slots that other nodes have

	// Reached has the stages of a quota that its use has just come to, in percent. Each is told
	// once.
	Reached []int64 `json:"thresholds_reached,omitempty"`
}

// Answer is the group's answer to a Request. If Session is not that of the request, the node has a
// newer one, and the request was not carried out. The answer to a request with Seq 0 has the
// session's nonce as its Seq.
type Answer struct {
	Session uint64  `json:"session"`
	Seq     uint64  `json:"seq"`
	Grants  []Grant `json:"grants,omitempty"`
}

package message

import (
	"math"
	"time"
)

// NodeInstant is a reading of a node's monotonic clock (the node's "timeline"), in milliseconds.
// The timeline is saved in the data directory, so it continues across restarts. Durations are
// measured on the timeline because changes to the wall clock do not affect it. Instants from
// different nodes are not comparable.
type NodeInstant int64

// MaxNodeInstant is later than every other NodeInstant.
const MaxNodeInstant NodeInstant = math.MaxInt64

// Add returns t+d, with d truncated to whole milliseconds.
func (t NodeInstant) Add(d time.Duration) NodeInstant { return t + NodeInstant(d.Milliseconds()) }

// Sub returns t-u, or the maximum duration if t is MaxNodeInstant. u must not be MaxNodeInstant.
func (t NodeInstant) Sub(u NodeInstant) time.Duration {
	if t == MaxNodeInstant {
		return math.MaxInt64
	}
	return time.Duration(t-u) * time.Millisecond
}

// ClockReading is a single point in time as read from both of a node's clocks: the wall clock and
// the monotonic timeline (see NodeInstant).
type ClockReading struct {
	// The wall clock, in Unix milliseconds.
	Wall int64       `json:"wall_ms"`
	Node NodeInstant `json:"monotonic_ms"`
}

// Time returns the wall clock reading in UTC.
func (r ClockReading) Time() time.Time { return time.UnixMilli(r.Wall).UTC() }

// ClockSkew estimates how far another machine's clock is ahead of the local clock. A negative
// result means that the other clock is behind. remote is the time that the other machine reported
// in a response. sentAt and receivedAt are the local times at which the request was sent and the
// response was received. The result is the smallest skew that is consistent with these three times.
func ClockSkew(remote, sentAt, receivedAt time.Time) time.Duration {
	switch {
	case remote.After(receivedAt):
		return remote.Sub(receivedAt)
	case remote.Before(sentAt):
		return remote.Sub(sentAt)
	}
	return 0
}

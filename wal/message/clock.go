package message

import (
	"math"
	"time"
)

// Instant is a point on a node's timeline, in milliseconds. The timeline is a monotonic clock that
// is tied to the data directory and unaffected by changes to the wall clock, so it is used to
// measure durations. Instants from different nodes are not comparable.
type Instant int64

// Never is later than every other Instant.
const Never Instant = math.MaxInt64

// Add returns t+d, with d truncated to whole milliseconds.
func (t Instant) Add(d time.Duration) Instant { return t + Instant(d.Milliseconds()) }

// Sub returns t-u, or the maximum duration if t is Never. u must not be Never.
func (t Instant) Sub(u Instant) time.Duration {
	if t == Never {
		return math.MaxInt64
	}
	return time.Duration(t-u) * time.Millisecond
}

// ClockReading is a single point in time as read from both of a node's clocks: the wall clock and
// the monotonic timeline (see Instant).
type ClockReading struct {
	Wall int64 // Unix ms
	Node Instant
}

// Time returns the wall clock reading in UTC.
func (r ClockReading) Time() time.Time { return time.UnixMilli(r.Wall).UTC() }

// ClockSkew returns a lower bound on how far another machine's clock is ahead of the local clock,
// or a negative value if it is behind. remote is the time reported in the other machine's response;
// sentAt and receivedAt are the local times of the request and the response.
func ClockSkew(remote, sentAt, receivedAt time.Time) time.Duration {
	switch {
	case remote.After(receivedAt):
		return remote.Sub(receivedAt)
	case remote.Before(sentAt):
		return remote.Sub(sentAt)
	}
	return 0
}

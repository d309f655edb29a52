package message

import (
	"math"
	"time"
)

// Instant is a moment on the timeline of one node, in ms. The timeline belongs to the data
// directory and never jumps, whatever is done to the wall clock. So durations are measured on it.
// Instants of two nodes can't be compared.
type Instant int64

const Never Instant = math.MaxInt64 // later than every other moment

// Add returns the moment d later, in whole ms.
func (t Instant) Add(d time.Duration) Instant { return t + Instant(d.Milliseconds()) }

// Sub returns how much later t is than u, which must not be Never.
func (t Instant) Sub(u Instant) time.Duration {
	if t == Never {
		return math.MaxInt64
	}
	return time.Duration(t-u) * time.Millisecond
}

// ClockReading is one moment by two clocks of a node: the wall clock and the timeline.
type ClockReading struct {
	Wall int64 // Unix ms
	Node Instant
}

func (r ClockReading) Time() time.Time { return time.UnixMilli(r.Wall).UTC() }

// ClockSkew returns by how much, at least, another machine's clock is ahead of ours. It is negative if
// that clock is behind. theirs was read there between asked and answered.
func ClockSkew(remote, sentAt, receivedAt time.Time) time.Duration {
	switch {
	case remote.After(receivedAt):
		return remote.Sub(receivedAt)
	case remote.Before(sentAt):
		return remote.Sub(sentAt)
	}
	return 0
}

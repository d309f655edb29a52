package wal

import (
	"time"

	"forebay/wal/message"
)

// A timeline measures how long messages wait and live, whatever is done to the wall clock. While
// the log is open it advances with the monotonic clock. Each commit writes down where both clocks
// stand. The next Open goes on from there, and adds the time that has passed since by the wall
// clock, as no other clock has run meanwhile.
type timeline struct {
	clock func() (wall time.Time, elapsed time.Duration)
	start message.Instant // where the timeline is when elapsed is 0
}

// systemClock is the wall clock, and the time since this call by the monotonic clock.
func systemClock() func() (time.Time, time.Duration) {
	start := time.Now()
	return func() (time.Time, time.Duration) {
		now := time.Now()
		return now, now.Sub(start)
	}
}

// resumeTimeline continues the timeline from the last reading on disk, or begins one if that is zero. If
// the wall clock has been set back since, no time counts as passed.
func resumeTimeline(clock func() (time.Time, time.Duration), last message.ClockReading) timeline {
	wall, elapsed := clock()
	instant := message.Instant(wall.UnixMilli())
	if last != (message.ClockReading{}) {
		instant = last.Node + message.Instant(max(wall.UnixMilli()-last.Wall, 0))
	}
	return timeline{clock: clock, start: instant.Add(-elapsed)}
}

func (t *timeline) now() message.ClockReading {
	wall, elapsed := t.clock()
	return message.ClockReading{Wall: max(wall.UnixMilli(), 1), Node: t.start.Add(elapsed)}
}

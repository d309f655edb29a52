package pace

import "time"

// schedule spaces requests evenly at a given rate. A busy node starts requests late, so those that
// have become due in the meantime may follow at once. No second holds more requests for that: with
// a rate of 80, a request is due no sooner than a second after the 80th before it.
//
// A token bucket with a larger burst would not do. It allows the burst on top of the rate, and
// saves it up while nothing is waiting. The zero value lets the next request start at once.
type schedule struct {
	nextDueAt time.Time
	recent    []time.Time // the requests of the last second, oldest first
}

// maxCatchUp is how far requests may be behind their schedule and still catch up.
const maxCatchUp = 250 * time.Millisecond

// delay returns the time until the next request is due.
func (s *schedule) delay(now time.Time) time.Duration { return max(s.nextDueAt.Sub(now), 0) }

// recordRequest records a request that starts now, for a message that has waited since readyAt.
// rate is in requests per second, and may be infinite.
func (s *schedule) recordRequest(rate float64, readyAt, now time.Time) {
	interval := time.Duration(float64(time.Second) / rate)
	if interval == 0 {
		*s = schedule{}
		return
	}
	dueAt := later(s.nextDueAt, later(readyAt, now.Add(-maxCatchUp)))
	s.nextDueAt = dueAt.Add(interval)
	s.recent = append(s.recent, later(dueAt, now))
	for n := len(s.recent); n > 0; n-- {
		if float64(n) < rate && now.Sub(s.recent[0]) < time.Second {
			break
		}
		s.nextDueAt = later(s.nextDueAt, s.recent[0].Add(time.Duration(n)*interval))
		s.recent = s.recent[1:]
	}
}

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

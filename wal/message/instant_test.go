package message

import (
	"testing"
	"time"
)

func TestAhead(t *testing.T) {
	asked := time.Unix(1000, 0)
	answered := asked.Add(2 * time.Second)
	for _, test := range []struct{ theirs, want time.Duration }{ // from asked on
		{-3 * time.Second, -3 * time.Second}, {0, 0}, {time.Second, 0}, {2 * time.Second, 0}, {5 * time.Second, 3 * time.Second},
	} {
		if got := ClockSkew(asked.Add(test.theirs), asked, answered); got != test.want {
			t.Errorf("a clock that says %v after the question, answered after 2 s: %v ahead, want %v", test.theirs, got, test.want)
		}
	}
}

// TestLifeOfAMessage: what counts is how long the message was to wait and live when it
// was accepted, and not what its ID or the wall clock says.
func TestLifeOfAMessage(t *testing.T) {
	wall := time.UnixMilli(1_800_000_000_000).UTC()
	r := Record{ID: NewID(uint64(wall.Add(24*time.Hour).UnixMilli()), 7, 1, Normal, 0), // the clock was set back by a day
		Accepted: ClockReading{Wall: wall.UnixMilli(), Node: 5000}}
	check := func(what string, expires time.Time) {
		t.Helper()
		if !r.ExpiresAt().Equal(expires) || !r.AcceptedAt().Equal(wall) {
			t.Errorf("%s: expires at %v, accepted at %v", what, r.ExpiresAt(), r.AcceptedAt())
		}
	}
	check("for ever", time.Time{})
	r.TTL = time.Minute
	check("a minute", wall.Add(time.Minute))
	r.SendAt = wall.Add(10 * time.Second)
	check("a minute, in ten seconds", wall.Add(70*time.Second))
	r.SendAt = wall.Add(-time.Hour)
	check("a minute, an hour ago", wall.Add(time.Minute))
}

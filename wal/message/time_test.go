package message

import (
	"testing"
	"time"
)

// TestRemainingTime: what is left is reckoned from the age that the log tells, not from
// this machine's clock.
func TestRemainingTime(t *testing.T) {
	accepted := time.UnixMilli(1_700_000_000_000).UTC() // years ago
	for _, c := range []struct {
		name        string
		sendAt      time.Time
		ttl, age    time.Duration
		delay, left time.Duration
		ends        bool
	}{
		{name: "at once, for ever"},
		{name: "expires", ttl: time.Hour, age: time.Minute, left: 59 * time.Minute, ends: true},
		{name: "expired", ttl: time.Minute, age: time.Hour, left: -59 * time.Minute, ends: true},
		{name: "scheduled", sendAt: accepted.Add(time.Hour), ttl: time.Minute, age: time.Minute, delay: 59 * time.Minute, left: time.Hour, ends: true},
		{name: "its time has come", sendAt: accepted.Add(time.Hour), age: 2 * time.Hour},
	} {
		r := Record{ID: RandomID(accepted, 7, High), Message: Message{SendAt: c.sendAt, TTL: c.ttl}, Age: c.age}
		if r.ID.Node() != 7 || r.ID.Priority() != High || !r.ID.Valid() || !r.AcceptedAt().Equal(accepted) {
			t.Errorf("%s: id %s", c.name, r.ID)
		}
		if left, ends := r.RemainingTTL(); r.RemainingDelay() != c.delay || left != c.left || ends != c.ends {
			t.Errorf("%s: delay %v, left %v %v; want %v, %v %v", c.name, r.RemainingDelay(), left, ends, c.delay, c.left, c.ends)
		}
	}
}
